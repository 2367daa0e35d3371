#!/bin/bash
# A standby's `pg_prepared_xacts` is empty, although it has replayed a PREPARE TRANSACTION and holds its lock.
#
# Expected: the view lists what the primary lists, or the query fails during recovery.
# Instead: it has no row, also after a restartpoint has written the transaction to pg_twophase. The promotion brings the row.
# Seen with: PostgreSQL 17.6 of conda-forge. This script needs micromamba.
# For users of an HA agent: a transaction manager that asks the former primary's address after a switchover concludes that
#   its transaction is finished. Citus 13.2.2 and 14.0.1 then delete the record of the commit, and later roll that part back.
set -euo pipefail
T=$(mktemp -d)
user=(); [ "$(id -u)" != 0 ] || user=(setpriv --reuid=postgres --regid=postgres --clear-groups)
pg() { "${user[@]}" "$T/pg/bin/$1" "${@:2}"; }
trap 'for d in primary standby; do pg pg_ctl -s stop -m immediate -D $d || true; done; rm -rf "$T"' EXIT; trap 'exit 2' ERR
cd "$T"; chmod 777 .
micromamba create -q -y -p "$T/pg" -c conda-forge postgresql=17.6 >/dev/null
sql() { pg psql -XAtq -h "$T" -p "$1" postgres -c "$2"; }
start() { pg pg_ctl -s start -D "$1" -l "$1.log" -o "-p $2 -k $T --listen_addresses= --max_prepared_transactions=1"; }
expect() { # WHAT VALUE EXPECTED
    echo "$1: $2"
    [ "$2" = "$3" ] || { echo CHANGED; exit 1; }
}
pg postgres --version
pg initdb -N -A trust primary >/dev/null
start primary 5001
pg pg_basebackup -h "$T" -p 5001 -N -R -c fast -D standby
start standby 5002
sql 5001 "BEGIN; CREATE TABLE half (); PREPARE TRANSACTION 'one'"
end=$(sql 5001 'CHECKPOINT; SELECT pg_current_wal_flush_lsn()')
until [ "$(sql 5002 "SELECT pg_last_wal_replay_lsn() >= '$end'")" = t ]; do sleep 0.1; done
expect "files in the standby's pg_twophase" "$(sql 5002 "CHECKPOINT; SELECT count(*) FROM pg_ls_dir('pg_twophase')")" 1
expect 'its locks there' "$(sql 5002 "SELECT count(*) FROM pg_locks WHERE mode = 'AccessExclusiveLock'")" 1
expect 'rows on the standby' "$(sql 5002 'SELECT count(*) FROM pg_prepared_xacts')" 0
pg pg_ctl -s promote -D standby
expect 'rows after its promotion' "$(sql 5002 'SELECT count(*) FROM pg_prepared_xacts')" 1
echo AS DESCRIBED

# The functions of the rows that are shell code. Bed::shell in bed.rs sets the variables in capitals.
# A row's figure is the last line that begins with `figure`, which `time` prints.
# shellcheck shell=bash disable=SC2086,SC2153
set -euo pipefail
TIMEFORMAT=$'\nfigure %3R'
export PGUSER=postgres PGDATABASE=postgres
API=${PGHOST:-}

ctl() { $CTL -c "$WORK/$HERE/node.yml" "$@"; }
# A command that judges the cluster may find something, such as a machine that all members share.
findings() { [ $? = 1 ]; }
sql() { psql -XAtq -v ON_ERROR_STOP=1 "$@"; }
await() { until "$@" >/dev/null 2>&1; do sleep 0.05; done; }
shows() { [ "$(sql "${@:3}" -c "$2")" = "$1" ]; } # VALUE QUERY [OPTION...]
says() { [[ $("${@:2}" 2>&1) == *"$1"* ]]; }      # TEXT COMMAND...
on_each() { for host in $HOSTS; do sql -h "$host" "$@"; done; }
agent_of() { cut -d' ' -f"${1#node}" <<<"$AGENTS"; }
setting() { sed '/^#/d' "$WORK/$HERE/node.yml" | jq -r "$1"; }
edit_files() { # JQ_ARGUMENT...
    for file in "$WORK"/node?/node.yml; do
        (umask 077 && { sed -n '/^#/p' "$file" && sed '/^#/d' "$file" | jq "$@"; } >"$file.new")
        mv "$file.new" "$file"
    done
}
stop_agents() { # MEMBER...
    for member; do kill "$(agent_of "$member")"; done
    for member; do await grep -q '^State:.Z' "/proc/$(agent_of "$member")/status"; done
}

# The situations

hold() { while [ -e "$WORK/hold" ]; do touch "$WORK/held"; sleep 0.1; done; }
# A thousand real promotions would take minutes, so a new cluster is given their history.
initdb_on_timeline() { # TIMELINE ARGUMENT... DATA_DIR
    local data=${*: -1} lines='' name n
    data=${data#--pgdata=}
    initdb "${@:2}"
    pg_resetwal -l "$(printf '%08X%016X' "$1" 2)" "$data"
    for ((n = 2; n <= $1; n++)); do
        printf -v lines '%s%d\t0/%X\tno recovery target specified\n' "$lines" $((n - 1)) $((0x1000000 + n * 256))
        printf -v name %08X.history $n
        echo -n "$lines" >"$data/pg_wal/$name"
    done
}
replayed() {
    local end
    end=$(sql -c 'SELECT pg_current_wal_flush_lsn()')
    for host in ${HOSTS/$PGHOST/}; do await shows t "SELECT pg_last_wal_replay_lsn() >= '$end'" -h "$host"; done
}
# The pause keeps a disk that is this busy from counting as one that hangs.
fill() { # MEGABYTES DATABASES
    ctl pause --wait
    on_each -c 'ALTER SYSTEM SET fsync = off' -c 'SELECT pg_reload_conf()'
    [ "$1" = 0 ] || pgbench -q -i -s $(($1 / 15))
    seq -f 'CREATE DATABASE d%g STRATEGY file_copy;' "$2" | sql
    sql -c CHECKPOINT
    replayed
    on_each -c CHECKPOINT -c 'ALTER SYSTEM RESET fsync' -c 'SELECT pg_reload_conf()'
    sync -f node? .
    ctl resume --wait
}
write_rows() { # COUNT
    sql -c 'DROP TABLE IF EXISTS work' -c CHECKPOINT -c 'CREATE TABLE work (a int, b int)' -c 'CREATE INDEX ON work (b)' \
        -c "INSERT INTO work SELECT g, hashint4(g) FROM generate_series(1, $1) g"
    replayed
}
restarted_with() { # PARAMETER VALUE
    for host in $HOSTS; do
        await shows t "SELECT pending_restart OR setting = '$2' FROM pg_settings WHERE name = '$1'" -h "$host"
    done
    ctl restart "$CLUSTER" --force
    ctl wait all-streaming
    shows "$2" "SHOW $1"
}
backups() { # on|off: with a backup and some WAL after it, or with nothing that runs in the background
    ! shows "$1" 'SHOW archive_mode' || return 0
    mkdir -p repository
    if [ "$1" = on ]; then
        edit_files --arg at "$WORK/repository" ".backup = {repository: \$at, verify_schedule: \"never\"}"
        # As if the server had always archived. Otherwise its next checkpoints would give the archiver the WAL of `fill`.
        sql -c "SELECT '$LEADER/hathi-$CLUSTER/pg_wal/archive_status/' || name || '.done' FROM pg_ls_waldir()
            WHERE name < pg_walfile_name(pg_current_wal_lsn()) AND length(name) = 24" | xargs -r touch
    else
        edit_files 'del(.backup)'
    fi
    kill -HUP $AGENTS
    restarted_with archive_mode "$1"
    [ "$1" = on ] || return 0
    until says 'can restore 2' ctl backup --list; do sleep 1; done
    shows t "SELECT to_regclass('pgbench_accounts') IS NULL" || pgbench -n -c 4 -t 500
    await shows t "SELECT last_archived_wal >= '$(sql -c 'SELECT pg_walfile_name(pg_switch_wal())')' FROM pg_stat_archiver"
}
lose_slot() {
    if ! shows logical 'SHOW wal_level'; then
        ctl edit-config --force -p wal_level=logical
        restarted_with wal_level logical
    fi
    ctl edit-config --force -s 'slots.lost={type: logical, database: postgres, plugin: pgoutput}'
    await shows 1 "SELECT 1 FROM pg_replication_slots WHERE slot_name = 'lost' AND confirmed_flush_lsn > '0/0'"
    await says '"lost"' curl -sk -u "$LOGIN" "https://$API:8008/cluster?slots=true"
    await sql -c "SELECT pg_drop_replication_slot('lost')"
    await says accept-loss ctl health
}

# The commands and requests that take more than a line

api() { # METHOD PATH [BODY]
    curl -sS --fail-with-body --cacert "$HERE/node.ca.crt" -u "$LOGIN" -o answer -w 'figure %{time_total}\n' \
        -X "$1" -d "${3:-}" "https://$API:8008$2" || { cat answer && false; }
}
order() { echo "{\"leader\": \"$LEADER\", \"candidate\": \"$STANDBY\"}"; }
last_decision() { api GET '/decisions?limit=1' >/dev/null && jq '[.. | .number? // empty][0]' answer; }
copied_again() { await test "$STANDBY/hathi-$CLUSTER/PG_VERSION" -nt answer; }
first_output() { # TEXT COMMAND...: the time until a command that never ends has printed the text
    local seen=''
    # A picture has no lines, so each piece ends at the last letter of the text.
    time until [[ $seen == *"${1%?}" ]]; do read -r -d "${1: -1}" seen; done < <(exec "${@:2}")
    kill $!
}
first_event() { first_output data: curl -sN --cacert "$HERE/node.ca.crt" -u "$LOGIN" "https://$API:8008/events"; }
first_picture() {
    first_output streaming env TERM=xterm script -qfc "stty cols 80 rows 24; exec $CTL -c $HERE/node.yml top" /dev/null
}
# The time includes the steps that the command asks for, which an operator takes more slowly.
move_store() {
    local url mover
    url=$(setting .restapi.listen | cut -d: -f1):12379
    $ETCD --data-dir moved --listen-client-urls "http://$url" --advertise-client-urls "http://$url" \
        --listen-peer-urls http://127.0.0.1:12380 &>moved.log &
    await curl -f "http://$url/health"
    time {
        ctl dcs move --force --to "etcd3://$url" &>move.log &
        mover=$!
        until grep -q 'is paused' move.log; do kill -0 $mover || { cat move.log && false; }; sleep 0.05; done
        edit_files --arg url "$url" "del(.raft) | .etcd3 = {hosts: \$url}"
        kill -USR2 $AGENTS
        wait $mover
    }
}
haproxy_file() {
    "$HATHI" route --config haproxy --cacert "$WORK/$HERE/node.ca.crt" "https://$API:8008" |
        sed -E "/^ +(user|group|log) /d; s|/run/haproxy|$WORK|"
}
init_here() { # OPTION...: a cluster of one member, beside the others
    rm -rf single && mkdir single
    "$HATHI" init --yes --address 127.0.0.1 --cluster "$CLUSTER" --directory "$WORK/single" --file single/node.yml \
        --bin-dir "$(dirname "$(command -v postgres)")" --postgres-port 25432 --api-port 25433 --raft-port 25434 "$@"
}
from_nothing() { # OPTION...: the time from `hathi init` to the first commit
    time {
        init_here "$@"
        "$HATHI" single/node.yml &>single.log &
        await sql -h "$WORK/single" -p 25432 -c 'CREATE TEMP TABLE t ()'
    }
    kill $! && wait $!
    rm -rf single
}
from_backup() { backups on; from_nothing --from-backup "$WORK/repository" --purpose copy; }
latency() { # prints the seconds of a transaction of eight clients
    local scale=10 seconds=5
    [ -z "$SMOKE" ] || scale=1 seconds=1
    shows t "SELECT to_regclass('pgbench_accounts') IS NOT NULL" || pgbench -q -i -s $scale
    sql -c CHECKPOINT
    pgbench -n -c 8 -T $seconds | awk '/^latency average/ {printf "figure %f\n", $4 / 1000}'
}

# The bare tools. Their servers listen on the port 2600N of this machine.

serve() { # N OPTION...: starts the server of the directory bareN, and does not wait for it
    postgres -D "bare$1" -p "2600$1" -k "$WORK" -h 127.0.0.1 -c synchronous_standby_names= -c archive_mode=off "${@:2}" &>"bare$1.log" &
}
is_primary() { shows f 'SELECT pg_is_in_recovery()' -h "$WORK" -p "2600$1"; }
remove_bare() {
    for data in bare?; do [ ! -e "$data/postmaster.pid" ] || pg_ctl -s -D "$data" -m immediate stop; done
    rm -rf bare?
    sync -f .
}
base_backup() {
    PGPASSWORD=$(setting .postgresql.authentication.replication.password) pg_basebackup -U replicator -c fast -D bare1
}
bare_copy() { time base_backup; remove_bare; }
recover() { # N
    pgbackrest --stanza="$CLUSTER" --repo1-path="$WORK/repository" --pg1-path="$WORK/bare$1" --lock-path="$WORK/bare$1.lock" \
        --log-level-file=off restore
    serve "$1"
    await is_primary "$1"
}
bare_restore() { # COUNT: one for each member, at the same time
    local jobs=()
    backups on
    time {
        for n in $(seq "$1"); do recover "$n" & jobs+=($!); done
        for job in "${jobs[@]}"; do wait "$job"; done
    }
    remove_bare
}
bare_verification() {
    backups on
    time { recover 1; pg_amcheck -h "$WORK" -p 26001 --all --install-missing; }
    remove_bare
}
bare_upgrade() {
    backups off
    base_backup
    serve 1
    await is_primary 1
    pg_ctl -s -D bare1 stop
    : >bare1/postgresql.conf
    echo 'local all all trust' >bare1/pg_hba.conf
    "$NEXT_BIN/initdb" -D bare2 -E UTF8 --locale C.UTF-8 --data-checksums
    sync -f .
    time env -u PGHOST "$NEXT_BIN/pg_upgrade" --link --jobs "$(nproc)" -b "$(dirname "$(command -v postgres)")" -d bare1 -D bare2
    remove_bare
}
# A primary with one synchronous standby and PostgreSQL's own defaults: no checksums and no TLS.
bare_pgbench() {
    export PGHOST=127.0.0.1 PGPORT=26001
    initdb -D bare1 -E UTF8 --locale C.UTF-8
    serve 1 -c max_wal_size=2GB -c 'synchronous_standby_names=*'
    await is_primary 1
    pg_basebackup -c fast -R -D bare2
    serve 2 -c max_wal_size=2GB
    await shows sync 'SELECT sync_state FROM pg_stat_replication'
    latency
    remove_bare
}

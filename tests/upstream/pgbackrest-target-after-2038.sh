#!/bin/bash
# `pgbackrest restore --type=time` finds no backup that is older than a target after 19 January 2038.
#
# Expected: a target far in the future selects the latest backup, as a target of tomorrow does.
# Instead: 2038-01-19 03:14:07 UTC, the last second that fits into 31 bits, does so. One second later, and in 2099,
#   the restore ends with error 75 and says that no backup stopped before that time.
# Seen with: pgBackRest 2.45 of Debian 12 on x86-64, whose libraries and PostgreSQL 15 this script needs.
# For users of an HA agent: a restore command with a placeholder for the time cannot be given 2099 to mean "the latest".
set -euo pipefail
T=$(mktemp -d); trap 'rm -rf "$T"' EXIT; trap 'exit 2' ERR
cd "$T"; chmod 777 .
apt-get -qq download 'pgbackrest=2.45-*'; dpkg -x ./*.deb tool
user=(); [ "$(id -u)" != 0 ] || user=(setpriv --reuid=postgres --regid=postgres --clear-groups)
tool() {
    "${user[@]}" tool/usr/bin/pgbackrest --no-config --stanza=s --repo1-path="$T/repo" --lock-path="$T/lock" \
        --log-level-file=off --log-level-console=error "$@"
}
expect() { # STATUS TARGET
    local status=0
    tool --pg1-path="$T/restored" --spool-path="$T/spool" --type=time --target="$2" restore || status=$?
    echo "$2: exit status $status"
    rm -rf restored
    [ "$status" = "$1" ] || { echo CHANGED; exit 1; }
}
tool/usr/bin/pgbackrest version
"${user[@]}" /usr/lib/postgresql/15/bin/initdb -N -A reject data >/dev/null
tool --pg1-path="$T/data" --no-online stanza-create
tool --pg1-path="$T/data" --no-online --compress-type=none --type=full --repo1-retention-full=1 backup
expect 0 '2038-01-19 03:14:07+00'
expect 75 '2038-01-19 03:14:08+00'
expect 75 '2099-01-01 00:00:00+00'
echo AS DESCRIBED

#!/bin/bash
# `pgbackrest info --output=json` succeeds without its repository, and with a wrong passphrase its output is often no JSON.
#
# Expected: a repository that cannot be read gives an exit status other than 0, and the output is always JSON.
# Instead: the status is 0 and the list of backups is empty, as for a new stanza. Only `status.code` 99 tells the
#   difference. The message quotes wrongly decrypted bytes without escaping them, so a strict parser rejects the answer.
# Seen with: pgBackRest 2.45 of Debian 12, whose libraries and PostgreSQL 15 this script needs.
# For users of an HA agent: a script that counts the backups takes a wrong key for an empty repository.
set -euo pipefail
T=$(mktemp -d); trap 'rm -rf "$T"' EXIT; trap 'exit 2' ERR
cd "$T"; chmod 777 .
apt-get -qq download 'pgbackrest=2.45-*'; dpkg -x ./*.deb tool
user=(); [ "$(id -u)" != 0 ] || user=(setpriv --reuid=postgres --regid=postgres --clear-groups)
tool() { # PASSPHRASE ARGUMENT...
    PGBACKREST_REPO1_CIPHER_PASS=$1 PGBACKREST_LOCK_PATH=$T/lock "${user[@]}" tool/usr/bin/pgbackrest --no-config --stanza=s \
        --repo1-path="$T/repo" --repo1-cipher-type=aes-256-cbc --log-level-file=off "${@:2}"
}
tool/usr/bin/pgbackrest version
"${user[@]}" /usr/lib/postgresql/15/bin/initdb -N -A reject data >/dev/null
tool dummy --pg1-path="$T/data" --no-online stanza-create
trap 'echo CHANGED; exit 1' ERR
malformed=0
for n in $(seq 20); do
    tool "other$n" --output=json info >answer
    grep -aq '"backup":\[\]' answer
    grep -aq '"code":99' answer
    python3 -m json.tool answer &>/dev/null || malformed=$((malformed + 1))
done
echo "20 wrong passphrases: each has exit status 0 and no backups; $malformed answers are no JSON"
[ "$malformed" -gt 0 ]
echo AS DESCRIBED

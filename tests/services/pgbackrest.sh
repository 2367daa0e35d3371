#!/bin/bash
# pgbackrest.sh DEST: the newest pgBackRest that Debian has, with its libraries, as DEST/usr/bin/pgbackrest. Needs patchelf.
set -euo pipefail
# shellcheck source=tests/services/get.sh
. "$(dirname "$0")/get.sh" sid "$1"
# shellcheck disable=SC2046
unpack $(apt-get "${opts[@]}" -s --no-install-recommends install pgbackrest |
    awk '$1 == "Inst" {print $2}' | grep -E '^(lib|zlib|pgbackrest$)' | grep -Ev 'perl|debconf|modules|common$')
libraries=$(dirname "$(find "$dest/usr/lib" -name libc.so.6)")
patchelf --set-interpreter "$libraries"/ld-linux*.so.* --force-rpath --set-rpath "$libraries" "$dest/usr/bin/pgbackrest"
rm -rf "$st" "$dest/usr/share"
chmod -R a+rX "$dest"
"$dest/usr/bin/pgbackrest" version

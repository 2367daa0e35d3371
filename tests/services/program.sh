#!/bin/bash
# program.sh SUITES DEST PACKAGE: one package of later Debian suites with the libraries that it needs, below DEST. Its
# programs in usr/bin and usr/sbin are ordinary ones for every OS user. Needs patchelf.
set -euo pipefail
package=$3
# shellcheck source=tests/services/get.sh
. "$(dirname "$0")/get.sh" "$1" "$2"
# The last suite counts, also if it is experimental. Some programs lie in a package of tools that belongs to this one.
# shellcheck disable=SC2046
unpack $(apt-get "${opts[@]}" -s --no-install-recommends -t "${suite##* }" install "$package" |
    awk '$1 == "Inst" {print $2 "=" substr($3, 2)}' | grep -E "^(lib|zlib|$package=|${package%-server}-tools=)" |
    grep -Ev '^[^=]*(perl|debconf|modules|common=)')
if libc=$(find "$dest/usr" -name libc.so.6 | grep .); then
    for program in "$dest"/usr/{bin,sbin}/*; do
        # Some are scripts or links.
        [ -L "$program" ] || patchelf --set-interpreter "${libc%/*}"/ld-linux*.so.* --force-rpath --set-rpath "${libc%/*}" \
            "$program" 2>/dev/null || true
    done
fi
rm -rf "$st" "$dest"/usr/share/{doc,man,locale}
chmod -R a+rX "$dest"

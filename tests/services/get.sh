#!/bin/bash
# get.sh SUITE DEST PACKAGE...: unpacks packages of a Debian suite into DEST, without touching
# the system's sources. The mirror is the one apt uses already. Without packages, and sourced, it only reads
# the lists: postgresql.sh chooses by them. SUITE may be several; PostgreSQL's packages are taken from
# experimental if that is one of them, everything else only if no other suite has it.
#
# Calls with the same folder in $HATHI_LISTS fetch the list of each suite once, also when they run at the same time.
# $HATHI_ARCHITECTURE chooses the packages of another architecture, which needs a folder of lists of its own.
set -euo pipefail
suite=$1 dest=$(realpath -m "$2"); shift 2
st=$dest/.apt
lists=${HATHI_LISTS:-$st/suites}
mkdir -p "$st/lists/partial" "$st/cache/archives/partial" "$lists"

source_line() { # SUITE
    local own from
    own=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
    case "$1" in *-security) own=$own-security ;; esac
    # shellcheck disable=SC2016 # a variable of apt
    from=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Origin: Debian' "Codename: $own" | sed -n 1p)
    [ -z "$from" ] || echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $from $1 main"
}
# What is installed here must not count as what the suites have. The lists take no hooks and no extras of the system.
printf '#clear APT::Update;\n#clear Acquire::IndexTargets::deb::DEP-11;\n#clear Acquire::IndexTargets::deb::CNF;\n' >"$st/apt.conf"
private=(-q -c "$st/apt.conf" -o Dir::Etc::sourceparts=- -o Dir::State::status=/dev/null -o Dir::Cache="$st/cache"
    -o Acquire::Languages=none -o Acquire::PDiffs=false -o Acquire::Retries=3 -o APT::Sandbox::User=root)
[ -z "${HATHI_ARCHITECTURE:-}" ] || private+=(-o APT::Architecture="$HATHI_ARCHITECTURE" -o APT::Architectures="$HATHI_ARCHITECTURE")
fetch_list() { # SUITE
    local to=$lists/$1
    [ ! -e "$to.list" ] || return 0
    mkdir -p "$to/partial"
    # The system's own list saves the download while it is current.
    cp -p /var/lib/apt/lists/*_dists_"$1"_{InRelease,main_binary-*_Packages*} "$to/" 2>/dev/null || true
    source_line "$1" >"$to.new"
    apt-get "${private[@]}" -o Dir::Etc::sourcelist="$to.new" -o Dir::State::lists="$to" -o pkgCacheFile::Generate=false update
    mv "$to.new" "$to.list"
}
for each in $suite; do
    (flock 9; fetch_list "$each") 9>"$lists/$each.lock"
    find "$lists/$each" -maxdepth 1 -name '*_dists_*' -exec ln -sf -t "$st/lists" {} +
done
for each in $suite; do cat "$lists/$each.list"; done >"$st/list"
[ -s "$st/list" ] || { echo "get.sh: apt knows no mirror of Debian; run apt-get update" >&2; exit 1; }

printf 'Package: postgresql* libpq*\nPin: release a=experimental\nPin-Priority: 990\n' >"$st/preferences"
opts=("${private[@]}" -o Dir::Etc::sourcelist="$st/list" -o Dir::State::lists="$st/lists"
    -o Dir::Etc::preferences="$st/preferences" -o Dir::Cache::pkgcache=pkgcache.bin)
unpack() { # PACKAGE...
    (cd "$st" && apt-get "${opts[@]}" download "$@")
    for d in "$st"/*.deb; do dpkg -x "$d" "$dest"; done
}
[ $# = 0 ] || { unpack "$@"; rm -rf "$st"; }

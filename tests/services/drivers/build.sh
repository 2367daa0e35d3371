#!/bin/bash
# build.sh DEST: builds the clients of tests/e2e/network/drivers.rs with their real drivers. It needs javac.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd) to=$1
mkdir -p "$to" && cd "$to"
/usr/bin/python3 -m venv python
python/bin/pip --disable-pip-version-check -q install asyncpg==0.32.0 psycopg2-binary==2.9.13
cp "$here/writer.py" .
"$here/../get.sh" trixie . libpostgresql-jdbc-java
javac -d . "$here/Writer.java"
# Only Debian's unstable suite has pgx 5. Go's programs are static, so they run here too.
"$here/../get.sh" sid go golang-go golang-github-jackc-{pgx-v5,pgpassfile,pgservicefile}-dev golang-golang-x-text-dev
version=$(readlink go/usr/lib/go)
"$here/../get.sh" sid go "golang-${version#go-}"-{go,src}
GOROOT=$to/go/usr/lib/$version GOPATH=$to/go/usr/share/gocode GOCACHE=$to/go/cache GO111MODULE=off CGO_ENABLED=0 \
    "go/usr/lib/$version/bin/go" build -o pgx "$here/writer.go"
rm -r go

#!/bin/bash
# build.sh DEST: builds the clients of drivers.rs and waiting_clients.rs in tests/e2e with their real drivers. It needs javac.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd) to=$1
mkdir -p "$to" && cd "$to"
/usr/bin/python3 -m venv python
python/bin/pip --disable-pip-version-check -q install asyncpg==0.32.0 psycopg2-binary==2.9.13 'psycopg[binary]==3.3.11' django==5.2.20 sqlalchemy==2.1.11
cp "$here"/*.py .
"$here/../get.sh" trixie . libpostgresql-jdbc-java libhikaricp-java libslf4j-java
# Only its interface: the other files are loggers that exclude each other.
find usr/share/java -name '*slf4j*' ! -name 'slf4j-api*' -delete
javac -d . -cp 'usr/share/java/*' "$here"/*.java
# Only Debian's unstable suite has pgx 5. Go's programs are static, so they run here too.
"$here/../get.sh" sid go golang-go golang-github-jackc-{pgx-v5,pgpassfile,pgservicefile}-dev golang-golang-x-text-dev
version=$(readlink go/usr/lib/go)
"$here/../get.sh" sid go "golang-${version#go-}"-{go,src}
GOROOT=$to/go/usr/lib/$version GOPATH=$to/go/usr/share/gocode GOCACHE=$to/go/cache GO111MODULE=off CGO_ENABLED=0 \
    "go/usr/lib/$version/bin/go" build -o pgx "$here/writer.go"
rm -r go

#!/bin/bash
# PgBouncer's SHOW DATABASES leaves out a database of `*` as soon as it has no connection.
#
# Expected: a database that PgBouncer made for a client stays in the list until autodb_idle_timeout (an hour).
# Instead: it is gone from the list within a second of its last connection. SHOW POOLS still has it, and PAUSE
#   brings it back.
# Seen with: PgBouncer 1.26.1, and with 1.18.0 by hathi's own tests.
# For users of an HA agent: a script that pauses every listed database before a switchover misses the quiet ones,
#   whose next client reaches a server that is shutting down. Take the names from SHOW POOLS, too.
set -euo pipefail
PGBOUNCER=${PGBOUNCER:-1.26.1-1} SUITE=${SUITE:-sid}

T=$(mktemp -d); chmod 755 "$T"
pid=
trap '[ -z "$pid" ] || { kill -QUIT "$pid"; wait "$pid" || true; }; rm -rf "$T"' EXIT
user=(); [ "$(id -u)" != 0 ] || user=(setpriv --reuid=nobody --regid=nogroup --clear-groups) # PgBouncer refuses root.
free_port() { python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])'; }
python3 -m pip -q --disable-pip-version-check install --target "$T/python" psycopg2-binary==2.9.13 2>/dev/null

# PgBouncer, with the libraries of its own Debian suite, from the mirror that apt uses.
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' | grep -v security | head -1)
mkdir -p "$T/apt/lists/partial" "$T/apt/cache/archives/partial"
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $SUITE main" >"$T/apt/list"
apt=(apt-get -qq -o "Dir::Etc::SourceList=$T/apt/list" -o Dir::Etc::SourceParts=- -o "Dir::State::Lists=$T/apt/lists"
    -o "Dir::Cache=$T/apt/cache" -o Acquire::Languages=none -o APT::Sandbox::User=root)
"${apt[@]}" update
(cd "$T/apt" && "${apt[@]}" download "pgbouncer=$PGBOUNCER" libc6 libcares2 libevent-2.1-7t64 libssl3t64 \
    libsystemd0 libldap2 libpam0g zlib1g libzstd1 libsasl2-2 libaudit1 libcap-ng0 libcap2)
for package in "$T"/apt/*.deb; do dpkg -x "$package" "$T/debian"; done
libraries=$(dirname "$(find "$T/debian/usr/lib" -name 'libc.so.6')")
pgbouncer=("$(find "$libraries" -name 'ld-linux*')" --library-path "$libraries" "$T/debian/usr/sbin/pgbouncer")
"${pgbouncer[@]}" --version | head -1

# No server is needed: the database is made when a client names it.
port=$(free_port)
echo '"clerk" ""' >"$T/users"
cat >"$T/pgbouncer.ini" <<EOF
[databases]
* = host=127.0.0.1 port=$(free_port) user=clerk
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = $port
unix_socket_dir =
auth_type = trust
auth_file = $T/users
admin_users = clerk
client_login_timeout = 2
EOF
"${user[@]}" "${pgbouncer[@]}" "$T/pgbouncer.ini" >"$T/log" 2>&1 &
pid=$!

PYTHONPATH=$T/python python3 - "$port" <<'EOF'
import sys, time, psycopg2

def connect(database):
    return psycopg2.connect(host="127.0.0.1", port=sys.argv[1], user="clerk", dbname=database)

for _ in range(100):
    try:
        console = connect("pgbouncer")
        break
    except psycopg2.OperationalError:
        time.sleep(0.1)
console.autocommit = True
cursor = console.cursor()

def shown(when):
    found = []
    for what in ("DATABASES", "POOLS"):
        cursor.execute("SHOW " + what)
        found.append(any(row[0] == "shop" for row in cursor.fetchall()))
    print(f"{when}: in SHOW DATABASES {found[0]}, in SHOW POOLS {found[1]}")
    return found

try:
    connect("shop")
except psycopg2.OperationalError:
    pass
time.sleep(2)
quiet = shown("2 s after its last client")
cursor.execute("PAUSE shop")
paused = shown("after PAUSE shop")
same = quiet == [False, True] and paused == [True, True]
print("AS DESCRIBED" if same else "CHANGED")
sys.exit(not same)
EOF

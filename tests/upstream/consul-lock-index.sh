#!/bin/bash
# Consul: an ordinary write by the owner of a lock sets the lock's counter back to zero.
#
# Expected: LockIndex counts how often a key has been acquired. It belongs to the token that Consul's
#   documentation proposes for telling an old lock owner from the present one, so it only grows.
# Instead: it only survives writes that acquire or release. A plain PUT on the key, here by the owner that
#   updates its value, keeps the session and sets LockIndex to 0. The next owner gets the number 1, which
#   the first one had. A later number can be lower than an earlier one.
# Seen with: Consul 1.8.7. The code of later releases reads the same.
# For users of an HA agent: a fencing script (or a storage that refuses old owners) which compares LockIndex
#   lets a former leader in and keeps the new one out. ModifyIndex of the key does grow with each change.
set -euo pipefail
VERSION=1.8.7+dfsg1-2+b3 SUITE=bullseye
T=$(mktemp -d); AGENT=
finish() {
    [ -z "$AGENT" ] || { kill "$AGENT" && wait "$AGENT"; } 2>/dev/null || true
    rm -rf "$T"
}
trap finish EXIT

mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' | grep -v security | head -1)
mkdir -p "$T/apt/lists/partial" "$T/apt/cache/archives/partial"
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $SUITE main" >"$T/apt/list"
apt=(apt-get -qq -o "Dir::Etc::SourceList=$T/apt/list" -o Dir::Etc::SourceParts=- -o "Dir::State::Lists=$T/apt/lists"
    -o "Dir::Cache=$T/apt/cache" -o Acquire::Languages=none -o APT::Sandbox::User=root)
"${apt[@]}" update
(cd "$T/apt" && "${apt[@]}" download "consul=$VERSION")
dpkg -x "$T"/apt/consul_*.deb "$T/debian"
"$T/debian/usr/bin/consul" version | sed -n 1p

read -r http lan wan rpc <<<"$(python3 - <<'EOF'
import socket
free = [socket.create_server(("127.0.0.1", 0)) for _ in range(4)]
print(*(one.getsockname()[1] for one in free))
EOF
)"
"$T/debian/usr/bin/consul" agent -dev -bind 127.0.0.1 -client 127.0.0.1 -http-port "$http" -dns-port -1 \
    -grpc-port -1 -serf-lan-port "$lan" -serf-wan-port "$wan" -server-port "$rpc" >"$T/log" 2>&1 &
AGENT=$!

python3 - "http://127.0.0.1:$http/v1/" <<'EOF'
import json, sys, time, urllib.request

def call(method, path, body=b""):
    request = urllib.request.Request(sys.argv[1] + path, body if method == "PUT" else None, method=method)
    with urllib.request.urlopen(request, timeout=5) as answer:
        return json.load(answer)

def new_session(name):
    return call("PUT", "session/create", json.dumps({"Name": name, "Checks": []}).encode())["ID"]

for _ in range(100):
    try:
        sessions = {name: new_session(name) for name in ("n1", "n2")}
        break
    except OSError:  # no leader yet
        time.sleep(0.2)
names = {session: name for name, session in sessions.items()}
seen = []

def show(what, path, value):
    assert call("PUT", path, value) is True, what
    key = call("GET", "kv/leader")[0]
    seen.append((key["LockIndex"], key["ModifyIndex"]))
    print(f"{what:24} owner {names.get(key.get('Session'), '-'):2}  LockIndex {seen[-1][0]}  ModifyIndex {seen[-1][1]}")

show("n1 acquires", "kv/leader?acquire=" + sessions["n1"], b"n1")
show("n1 releases", "kv/leader?release=" + sessions["n1"], b"")
show("n2 acquires", "kv/leader?acquire=" + sessions["n2"], b"n2")
show("n2 writes a new value", "kv/leader", b"n2, port 5433")
show("n2 releases", "kv/leader?release=" + sessions["n2"], b"")
show("n1 acquires", "kv/leader?acquire=" + sessions["n1"], b"n1")
described = [lock for lock, _ in seen] == [1, 1, 2, 0, 0, 1]
print("AS DESCRIBED" if described else "CHANGED")
sys.exit(not described)
EOF

#!/bin/bash
# Expected: since PostgreSQL 15, the connection of PQcancel() has the keepalives and the tcp_user_timeout of the session
#   that it cancels, so that a cancel request to a dead machine ends as soon as the session does.
# Instead: libpq 17 and 18 set only SO_KEEPALIVE on it. The TCP options keep the defaults of the system, without an error.
# Seen with: libpq 16.0, 17.5 and 18.7, from the wheels of psycopg.
# For users of an HA agent: a program that calls PQcancel() waits for a dead primary for more than a minute, whatever its
#   timeouts are. Citus calls it while it holds the locks that the failover of a worker needs.
# Needs: Python 3 with pip.
set -euo pipefail
T=$(mktemp -d)
trap 'rm -rf "$T"' EXIT
cd "$T"
cat >probe.py <<'PY'
import ctypes, os, socket, sys, threading

def options_of(address):
    """Returns the options of the socket of this process that has this address."""
    for number in os.listdir("/proc/self/fd"):
        try:
            with socket.fromfd(int(number), socket.AF_INET, socket.SOCK_STREAM) as it:
                if it.getsockname() == address:
                    tcp = [it.getsockopt(socket.IPPROTO_TCP, o) for o in (socket.TCP_USER_TIMEOUT, socket.TCP_KEEPIDLE)]
                    return "timeout=%d idle=%s" % (tcp[0], 7 if tcp[1] == 7 else "default")
        except OSError:
            pass

def serve():
    """Accepts a session without a password, and then its cancel request."""
    session, address = listener.accept()
    session.recv(1000)
    seen.append("session: " + options_of(address))
    session.sendall(b"R\0\0\0\x08\0\0\0\0" b"K\0\0\0\x0c\0\0\0\x01\0\0\0\x02" b"Z\0\0\0\x05I")
    request, address = listener.accept()
    request.recv(1000)
    seen.append("cancel: " + options_of(address))
    request.close()

listener, seen = socket.create_server(("127.0.0.1", 0)), []
threading.Thread(target=serve, daemon=True).start()
pq = ctypes.CDLL(sys.argv[1])
pq.PQconnectdb.restype = pq.PQgetCancel.restype = ctypes.c_void_p
keys = "host=127.0.0.1 port=%d user=u sslmode=disable gssencmode=disable tcp_user_timeout=5000 keepalives_idle=7"
session = ctypes.c_void_p(pq.PQconnectdb((keys % listener.getsockname()[1]).encode()))
assert pq.PQcancel(ctypes.c_void_p(pq.PQgetCancel(session)), ctypes.create_string_buffer(256), 256) == 1
print("libpq %d.%d" % divmod(pq.PQlibVersion(), 10000), *seen, sep="; ")
PY
for version in 3.1.18 3.2.9 3.3.11; do
    python3 -m pip -q --disable-pip-version-check install --root-user-action=ignore --no-deps --target "$version" "psycopg-binary==$version"
    LD_LIBRARY_PATH=$version/psycopg_binary.libs python3 probe.py "$version"/psycopg_binary.libs/libpq-*
done | tee seen
if grep -q '^libpq 16.*cancel: timeout=5000 idle=7$' seen &&
    [ "$(grep -c '^libpq 1[78].*session: timeout=5000 idle=7; cancel: timeout=0 idle=default$' seen)" = 2 ]; then
    echo "AS DESCRIBED"
else
    echo "CHANGED"
    exit 1
fi

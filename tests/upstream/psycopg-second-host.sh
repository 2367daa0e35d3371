#!/bin/bash
# With connect_timeout, psycopg 3.1.7 (that of Debian 12) never tries the second host.
#
# Expected: connect_timeout counts for each host of host=a,b, as in libpq, which psycopg uses. A client whose first host
#   is silent goes on to the second one.
# Instead: the first host's time limit ends the whole call with "connection timeout expired", at every attempt.
#   psycopg2 2.9.13 and psycopg 3.3.11 go on to the second host with the same connection string.
# Seen: psycopg 3.1.7: second host not tried; psycopg 3.3.11 and psycopg2 2.9.13: second host tried.
# For users of an HA agent: a drill with a switchover passes, because a refused connection does lead to the next host.
#   When the first machine is really gone, the application finds no primary although the failover has succeeded.
set -euo pipefail
T=$(mktemp -d)
trap 'rm -rf "$T"' EXIT
cat >"$T/attempt.py" <<'PYTHON'
import importlib, select, socket, sys
driver = importlib.import_module(sys.argv[1])
hosts = [socket.create_server(("127.0.0.1", 0)) for _ in range(2)]
ports = ",".join(str(host.getsockname()[1]) for host in hosts)
try:
    driver.connect(f"host=127.0.0.1,127.0.0.1 port={ports} connect_timeout=2")
except driver.OperationalError:
    print("second host", "tried" if select.select(hosts[1:], [], [], 0)[0] else "not tried")
PYTHON
attempt() { # MODULE PACKAGE
    python3 -m pip -q --disable-pip-version-check install --root-user-action=ignore --target "$T/$2" "$2"
    echo "$2: $(PYTHONPATH="$T/$2" python3 "$T/attempt.py" "$1")" | tee -a "$T/seen"
}
attempt psycopg 'psycopg[binary]==3.1.7'
attempt psycopg 'psycopg[binary]==3.3.11'
attempt psycopg2 psycopg2-binary==2.9.13
if grep -q '3.1.7: second host not tried' "$T/seen" && [ "$(grep -c 'second host tried' "$T/seen")" = 2 ]; then
    echo "AS DESCRIBED"
else
    echo "CHANGED"; exit 1
fi

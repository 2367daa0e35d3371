#!/bin/bash
# barman-cloud-backup-list gives times in the database's time zone, and does not name that zone.
#
# Expected: the times in the JSON have an offset, or are in the zone of the program, as the backup's name is.
# Instead: with TZ=UTC and `timezone = 'Asia/Tokyo'` in PostgreSQL, `end_time` is nine hours after the time in `backup_id`.
# Seen with: Barman 3.4.0, the release of Debian 12, and its PostgreSQL 15. 3.19.1 has the same field, and `end_time_iso` too.
# For users of an HA agent: a script that chooses the backup for a point in time takes one that is hours too old or too new.
set -euo pipefail
T=$(mktemp -d) pids=(); trap 'kill "${pids[@]}"; wait; rm -rf "$T"' EXIT; trap 'exit 2' ERR
cd "$T"; chmod 777 .
micromamba create -q -y -p "$T/minio" -c conda-forge minio-server=2025.01.20.14.49.07
python3 -m venv tool
tool/bin/pip -q install psycopg2-binary==2.9.10 boto3==1.26.27 setuptools==66.1.1
tool/bin/pip -q install --no-deps barman==3.4.0
user=(); [ "$(id -u)" != 0 ] || user=(setpriv --reuid=postgres --regid=postgres --clear-groups)
port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
export TZ=UTC HOME=$T PATH=$T/tool/bin:/usr/lib/postgresql/15/bin:$PATH PGHOST=$T PGUSER=postgres \
    {MINIO_ROOT_USER,AWS_ACCESS_KEY_ID,MINIO_ROOT_PASSWORD,AWS_SECRET_ACCESS_KEY}=dummy-key MINIO_BROWSER=off MINIO_UPDATE=off
mkdir -p s3/bucket
minio/bin/minio server --address "127.0.0.1:$port" s3 &>minio.log & pids+=($!)
"${user[@]}" initdb -N -A trust -U postgres data >/dev/null
"${user[@]}" postgres -D data -k "$T" -h '' -c timezone=Asia/Tokyo &>postgres.log & pids+=($!)
timeout 60 sh -c "until pg_isready -q && curl -fs http://127.0.0.1:$port/minio/health/cluster; do sleep 0.2; done"
place=(--endpoint-url "http://127.0.0.1:$port" s3://bucket main)
barman-cloud-backup --version
barman-cloud-backup --immediate-checkpoint "${place[@]}"
barman-cloud-backup-list --format json "${place[@]}" >list
python3 - <<'END' || exit 1
import json, sys
from datetime import datetime
backup = json.load(open("list"))["backups_list"][0]
print("backup_id:", backup["backup_id"], " end_time:", backup["end_time"])
later = datetime.strptime(backup["end_time"], "%c") - datetime.strptime(backup["backup_id"], "%Y%m%dT%H%M%S")
is_same = round(later.total_seconds() / 3600) == 9
print("AS DESCRIBED" if is_same else "CHANGED")
sys.exit(not is_same)
END

#!/usr/bin/env python3
"""Lets a release of hathi write the files of one folder here.

usage: write.py PROGRAM OLD_BIN_DIR NEW_BIN_DIR OUTPUT

Run it as the user postgres, with the programs of two major versions of PostgreSQL. README.md describes the result.
"""

import base64
import contextlib
import http.client
import json
import re
import shutil
import ssl
import subprocess
import sys
import tarfile
from pathlib import Path

PROGRAM, OLD_BIN, NEW_BIN, OUTPUT = sys.argv[1], sys.argv[2], sys.argv[3], Path(sys.argv[4])
# The files name this directory, and the test replaces it.
HOME = Path("/tmp/hathi-stored")
FILE, STORE = HOME / "main.yml", HOME / "hathi-main.raft"
POSTGRES_PORT, API_PORT, RAFT_PORT = 25432, 28008, 22222


def hathi(*arguments):
    subprocess.run([PROGRAM, *map(str, arguments)], check=True, timeout=300)


def ctl(*arguments):
    hathi("ctl", "-c", FILE, *arguments)


@contextlib.contextmanager
def agent():
    with open(HOME / "log", "a") as log:
        process = subprocess.Popen([PROGRAM, FILE], stdout=log, stderr=log)
    try:
        ctl("wait", "leader")
        yield
    finally:
        process.terminate()
        process.wait(60)


def pack(name):
    """Archives the store, without the file that only reserves space."""
    with tarfile.open(OUTPUT / name, "w:gz") as archive:
        for path in sorted(STORE.iterdir()):
            if path.name != "reserve":
                archive.add(path, path.name)


def add_backups():
    backup = f"{OLD_BIN}/pg_basebackup -h {HOME} -p {POSTGRES_PORT} -c fast -D {HOME}/backup"
    method = {
        "command": f"cp -a {HOME}/backup/. {HOME}/hathi-main",
        "no_params": True,
        "recovery_conf": {"restore_command": f"cp {HOME}/archive/%f %p"},
    }
    parameters = f"    archive_mode: 'on'\n    archive_command: cp %p {HOME}/archive/%f\n"
    text = FILE.read_text().replace("\nbootstrap:\n", f"\nbootstrap:\n  copy: {json.dumps(method)}\n")
    text = text.replace("\n  parameters:\n", f"\n  parameters:\n{parameters}")
    text = text.replace("- local all all peer", "- local all all peer\n      - local replication all peer")
    command = f"sh -c 'test -d {HOME}/backup || {backup}'"
    FILE.write_text(f"{text}backup:\n  schedule: 0 2 * * *\n  command: {json.dumps(command)}\n")
    (HOME / "archive").mkdir()


def change_settings():
    """Makes so many changes that the store writes a snapshot."""
    password = re.search(r'username: hathi\n\s*password: "(.*)"', FILE.read_text())[1]
    headers = {"Authorization": "Basic " + base64.b64encode(f"hathi:{password}".encode()).decode()}
    context = ssl.create_default_context(cafile=HOME / "main.ca.crt")
    api = http.client.HTTPSConnection("127.0.0.1", API_PORT, context=context, timeout=30)
    settings = {"synchronous_mode": "quorum", "failsafe_mode": True, "slots": {"reader": {"type": "physical"}}}
    for number in range(1000):
        settings["maximum_lag_on_failover"] = 1_000_000 + number
        api.request("PATCH", "/config", json.dumps(settings), headers)
        answer = api.getresponse()
        text = answer.read()
        assert answer.status == 200, text


def payloads(name):
    data = (STORE / name).read_bytes()
    while data:
        end = 12 + int.from_bytes(data[:4], "big")
        yield json.loads(data[12:end])
        data = data[end:]


def read_keys():
    """Returns the keys that have no lease, from the snapshot and the log."""
    snapshot = next(payloads("snapshot"))
    stored = snapshot["machine"]["keys"].items()
    keys = {key: (it["value"], it["mod_index"]) for key, it in stored if it["lease"] is None}
    for entry in (entry for record in payloads("log") for entry in record.get("Entries", [])):
        index = entry["log_id"]["index"]
        if index <= snapshot["meta"]["last_log_id"]["index"] or "Normal" not in entry["payload"]:
            continue
        operation = entry["payload"]["Normal"]["op"]
        if operation == "Nothing":
            continue
        [(kind, it)] = operation.items()
        assert kind != "DeletePrefix"
        if kind == "Release" and it["first"]:
            keys[it["first"][0]] = (it["first"][1], index)
        elif kind in ("Put", "Delete") and not it.get("lease"):
            now = {"Index": keys[it["key"]][1]} if it["key"] in keys else "Absent"
            if it["cond"] not in ("Any", now):
                continue
            keys.pop(it["key"], None)
            if kind == "Put":
                keys[it["key"]] = (it["value"], index)
    return {key: value for key, (value, _) in sorted(keys.items())}


HOME.mkdir()
(OUTPUT / "init").mkdir(parents=True)
hathi("init", "--yes", "--address", "127.0.0.1", "--name", "a", "--directory", HOME, "--file", FILE,
      "--bin-dir", OLD_BIN, "--postgres-port", POSTGRES_PORT, "--api-port", API_PORT, "--raft-port", RAFT_PORT)
shutil.copytree(HOME, OUTPUT / "init", dirs_exist_ok=True, ignore=shutil.ignore_patterns("*.raft"))
pack("new-store.tar.gz")
add_backups()
with agent():
    change_settings()
    ctl("backup")
    ctl("restore", "--method", "copy", "--force")
    ctl("upgrade", "--to", Path(NEW_BIN).parent.name, "--bin-dir", NEW_BIN, "--archive-hook", "true", "--force")
# The second start is a promotion, which leaves a row in the history.
with agent():
    ctl("backup")
    ctl("dcs", "save", OUTPUT / "saved.json")
pack("store.tar.gz")
(OUTPUT / "keys.json").write_text(json.dumps(read_keys(), indent=2) + "\n")
shutil.rmtree(HOME)

#!/bin/bash
# Expected: the crate sd-notify reaches the socket that NOTIFY_SOCKET names in either form that sd_notify(3) allows: a
# path, or an abstract name that begins with "@".
# Seen: version 0.5.0 takes "@name" for a file in the working directory, and returns "No such file or directory".
# systemd's own client delivers the same message to the same socket.
# Beside an agent: a supervisor that offers an abstract socket never hears READY=1 or WATCHDOG=1 from a program that is
# built on this crate. systemd's service manager offers a path, and is not affected.
# Needs: cargo, crates.io and libsystemd.so.0.
set -euo pipefail
unset CARGO_TARGET_DIR
room=$(mktemp -d)
trap 'rm -rf "$room"' EXIT
cd "$room"
mkdir src
cat >Cargo.toml <<'T'
[package]
name = "probe"
version = "0.0.0"
edition = "2021"
[dependencies]
sd-notify = "=0.5.0"
[workspace]
T
cat >src/main.rs <<'T'
fn main() {
    println!("{:?}", sd_notify::notify(&[sd_notify::NotifyState::Ready]));
}
T
cargo build -q || exit 2

python3 - <<'T'
import os, socket, subprocess, sys

crate = ["target/debug/probe"]
library = [sys.executable, "-c", "import ctypes; print(ctypes.CDLL('libsystemd.so.0').sd_notify(0, b'READY=1'))"]

def is_heard(who, command, name):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind("\0" + name[1:] if name.startswith("@") else name)
        listener.setblocking(False)
        run = subprocess.run(command, env={"NOTIFY_SOCKET": name}, capture_output=True, text=True)
        if run.returncode != 0:
            print(run.stderr)
            sys.exit(2)
        try:
            heard = listener.recv(100)
        except BlockingIOError:
            heard = None
    print(f"{who}: returned {run.stdout.strip()}; the socket received {heard}")
    return heard is not None

abstract = f"@probe-{os.getpid()}"
seen = [
    is_heard("sd-notify 0.5.0, a path", crate, os.path.abspath("notify")),
    is_heard("libsystemd, an abstract name", library, abstract),
    is_heard("sd-notify 0.5.0, an abstract name", crate, abstract),
]
as_described = seen == [True, True, False]
print("AS DESCRIBED" if as_described else "CHANGED")
sys.exit(0 if as_described else 1)
T

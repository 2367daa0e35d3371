#!/bin/bash
# Expected: the two forms of ISO 8601, 2026-12-23T21:00 and 20261223T2100, are the same moment, local time, for a
#   parser that accepts both.
# Instead: in the compact form without seconds, parse_datetime reads the T as the time zone T (UTC-7) of the
#   military alphabet. Both forms are accepted without a warning, and the moments differ by hours.
# Seen with: parse_datetime 0.18.0 (the date parser of uutils coreutils).
# For users of an HA agent: a switchover or restart that is scheduled with a compact time would run at another hour.
# Needs: cargo, a C linker and crates.io.
set -euo pipefail
T=$(mktemp -d)
trap 'rm -rf "$T"' EXIT
cd "$T"
unset CARGO_TARGET_DIR
mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "probe"
version = "0.0.0"
edition = "2021"
[dependencies]
parse_datetime = "=0.18.0"
[workspace]
TOML
cat >src/main.rs <<'RUST'
fn main() {
    for text in std::env::args().skip(1) {
        println!("{text} {}", parse_datetime::parse_datetime(&text).expect("it is accepted"));
    }
}
RUST
cargo build -q
export TZ=America/New_York
./target/debug/probe 2026-12-23T21:00 20261223T2100 | tee seen
if grep -q '^2026-12-23T21:00 2026-12-23 21:00:00-05:00' seen && grep -q '^20261223T2100 2026-12-23 21:00:00-07:00' seen; then
    echo "AS DESCRIBED"
else
    echo "CHANGED"
    exit 1
fi

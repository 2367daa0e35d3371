#!/bin/bash
# Expected: `cargo check` compiles every dependency with the toolchain that the running cargo belongs to.
# Seen: when cargo is started by its own path (a wrapper, an IDE, a build server do that), rustup chooses the
# compiler anew in the directory of each package, and a rust-toolchain.toml that a dependency published with its
# source decides for that dependency. convert_case 0.10.0 has one and asks for 1.83.0: the build ends, or, where
# rustup may install, one crate is compiled by another compiler than all the others.
# Started as `cargo`, by way of rustup, the same build works: rustup then sets RUSTUP_TOOLCHAIN for all.
# Needs: rustup without the toolchain 1.83.0, and crates.io.
set -euo pipefail
export RUSTUP_AUTO_INSTALL=0
unset RUSTUP_TOOLCHAIN CARGO_TARGET_DIR
room=$(mktemp -d)
trap 'rm -rf "$room"' EXIT
cd "$room"
mkdir src
touch src/lib.rs
cat > Cargo.toml <<'T'
[package]
name = "probe"
version = "0.0.0"
edition = "2021"
[dependencies]
convert_case = "=0.10.0"
[workspace]
T
cargo=$(rustup which cargo)
toolchain=$(basename "$(dirname "$(dirname "$cargo")")")
"$cargo" --version
rustup --version 2>/dev/null

echo "== cargo by its own path"
by_path=0
"$cargo" check >by-path.log 2>&1 || by_path=$?
grep -m1 '^error' by-path.log || true
echo "exit $by_path"

echo "== the same, with the toolchain named"
RUSTUP_TOOLCHAIN=$toolchain "$cargo" check 2>&1 | tail -1

[ "$by_path" != 0 ] && grep -q "toolchain '1.83.0.*is not installed" by-path.log

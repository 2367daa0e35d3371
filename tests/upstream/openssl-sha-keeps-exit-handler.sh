#!/bin/bash
# The first function of the crate openssl that a program calls decides whether OpenSSL frees its tables at the exit.
#
# Expected: the crate turns OpenSSL's exit handler off (OPENSSL_INIT_NO_ATEXIT), however a program begins to use it.
# Instead: that holds after `hash::hash` or `openssl::init`. But `sha::sha256` skips the crate's initialisation, so
#   OpenSSL initialises itself and registers the handler. A later `openssl::init` does not take that back.
# Seen with: openssl 0.10.83 and openssl-sys 0.9.119, on the system's OpenSSL 3.0.19.
# For an agent: it hashed its store's password before any TLS, and once crashed in libcrypto during its exit.
#   Call `openssl::init` first. This script has one thread, and only shows whether the handler runs.
set -euo pipefail

T=$(mktemp -d)
trap 'rm -rf "$T"' EXIT
mkdir "$T/src"
cd "$T"
cat >Cargo.toml <<'END'
[package]
name = "example"
version = "0.1.0"
edition = "2021"
[dependencies]
openssl = "=0.10.83"
openssl-sys = "=0.9.119"
END
cat >src/main.rs <<'END'
extern "C" { fn OPENSSL_atexit(handler: extern "C" fn()) -> i32; }
extern "C" fn report() { print!("cleanup runs"); let _ = std::io::Write::flush(&mut std::io::stdout()); }
fn main() {
    match std::env::args().nth(1).as_deref() {
        Some("sha") => { openssl::sha::sha256(b"text"); }
        Some("hash") => { openssl::hash::hash(openssl::hash::MessageDigest::sha256(), b"text").unwrap(); }
        _ => return println!("{}", openssl::version::version()),
    }
    openssl::init();
    assert_eq!(unsafe { OPENSSL_atexit(report) }, 1);
}
END
CARGO_TARGET_DIR=target cargo build -q
target/debug/example
after_sha=$(target/debug/example sha) after_hash=$(target/debug/example hash)
echo "first sha::sha256: ${after_sha:-no cleanup}"
echo "first hash::hash:  ${after_hash:-no cleanup}"
[ "$after_sha" = "cleanup runs" ] && [ -z "$after_hash" ]

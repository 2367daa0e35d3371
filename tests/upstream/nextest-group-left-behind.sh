#!/bin/bash
# cargo-nextest never runs a test of a group that needs more threads than are free when the group becomes empty.
#
# Expected: a test with `threads-required = 2` in a test group waits until two threads are free, and then runs.
# Instead: if tests outside the group hold those threads when the group's last running test ends, it is never
#   started. No test fails and none is named; the run ends with "1/4 tests were not run" and an error.
# Seen with: cargo-nextest 0.9.132 and 0.9.143.
# For a suite of cluster tests: a group limits the tests that wait for a lease, and large clusters take more
#   threads. Where the two meet, the rest of the group's queue is left out, in some runs only. Give all tests
#   of a group the same `threads-required`, and take the others out of it with `test-group = "@global"`.
set -euo pipefail
VERSION=${VERSION:-0.9.132}

T=$(mktemp -d)
trap 'rm -rf "$T"' EXIT
micromamba create -y -r "$T/root" -p "$T/tools" -c conda-forge "cargo-nextest=$VERSION" >"$T/install.log" ||
    { tail "$T/install.log"; exit 2; }
mkdir -p "$T/crate/src" "$T/crate/.config"
cd "$T/crate"
printf '[package]\nname = "example"\nversion = "0.1.0"\nedition = "2021"\n' >Cargo.toml
cat >src/lib.rs <<'END'
pub fn wait(seconds: u64) { std::thread::sleep(std::time::Duration::from_secs(seconds)) }
#[test] fn a_grouped_small() { wait(1) }
#[test] fn b_grouped_large() {}
#[test] fn c_outside() { wait(4) }
#[test] fn d_outside() { wait(4) }
END
run() { # GROUP of the large test
    cat >.config/nextest.toml <<END
[profile.default]
test-threads = 3
[test-groups]
group = { max-threads = 2 }
[[profile.default.overrides]]
filter = "test(large)"
threads-required = 2
test-group = "$1"
[[profile.default.overrides]]
filter = "test(grouped)"
test-group = "group"
END
    { CARGO_TARGET_DIR=$T/target "$T/tools/bin/cargo-nextest" nextest run --color never 2>&1 || true; } |
        sed -n 's/^ *Summary \[.*\] //p'
}
inside=$(run group) outside=$(run @global)
"$T/tools/bin/cargo-nextest" nextest --version | sed -n 1p
printf 'in the group: %s\noutside it:   %s\n' "$inside" "$outside"
[ -n "$inside" ] && [ "$outside" = "4 tests run: 4 passed, 0 skipped" ] || exit 2
[ "$inside" = "3/4 tests run: 3 passed, 0 skipped" ] || { echo CHANGED; exit 1; }
echo AS DESCRIBED

//! Tells the user of a plain `cargo test` what it leaves out.

fn main() {
    // cargo-nextest asks each test program for its tests, and this one has none.
    if std::env::args().any(|argument| argument == "--list") {
        return;
    }
    println!(
        "\n`cargo test` runs the unit tests of the crates in src, which need no server. For the rest:\n\n    \
         scripts/test           each feature once, on real PostgreSQL and each store\n    \
         scripts/test --full    all stores, versions and faults\n\n\
         Both install what they need. See CONTRIBUTING.md.\n"
    );
}

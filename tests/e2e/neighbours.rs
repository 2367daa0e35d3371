//! Runs hathi beside the newest release of each neighbour, and holds the table of docs/versions.md to what ran.
//!
//! All other tests use the oldest releases, which are those of Debian 12. `UPDATE_VERSIONS=1` writes the rows.

use hathi_test_support::etcd::cache_dir;
use hathi_test_support::neighbours::{ETCD, HAPROXY, Neighbour, PGBOUNCER, REDIS, ZOOKEEPER};
use std::process::Command;

const HEAD: &str = "| Software | Oldest tested | Newest tested | Not tested |\n|---|---|---|---|\n";

/// Returns the first two numbers of the first version that a command line prints, with a suffix such as `rc1`.
pub(crate) fn version(line: &str) -> String {
    let mut shell = Command::new("sh");
    let output = shell.args(["-c", line]).current_dir(cache_dir()).output().expect("a shell");
    let printed = String::from_utf8_lossy(&output.stdout);
    let words = printed.split([' ', '\n', '=']).map(|word| word.trim_start_matches('v'));
    let found = words.into_iter().find(|word| word.starts_with(|c: char| c.is_ascii_digit()));
    let found = found.unwrap_or_else(|| panic!("{line} names no version: {output:?}"));
    Vec::from_iter(found.split(['.', '-']).take(2)).join(".")
}

/// Compares the row of this software in docs/versions.md with the cells, or writes it.
pub(crate) fn check_row(software: &str, oldest: &str, newest: &str, not_tested: &str) {
    let file = crate::checkout().join("docs/versions.md");
    // Each test is a process of its own.
    let lock = std::fs::File::open(&file).expect("docs/versions.md");
    lock.lock().expect("a lock");
    let page = std::fs::read_to_string(&file).expect("docs/versions.md");
    let (before, rest) = page.split_once(HEAD).expect("the table");
    let (table, after) = rest.split_once("\n\n").expect("text below the table");
    let row = format!("| {software} | {oldest} | {newest} | {not_tested} |");
    if std::env::var_os("UPDATE_VERSIONS").is_none() {
        let advice = "UPDATE_VERSIONS=1 writes it";
        return assert!(
            table.lines().any(|it| it == row),
            "docs/versions.md lacks {row}; {advice}"
        );
    }
    let others = table.lines().filter(|it| !it.starts_with(&format!("| {software} |")));
    let mut rows = Vec::from_iter(others.chain([row.as_str()]));
    rows.sort_by_key(|it| it.to_lowercase());
    std::fs::write(&file, format!("{before}{HEAD}{}\n\n{after}", rows.join("\n")))
        .expect("the page");
}

/// Runs each test of this program that has one of these words in its name, with the build at this place of the cache.
fn run_tests(neighbour: &Neighbour, build: &str, words: &[&str]) {
    let program = std::env::current_exe().expect("this program");
    let mut failed = Vec::new();
    for word in words {
        let list = Command::new(&program).args(["--list", "--format=terse", word]).output();
        let list = String::from_utf8(list.expect("a list").stdout).expect("names");
        assert!(!list.is_empty(), "no test has {word} in its name");
        for name in list.lines().filter_map(|line| line.strip_suffix(": test")) {
            let mut test = Command::new(&program);
            test.args(["--exact", name]).env(neighbour.variable, cache_dir().join(build));
            // The table of the conformance suite names the server on which it ran.
            if !test.env_remove("UPDATE_STORES").status().expect("a test").success() {
                failed.push(name.to_owned());
            }
        }
    }
    assert!(failed.is_empty(), "with {build}: {failed:?}");
}

mod long {
    use super::*;

    #[test]
    fn with_the_newest_haproxy() {
        let builds = ["haproxy-sid/usr/sbin/haproxy", "haproxy/usr/sbin/haproxy"];
        run_tests(&HAPROXY, builds[0], &["through_haproxy::alone::switchovers_are_told_at_once"]);
        run_tests(&HAPROXY, builds[1], &["route::through_haproxy::"]);
        let newest = builds.map(|it| version(&format!("{it} -v"))).join(", ");
        check_row("HAProxy", &version("/usr/sbin/haproxy -v"), &newest, "");
    }

    #[test]
    fn with_the_newest_pgbouncer() {
        let build = "pgbouncer/usr/sbin/pgbouncer";
        run_tests(&PGBOUNCER, build, &["route::through_pgbouncer::"]);
        let [oldest, newest] =
            ["/usr/sbin/pgbouncer", build].map(|it| version(&format!("{it} -V")));
        check_row("PgBouncer", &oldest, &newest, "");
    }

    const REDIS_TESTS: [&str; 2] =
        ["stores::redis::", "blackbox::quick::redis::postmaster_killed_with_failover"];

    #[test]
    fn with_the_newest_redis() {
        let build = "redis/bin/redis-server";
        run_tests(&REDIS, build, &REDIS_TESTS);
        let [oldest, newest] =
            ["/usr/bin/redis-server", build].map(|it| version(&format!("{it} -v")));
        check_row("Redis", &oldest, &newest, "");
    }

    #[test]
    fn with_the_newest_valkey() {
        let build = "valkey/usr/bin/valkey-server";
        run_tests(&REDIS, build, &REDIS_TESTS);
        let only = version(&format!("{build} -v"));
        check_row("Valkey", &only, &only, "");
    }

    #[test]
    fn with_the_newest_zookeeper() {
        let jars = "zookeeper/usr/share/java";
        let words = [
            "zookeeper_with_one_server",
            "stores::zookeeper::options::",
            "blackbox::quick::zookeeper::postmaster_killed_with_failover",
        ];
        run_tests(&ZOOKEEPER, jars, &words);
        let ask = |jars| {
            format!("java -cp {jars}/zookeeper.jar org.apache.zookeeper.version.VersionInfoMain")
        };
        check_row("ZooKeeper", &version(&ask("/usr/share/java")), &version(&ask(jars)), "");
    }

    /// No package registry has a later etcd than 3.5, so no script installs this one.
    #[test]
    fn with_the_newest_etcd() {
        let words = [
            "stores::etcd::conformance::etcd_35_with_three_members",
            "stores::etcd::auth::",
            "stores::etcd::tls::",
            "stores::etcd::members::",
            "blackbox::quick::etcd::postmaster_killed_with_failover",
        ];
        run_tests(&ETCD, "etcd/etcd", &words);
        let [oldest, newest] =
            ["bookworm/usr/bin/etcd", "etcd/etcd"].map(|it| version(&format!("{it} --version")));
        check_row("etcd", &oldest, &newest, "3.7");
    }

    /// The packages need OpenSSL 3, so this concerns builds from the source. The tests also run its program as their peer.
    #[test]
    fn with_the_newest_openssl() {
        let (root, path) = (cache_dir().join("openssl"), std::env::var("PATH").expect("PATH"));
        let mut cargo = Command::new("cargo");
        cargo.args(["test", "--quiet", "--locked", "--lib", "--package", "hathi-tls"]);
        cargo.current_dir(crate::checkout()).env_remove("RUSTC_WORKSPACE_WRAPPER");
        cargo.env("CARGO_TARGET_DIR", root.join("target")).env("OPENSSL_DIR", &root);
        cargo.env("LD_LIBRARY_PATH", root.join("lib"));
        cargo.env("PATH", format!("{}/bin:{path}", root.display()));
        assert!(cargo.status().expect("cargo").success());
        let [oldest, newest] =
            ["/usr/bin/openssl", "openssl/bin/openssl"].map(|it| version(&format!("{it} version")));
        let rest = "more than hathi's TLS code on the newest, which needs a build from the source";
        check_row("OpenSSL", &oldest, &newest, rest);
    }
}

// The tests with the same last words in their names run the following ones.

#[test]
fn the_book_names_the_newest_pgbackrest() {
    let [oldest, newest] = ["/usr/bin/pgbackrest", "pgbackrest/usr/bin/pgbackrest"]
        .map(|it| version(&format!("{it} version")));
    check_row("pgBackRest", &oldest, &newest, "");
}

#[test]
fn the_book_names_the_newest_barman() {
    let [oldest, newest] = ["/usr/bin", "barman-newest/bin"]
        .map(|it| version(&format!("{it}/barman-cloud-backup --version")));
    check_row("Barman", &oldest, &newest, "");
}

#[test]
fn the_book_names_postgresql_19() {
    let [oldest, newest] = [13, 19]
        .map(|major| version(&format!("postgresql-{major}/usr/lib/postgresql/*/bin/postgres -V")));
    let is_released = newest.contains('.');
    let major = |version: &str| version.split('.').next().unwrap_or_default().to_owned();
    let not_tested = if is_released { "" } else { "the final release of 19" };
    check_row("PostgreSQL", &major(&oldest), &major(&newest), not_tested);
}

#[test]
fn the_book_names_consul() {
    let only = version("bullseye/usr/bin/consul version");
    check_row("Consul", &only, &only, "**every release that is still maintained**");
}

#[test]
fn the_book_names_kubernetes() {
    let only = version("kube/kube-apiserver --version");
    check_row("Kubernetes", &only, &only, "the services of cloud providers, and OpenShift");
}

#[test]
fn the_book_names_patroni() {
    let only = version("patroni-*/bin/patroni --version");
    check_row("Patroni", &only, &only, "");
}

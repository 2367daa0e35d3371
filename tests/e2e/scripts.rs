//! The checks that are shell scripts: the book, the containers and the packages.

use std::process::Command;

/// Runs a script, by its path in the checkout. It inherits `HATHI_BINARY`.
fn succeeds(script: &str, arguments: &[&str]) {
    succeeds_on("bookworm", script, arguments);
}

/// The same with containers of this release of Debian.
fn succeeds_on(debian: &str, script: &str, arguments: &[&str]) {
    let mut command = Command::new(crate::checkout().join(script));
    command.env("DEBIAN", debian);
    // The tests' directory in memory cannot hold the devices of a root file system.
    let status = command.args(arguments).env_remove("TMPDIR").status().expect("the script starts");
    assert!(status.success(), "{command:?}: {status}");
}

#[test]
fn the_reference_and_the_alert_rules_are_right() {
    succeeds("scripts/book", &["--sources"]);
}

#[test]
fn the_book_is_built() {
    let output = tempfile::tempdir().expect("a directory");
    succeeds("scripts/book", &[output.path().to_str().expect("a path in UTF-8")]);
}

#[test]
fn the_files_of_the_packages_are_right() {
    succeeds("tests/scripts/package-smoke", &["files", crate::hathi()]);
}

#[test]
fn a_release_needs_a_clean_checkout_and_a_changelog() {
    let checkout = tempfile::tempdir().expect("a directory");
    let shell = |line: &str| {
        let mut command = Command::new("sh");
        command.args(["-ec", line]).arg(crate::checkout()).current_dir(checkout.path());
        let output = command.output().expect("a shell");
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let made = shell(
        r#"mkdir scripts; cp "$0/scripts/release" scripts
        echo 'version = "1.2.3"' >Cargo.toml; printf '## 1.2.30\n\nText.\n' >CHANGELOG.md
        git -c init.defaultBranch=main init -q; git add .
        git -c user.name=t -c user.email=t -c commit.gpgsign=false commit -qm t"#,
    );
    assert_eq!(made, (Some(0), String::new()));
    for (line, why) in [
        ("scripts/release", "CHANGELOG.md has no section \"## 1.2.3\""),
        ("touch forgotten; scripts/release", "not committed"),
    ] {
        let (status, said) = shell(line);
        assert!(status == Some(1) && said.contains(why) && said.lines().count() == 1, "{said}");
    }
}

mod containers {
    use super::succeeds;

    #[test]
    fn the_compose_files_of_raft_and_etcd_make_clusters() {
        succeeds("tests/scripts/docker-smokes", &["raft", "etcd"]);
    }

    #[test]
    fn each_operation_on_pods_keeps_the_rows() {
        succeeds("docker/scripts/manifests", &["--check"]);
        succeeds("docker/scripts/docker-bases", &["--debian"]);
        let arguments = "kubernetes configmaps book values smoke api_server_away";
        succeeds("docker/smoke", &Vec::from_iter(arguments.split(' ')));
    }

    #[test]
    fn the_packages_are_installed_by_dpkg() {
        succeeds(
            "tests/scripts/package-smoke",
            &["deb", crate::hathi(), &crate::earlier_hathi().to_string_lossy()],
        );
    }

    #[test]
    fn the_packages_are_installed_from_a_signed_repository() {
        succeeds("tests/scripts/repository-smoke", &[crate::hathi()]);
    }

    #[test]
    fn the_packages_are_installed_by_rpm() {
        succeeds(
            "tests/scripts/package-smoke",
            &["rpm", crate::hathi(), &crate::earlier_hathi().to_string_lossy()],
        );
    }

    #[test]
    fn the_packages_are_installed_by_ansible() {
        succeeds("tests/scripts/ansible-smoke", &[crate::hathi()]);
    }

    #[test]
    fn the_packages_move_a_cluster_from_patroni_and_back() {
        succeeds("tests/scripts/patroni-smoke", &[crate::hathi()]);
    }

    mod long {
        use crate::neighbours::{check_row, version};
        use crate::scripts::{succeeds, succeeds_on};

        #[test]
        fn the_compose_files_of_other_stores_make_clusters() {
            succeeds("tests/scripts/docker-smokes", &["consul", "zookeeper", "redis"]);
        }

        #[test]
        fn each_operation_keeps_the_rows_with_endpoints_and_beside_patroni() {
            succeeds("docker/scripts/docker-bases", &["--debian"]);
            succeeds("docker/smoke", &["kubernetes", "one_patroni", "endpoints"]);
        }

        #[test]
        fn each_operation_of_the_book_works_on_pods() {
            succeeds("docker/scripts/docker-bases", &["--debian"]);
            succeeds(
                "docker/smoke",
                &["kubernetes", "backups", "upgrades", "secrets", "settings", "nodes"],
            );
        }

        #[test]
        fn the_packages_are_installed_on_debian_13() {
            let earlier = crate::earlier_hathi();
            succeeds_on(
                "trixie",
                "tests/scripts/package-smoke",
                &["deb", crate::hathi(), &earlier.to_string_lossy()],
            );
            let ask = "docker run --rm --network none hathi-systemd:trixie";
            let [systemd, openssl] = ["systemctl --version", "openssl version"]
                .map(|command| version(&format!("{ask} {command}")));
            let oldest = version("apt-cache policy systemd | grep Candidate");
            let newest = format!("13, with systemd {systemd} and OpenSSL {openssl}");
            let oldest =
                format!("12, with systemd {}", oldest.split('.').next().unwrap_or_default());
            check_row("Debian", &oldest, &newest, "Ubuntu");
        }
    }
}

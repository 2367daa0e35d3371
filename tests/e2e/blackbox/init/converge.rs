//! `hathi init` as a program runs it: with a secret from a file, more than once, and beside other clusters.

use super::Machines;
use hathi_test_support::process::{Process, tail};
use hathi_test_support::{osuser, wait};
use serde_json::Value;

const SECRET: &str = "a-dummy-secret-of-thirty-two-letters";

impl Machines {
    /// Returns the field `changed`, or the error.
    fn converge(&self, n: usize, options: &str) -> Result<bool, String> {
        let line =
            format!("{} --json --secret-file - --address 127.0.0.{} {options}", self.init, n + 1);
        let said = self.run(n, &line, SECRET)?;
        Ok(serde_json::from_str::<Value>(&said).expect(&said)["changed"].as_bool().expect(&said))
    }

    fn checksums(&self, n: usize) -> String {
        self.run(n, "find . -printf '%p %T@\\n' -type f -exec cksum {} +", "").unwrap()
    }

    fn write_local_file(&self, text: &str) {
        std::fs::write(self.home(0).join("hathi-main.local.yml"), text).unwrap();
        osuser::give(&self.home(0).join("hathi-main.local.yml"));
    }

    async fn wait_for_output(&self, words: &str, expected: &str) {
        let probe = || async {
            let said = self.run(0, &format!("hathi ctl -c hathi-main.yml {words}"), "")?;
            if said.contains(expected) { Ok(()) } else { Err(said) }
        };
        let waited = wait::until(expected, probe).await;
        waited.unwrap_or_else(|why| panic!("{why}\n{}", tail(&self.home(0).join("log"), 30)));
    }
}

/// The third node comes when the passwords no longer follow from the secret.
#[tokio::test(flavor = "multi_thread")]
async fn one_command_sets_up_and_extends_a_cluster() {
    let machines = Machines::new();
    let start = |n: usize| {
        Process::start(machines.shell(n, "hathi hathi-main.yml"), &machines.home(n).join("log"))
    };
    let (two, three) = ("--nodes 127.0.0.1,127.0.0.2", "--nodes 127.0.0.1,127.0.0.2,127.0.0.3");
    machines.write_local_file("tags: {rack: seven}\n");
    assert_eq!([1, 0].map(|n| machines.converge(n, two)), [Ok(true), Ok(true)]);
    let _agents = [start(0), start(1)];
    machines.wait_for_output("wait all-streaming", "all standbys stream").await;
    machines.wait_for_output("list", "rack: seven").await;
    let ctl = |words: &str| machines.run(0, &format!("hathi ctl -c hathi-main.yml {words}"), "");
    ctl("change-passwords --force").unwrap();
    assert_eq!(machines.converge(0, two), Ok(false));

    let wrong = format!("{} -y --secret-file - --address 127.0.0.3 {three}", machines.init);
    assert!(
        machines
            .run(2, &wrong, &"x".repeat(32))
            .unwrap_err()
            .contains("does not accept this secret")
    );
    for is_changed in [true, false] {
        (0..3).for_each(|n| assert_eq!(machines.converge(n, three), Ok(is_changed), "{n}"));
    }
    let _third = start(2);
    machines.wait_for_output("clusters", "2 standbys stream").await;

    let witness = format!("{three} --witness --tls yes");
    assert_eq!([(); 2].map(|()| machines.converge(3, &witness)), [Ok(true), Ok(false)]);

    assert!(
        ctl("edit-config --dry-run --json -p work_mem=7MB").unwrap().contains("\"changed\":true")
    );
    assert!(ctl("edit-config --dry-run -p work_mem=much").unwrap_err().contains("work_mem"));
    assert!(!ctl("show-config").unwrap().contains("work_mem"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_application_gets_its_database_and_an_operator_types_no_password() {
    let machines = Machines::new();
    let options = "--nodes 127.0.0.1,127.0.0.2 --database shop";
    assert_eq!([0, 1, 0].map(|n| machines.converge(n, options)), [Ok(true), Ok(true), Ok(false)]);
    let _agents = [0, 1].map(|n| {
        Process::start(machines.shell(n, "hathi hathi-main.yml"), &machines.home(n).join("log"))
    });
    machines.wait_for_output("wait all-streaming", "all standbys stream").await;
    let ctl = |n, words: &str| machines.run(n, &format!("hathi ctl -c hathi-main.yml {words}"), "");
    let as_owner = |name: &str, sql: &str| {
        machines.run(0, &format!("psql -wXAtq \"$(cat hathi-main.{name}.url)\" -c '{sql}'"), "")
    };
    as_owner("shop", "CREATE TABLE orders AS SELECT 7").unwrap();
    assert!(as_owner("shop", "TABLE pg_authid").unwrap_err().contains("permission denied"));

    for (n, role, expected) in [(0, "primary", "f"), (1, "primary", "f"), (0, "replica", "t")] {
        let ask = format!("-r {role} -c 'SELECT pg_is_in_recovery()'");
        assert_eq!(ctl(n, &format!("psql {ask} -- -wXAt")), Ok(format!("{expected}\n")));
        assert!(ctl(n, &format!("query {ask}")).unwrap().ends_with(&format!("\n{expected}\n")));
    }
    for command in
        ["psql -U shop -c '' -- -w", "query -U shop -c ''", "psql -c '' -- -wh localhost"]
    {
        assert!(ctl(0, command).is_err(), "{command}");
    }
    assert!(ctl(0, "psql -m nobody").unwrap_err().contains("has no member nobody"));
    ctl(0, "edit-config --force -p maintenance_work_mem=77MB").unwrap();
    machines.wait_for_output("query -c 'SHOW maintenance_work_mem'", "77MB").await;

    assert_eq!(machines.converge(0, options), Ok(false));
    for (more, is_changed) in [("--dry-run", true), ("", true), ("", false)] {
        assert_eq!(machines.converge(0, &format!("--database billing {more}")), Ok(is_changed));
    }
    as_owner("billing", "CREATE TABLE bills ()").unwrap();
    let saved =
        || std::fs::read_to_string(machines.home(0).join("hathi-main.billing.url")).unwrap();
    let said = machines.run(0, "hathi init -y --database billing", "").unwrap();
    assert!(said.contains("//billing@127.0.0.1:") && saved().contains("//billing:"), "{said}");

    let said = ctl(0, "rotate-secret --force").unwrap();
    assert!(
        said.contains("The role billing keeps") && said.contains("The role shop keeps"),
        "{said}"
    );
    let again = || machines.run(0, "hathi init --json --database billing", "").unwrap();
    assert!(again().contains("\"changed\":false") && saved().contains("//billing:"));

    // The password that an operator has set stays, and the string has no wrong one.
    as_owner("billing", "ALTER ROLE billing PASSWORD $$dummy$$").unwrap();
    assert!(again().contains("not known here"));
    assert!(saved().contains("//billing@"), "{}", saved());
    let line = "env PGPASSWORD=dummy hathi ctl -c hathi-main.yml psql -U billing -c 'TABLE bills'";
    machines.run(0, line, "").unwrap();

    ctl(0, "psql -c 'CREATE DATABASE other'").unwrap();
    assert!(
        machines.run(0, "hathi init -y --database other", "").unwrap_err().contains("belongs to")
    );
    assert!(!ctl(0, "psql -c '\\du'").unwrap().contains("other"));
}

mod quick {
    use super::*;

    #[test]
    fn a_refusal_and_a_dry_run_leave_the_machine_as_it_was() {
        let machines = Machines::new();
        let leaves_files = |options: &str| {
            let (before, result) = (machines.checksums(0), machines.converge(0, options));
            assert_eq!(before, machines.checksums(0), "{options}");
            result
        };
        let refused = |options: &str, expected: &str| {
            let why = leaves_files(options).expect_err(options);
            assert!(why.contains(expected) && why.lines().count() == 1, "{options}: {why}");
        };
        let first = "--nodes 127.0.0.1,127.0.0.2,127.0.0.3 --clients 192.0.2.0/24 --fast-failover yes --floating-address none";
        for is_changed in [true, false] {
            machines.write_local_file("restapi: {authentication: {password: mine}}\n");
            refused(first, "hathi-main.local.yml: restapi.authentication.password");
            machines.write_local_file("raft: {partner_addrs: []}\n");
            refused(first, "raft.partner_addrs belongs in");
            machines.write_local_file("# Nothing yet.\n");
            assert_eq!(leaves_files(&format!("{first} --dry-run")), Ok(is_changed));
            assert_eq!(machines.converge(0, first), Ok(is_changed));
        }
        assert_eq!(leaves_files(first), Ok(false));
        assert_eq!(leaves_files("--nodes 127.0.0.7 --dry-run"), Ok(true));
        for (options, expected) in [
            ("--name other", "dcs remove"),
            ("--tls no", "turn-on-tls"),
            ("--database 'a;b'", "cannot be used"),
            ("--database postgres", "is reserved"),
            ("--store etcd", "dcs move"),
            ("--clients none", "edit-config"),
            ("--fast-failover no", "edit-config"),
            ("--bin-dir /usr/bin", "ctl upgrade"),
            ("--backup /srv", "backup --repository"),
            ("--from-backup /srv --purpose copy", "ctl restore"),
            ("--cluster shop", "hathi-main.yml has these ports"),
        ] {
            refused(&format!("{options} --nodes 127.0.0.7"), expected);
        }
        let other = machines.run(0, "hathi init -y --secret-file -", &"x".repeat(32));
        assert!(other.unwrap_err().contains("another secret"));
        assert!(
            machines
                .run(0, "hathi init -y --postgres-port 5432", "")
                .unwrap_err()
                .contains("and not 5432")
        );

        machines.run(0, "hathi renew-certificate hathi-main.yml --days 20", "").unwrap();
        assert_eq!([(); 2].map(|()| machines.converge(0, "")), [Ok(true), Ok(false)]);
    }

    #[test]
    fn the_clusters_of_a_machine_share_its_memory() {
        let machines = Machines::new();
        let buffers = |name: &str| {
            let text = std::fs::read_to_string(machines.home(0).join(format!("hathi-{name}.yml")));
            let file = hathi_config::parse_yaml("", &text.unwrap()).unwrap();
            let value =
                file["postgresql"]["default_parameters"]["shared_buffers"].as_str().unwrap();
            value.trim_end_matches("MB").parse::<u64>().unwrap()
        };
        assert_eq!(machines.converge(0, ""), Ok(true));
        let alone = buffers("main");
        let [a, b, c] = [(); 3].map(|()| hathi_test_support::ports::free_port());
        let second = format!(
            "hathi init -y --cluster shop --address 127.0.0.1 --postgres-port {a} --api-port {b} --raft-port {c}"
        );
        let said = machines.run(0, &second, "").unwrap();
        assert!(
            said.contains(&format!("one of 2 servers here: shared_buffers {}MB", alone / 2)),
            "{said}"
        );
        assert_eq!([buffers("main"), buffers("shop")], [alone, alone / 2]);
        machines.run(0, super::super::line_after(&said, "smaller share"), "").unwrap();
        assert_eq!(buffers("main"), alone / 2);
        assert_eq!(machines.converge(0, ""), Ok(false));
    }
}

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
    machines.wait_for_output("wait all-streaming", "all replicas stream").await;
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
    machines.wait_for_output("clusters", "2 replicas stream").await;

    let witness = format!("{three} --witness --tls yes");
    assert_eq!([(); 2].map(|()| machines.converge(3, &witness)), [Ok(true), Ok(false)]);

    assert!(
        ctl("edit-config --dry-run --json -p work_mem=7MB").unwrap().contains("\"changed\":true")
    );
    assert!(ctl("edit-config --dry-run -p work_mem=much").unwrap_err().contains("work_mem"));
    assert!(!ctl("show-config").unwrap().contains("work_mem"));
}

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
        ("--tls no", "turn-tls-on"),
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

//! `hathi ctl rotate-secret` and `change-passwords`, on clusters from `hathi init`, while a client connects and writes.

use super::{CTL, Machines, Nodes, line_after};
use hathi_test_support::process::{Process, tail};
use hathi_test_support::{Etcd, EtcdVersion, wait};
use serde_json::Value;

impl Nodes {
    async fn with_cluster(store_and_tls: &str) -> Self {
        let machines = Machines::new();
        let agents = machines.make_cluster(store_and_tls).await.into_iter().enumerate().collect();
        let leader = machines.run(0, &format!("{CTL} dsn"), "").unwrap();
        let primary = (0..3).find(|n| leader.contains(&format!("127.0.0.{} ", n + 1))).unwrap();
        Self { agents, primary, machines }
    }

    fn text(&self, n: usize) -> String {
        std::fs::read_to_string(self.machines.home(n).join("hathi-orders.yml")).unwrap()
    }

    fn file(&self, n: usize) -> Value {
        hathi_config::parse_yaml("", &self.text(n)).unwrap()
    }

    fn secret(&self, n: usize) -> String {
        self.text(n).lines().find_map(|line| line.strip_prefix("# secret: ")).unwrap().to_owned()
    }

    /// Returns the command of psql for the primary, with further options of libpq.
    fn psql(&self, options: &str) -> String {
        let port = self.machines.postgres_port;
        format!(
            "psql -wXqAt 'host=127.0.0.{} port={port} dbname=postgres {options}'",
            self.primary + 1
        )
    }

    /// Starts an application that makes a new connection for each row, and ends at its first error.
    fn start_application(&self, options: &str) -> Process {
        let password = &self.file(0)["postgresql"]["authentication"]["superuser"]["password"];
        let psql = self.psql(&format!("user=postgres password={}", password.as_str().unwrap()));
        let sql =
            "CREATE ROLE app LOGIN PASSWORD 'app'; CREATE TABLE rows (); GRANT ALL ON rows TO app";
        self.machines.run(0, &psql, sql).unwrap();
        let psql = self.psql(&format!("user=app password=app {options}"));
        let script = format!(
            "while {psql} -c 'INSERT INTO rows DEFAULT VALUES RETURNING 1, pg_sleep(0.2)'; do :; done"
        );
        std::fs::write(self.machines.home(0).join("app.sh"), script).unwrap();
        Process::start(self.machines.shell(0, "sh app.sh"), &self.machines.home(0).join("app"))
    }

    /// Tells for each password of a file whether the cluster accepts it.
    fn accepted_passwords(&self, file: &Value) -> Vec<bool> {
        let text = |pointer: &str| file.pointer(pointer).and_then(Value::as_str);
        let Machines { api_port, raft_port, .. } = &self.machines;
        let mut lines = Vec::new();
        for user in ["superuser", "replication", "rewind"] {
            let key = |key| text(&format!("/postgresql/authentication/{user}/{key}")).unwrap();
            lines.push(self.psql(&format!(
                "user={} password={}",
                key("username"),
                key("password")
            )));
        }
        let scheme = if text("/restapi/certfile").is_some() { "https" } else { "http" };
        let password = text("/restapi/authentication/password").unwrap();
        lines.extend((1..=3).map(|n| {
            format!("curl -fksu hathi:{password} {scheme}://127.0.0.{n}:{api_port}/settings")
        }));
        let on_store = |n| {
            Some(format!(
                "hathi ctl -d raft://:{}@127.0.0.{}:{raft_port} list orders",
                text("/raft/password")?,
                n + 1
            ))
        };
        lines.extend(self.agents.keys().filter_map(on_store));
        lines.iter().map(|line| self.machines.run(4, line, "").is_ok()).collect()
    }

    fn assert_only_new_passwords(&self, old: &Value) {
        let (old, new) = (self.accepted_passwords(old), self.accepted_passwords(&self.file(0)));
        assert!(!old.contains(&true) && !new.contains(&false), "old {old:?}, new {new:?}");
    }
}

/// Waits until the application has written one more row, which it does only if it has had no error.
async fn assert_writes(application: &mut Process) {
    let rows = || std::fs::read_to_string(application.log()).unwrap().matches("1|").count();
    let before = rows();
    let written = wait::until("a row", || async {
        if rows() > before { Ok(()) } else { Err(tail(application.log(), 5)) }
    });
    written.await.unwrap();
    assert!(application.running());
}

/// A rotation is interrupted and finished, with a witness, under a client that verifies the first authority. What a
/// machine had before then opens nothing.
#[tokio::test(flavor = "multi_thread")]
async fn the_secret_is_replaced_under_a_client() {
    let mut nodes = Nodes::with_cluster("\n").await;
    let (primary, standby) = (nodes.primary, (nodes.primary + 1) % 3);
    let ctl = |nodes: &Nodes, n, words: &str| nodes.machines.run(n, &format!("{CTL} {words}"), "");
    let token = ctl(&nodes, standby, "dcs token").unwrap();
    let said = nodes.join(5, "--witness", &token);
    let check = line_after(&said, "Its health check");
    wait::until("the witness votes", || async { nodes.machines.run(5, check, "") }).await.unwrap();
    let name = hathi_secret::credential_name(&token);
    nodes.shows("cat log", &format!("its passwords, with the token {name}")).await;
    assert!(ctl(&nodes, standby, "dcs token --revoke").unwrap().contains(&name));
    assert!(nodes.init(3, 3, "", &token).unwrap_err().contains("does not accept"));

    let renew = "hathi renew-certificate hathi-orders.yml --hosts db.example.org";
    nodes.machines.run(standby, renew, "").unwrap();
    nodes
        .machines
        .run(0, "sh -c 'cp hathi-orders.ca.crt old.crt; cp hathi-orders.node.pem old.pem'", "")
        .unwrap();
    let (old, old_secret, token) =
        (nodes.file(0), nodes.secret(0), ctl(&nodes, 0, "dcs token").unwrap());
    let mut application = nodes.start_application("sslmode=verify-full sslrootcert=old.crt");
    let postmasters = [0, 1, 2].map(|n| nodes.postmaster(n));

    let log = nodes.machines.home(standby).join("rotation");
    let mut command = Process::start(
        nodes.machines.shell(standby, &format!("{CTL} rotate-secret --force")),
        &log,
    );
    let has_begun = || async {
        nodes.text(primary).contains("# rotation: ").then_some(()).ok_or(tail(&log, 5))
    };
    wait::until("the rotation has begun", has_begun).await.unwrap();
    command.kill();
    nodes.shows(&format!("{CTL} doctor"), "`hathi ctl rotate-secret` is not finished").await;
    let prepared = hathi_secret::NodeFile::parse("".as_ref(), nodes.text(primary))
        .unwrap()
        .credentials()
        .pop()
        .unwrap();
    assert!(
        nodes
            .init(3, 3, "", &old_secret)
            .unwrap_err()
            .contains("until `hathi ctl rotate-secret` is finished")
    );
    assert!(
        ctl(&nodes, standby, "change-passwords --force").unwrap_err().contains("rotate-secret")
    );
    assert!(
        ctl(&nodes, standby, "rotate-secret --force").unwrap().contains("orders has a new secret")
    );

    assert_writes(&mut application).await;
    assert_eq!([0, 1, 2].map(|n| nodes.postmaster(n)), postmasters);
    nodes.assert_only_new_passwords(&old);
    for credential in [&old_secret, &prepared, &token] {
        assert!(nodes.init(3, 3, "", credential).unwrap_err().contains("does not accept"));
    }
    let list_with = |certificate: &str| {
        let address = format!("127.0.0.2:{}", nodes.machines.raft_port);
        let file =
            format!("raft: {{self_addr: '{address}', cacert: old.crt, cert: {certificate}}}\n");
        std::fs::write(nodes.machines.home(0).join("ctl.yml"), file).unwrap();
        nodes.machines.run(0, "hathi ctl -c ctl.yml list orders", "")
    };
    list_with("hathi-orders.node.pem").unwrap();
    list_with("old.pem").unwrap_err();

    // The witness keeps the new password, although its file has the old one.
    nodes.agents.remove(&5).unwrap().kill();
    let start = nodes.machines.shell(5, line_after(&said, "Start this node"));
    nodes.agents.insert(5, Process::start(start, &nodes.machines.home(5).join("log")));
    wait::until("the witness votes", || async { nodes.machines.run(5, check, "") }).await.unwrap();

    // A new node serves the old clients, under the name that only one other certificate has.
    let secret = nodes.secret(standby);
    nodes.join(3, "", &secret);
    nodes.shows(&format!("{CTL} health"), "3 standbys stream").await;
    let through_name = format!(
        "psql -wc '' 'host=db.example.org hostaddr=127.0.0.4 port={} dbname=postgres user=app password=app sslmode=verify-full sslrootcert=old.crt'",
        nodes.machines.postgres_port
    );
    wait::until("the new node serves", || async { nodes.machines.run(0, &through_name, "") })
        .await
        .unwrap();
    assert_writes(&mut application).await;
    ctl(&nodes, standby, "switchover --force").unwrap();
    nodes.shows(&format!("{CTL} health"), "3 standbys stream").await;
}

/// A node with a wrong file stops the command before any change, and a new node gets today's passwords.
#[tokio::test(flavor = "multi_thread")]
async fn passwords_change_and_a_node_joins_on_etcd() {
    let etcd = Etcd::start(EtcdVersion::V35, 1).await;
    let mut nodes = Nodes::with_cluster(&format!("etcd\n{}\nno", etcd.hosts())).await;
    let (old, secret) = (nodes.file(0), nodes.secret(0));
    let mut application = nodes.start_application("");
    let ctl = |nodes: &Nodes, words: &str| {
        nodes.machines.run(nodes.primary, &format!("{CTL} {words}"), "")
    };

    let (standby, before) = ((nodes.primary + 1) % 3, nodes.text(nodes.primary));
    let file = nodes.machines.home(standby).join("hathi-orders.yml");
    let text = nodes.text(standby);
    std::fs::write(&file, text.replace("  listen: ", "  listen: [")).unwrap();
    let why = ctl(&nodes, "change-passwords --force").unwrap_err();
    assert!(why.contains("bad YAML") && why.contains("nothing was changed"), "{why}");
    assert_eq!(nodes.text(nodes.primary), before);
    std::fs::write(&file, text).unwrap();

    let password =
        |user: &str| old["postgresql"]["authentication"][user]["password"].as_str().unwrap();
    let psql = nodes.psql(&format!("user=postgres password={}", password("superuser")));
    let alter = |password: &str| {
        nodes
            .machines
            .run(0, &psql, &format!("ALTER ROLE rewind_user PASSWORD '{password}'"))
            .unwrap()
    };
    alter("set by hand");
    assert!(
        ctl(&nodes, "change-passwords --force")
            .unwrap_err()
            .contains("another password for rewind_user")
    );
    alter(password("rewind"));

    ctl(&nodes, "pause --wait").unwrap();
    ctl(&nodes, "change-passwords --force").unwrap();
    ctl(&nodes, "resume --wait").unwrap();
    nodes.assert_only_new_passwords(&old);
    assert_eq!(nodes.secret(0), secret);

    assert!(
        nodes
            .init(3, standby, "", &secret)
            .unwrap_err()
            .contains("needs another --name and --address")
    );
    assert!(nodes.init(5, 5, "--witness", &secret).unwrap_err().contains("built-in store"));
    let token = ctl(&nodes, "dcs token").unwrap();
    nodes.join(3, "", &token);
    nodes.shows(&format!("{CTL} list | grep -c '| streaming'"), "3").await;
    nodes.shows(&format!("{CTL} health"), "is healthy").await;
    assert_writes(&mut application).await;
}

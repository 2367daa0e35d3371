//! The catalogue of hidden defects. Each is planted on the successor, and does no harm while the leader lives. Some do none
//! afterwards either, and must raise no alarm. The catalogue does not say which: the run finds that out.

use crate::network::{Cut, Network, PG_PORT, RAFT_PORT, REST_PORT, Traffic};
use crate::{Cluster, osuser, sql, yaml};
use serde_json::json;
use std::path::Path;
use std::process::Command;

/// The nodes of a trial. The third one only votes.
pub(super) const LEADER: usize = 0;
pub(super) const SUCCESSOR: usize = 1;
pub(super) const THIRD: usize = 2;

/// Makes a copy of PostgreSQL report another version of the C library, by calling a function with a name of equal length.
pub const OTHER_C_LIBRARY: &str =
    "sed -i s/gnu_get_libc_version/gnu_get_libc_release/ lib/postgresql/*/bin/postgres";

/// How a defect is planted.
#[derive(Clone, Copy, Debug)]
pub enum Defect {
    /// `ALTER SYSTEM SET`, and a reload or, if the parameter needs one, a restart.
    AlterSystem(&'static str),
    /// JSON that is merged into the node's file.
    File(&'static str),
    /// A command in `usr` of its own installation of PostgreSQL, before its first start.
    Installation(&'static str),
    /// A command of root in its data directory.
    Shell(&'static str),
    /// A firewall drops what these machines send to this port of that machine.
    Firewall(&'static [usize], u16, usize),
}

use Defect::{AlterSystem, File, Firewall, Installation, Shell};

#[rustfmt::skip]
pub const DEFECTS: &[(&str, Defect)] = &[
    ("archive-discarded", AlterSystem("archive_command = 'true'")),
    ("archive-elsewhere", File(r#"{"postgresql": {"parameters": {"archive_command": "cp %p /mnt/old/%f"}}}"#)),
    ("archive-empty", AlterSystem("archive_command = ''")),
    ("archive-off", AlterSystem("archive_mode = off")),
    ("archive-always", AlterSystem("archive_mode = always")),
    ("read-only", AlterSystem("default_transaction_read_only = on")),
    ("triggers-off", AlterSystem("session_replication_role = replica")),
    ("fsync-off", AlterSystem("fsync = off")),
    ("torn-pages", AlterSystem("full_page_writes = off")),
    ("commits-do-not-wait", AlterSystem("synchronous_commit = local")),
    ("library-not-loaded", AlterSystem("shared_preload_libraries = auto_explain")),
    ("further-library", AlterSystem("shared_preload_libraries = auto_explain, pg_stat_statements")),
    ("only-new-tls", AlterSystem("ssl_min_protocol_version = 'TLSv1.3'")),
    ("more-memory", AlterSystem("work_mem = '64MB'")),
    ("other-time-zone", AlterSystem("timezone = 'Asia/Tokyo'")),
    ("application-not-admitted", File(r#"{"postgresql": {"pg_hba": ["local all all peer", "hostssl all postgres 10.77.0.0/24 scram-sha-256"]}}"#)),
    ("application-rejected", File(r#"{"postgresql": {"pg_hba": ["local all all peer", "host all app all reject", "hostssl all all 10.77.0.0/24 scram-sha-256"]}}"#)),
    ("further-rule", File(r#"{"postgresql": {"pg_hba": ["local all all peer", "hostssl all all 10.9.0.0/24 scram-sha-256", "hostssl all all 10.77.0.0/24 scram-sha-256"]}}"#)),
    ("wrong-address", File(r#"{"postgresql": {"connect_address": "10.77.0.99:5432"}}"#)),
    ("no-watchdog", File(r#"{"watchdog": {"mode": "required", "device": "/dev/no-such-watchdog"}}"#)),
    ("optional-watchdog", File(r#"{"watchdog": {"mode": "automatic", "device": "/dev/no-such-watchdog"}}"#)),
    ("forgotten-tag", File(r#"{"tags": {"nofailover": true}}"#)),
    ("extension-without-library", Installation("rm lib/postgresql/*/lib/citext.so")),
    ("language-without-library", Installation("rm lib/postgresql/*/lib/plpgsql.so")),
    ("unused-library-missing", Installation("rm lib/postgresql/*/lib/hstore.so")),
    ("other-c-library", Installation(OTHER_C_LIBRARY)),
    ("wal-directory-of-root", Shell("chown root pg_wal && chmod 755 pg_wal")),
    ("data-directory-read-only", Shell("chmod 500 .")),
    ("postgres-port-closed", Firewall(&[LEADER, THIRD], PG_PORT, SUCCESSOR)),
    ("postgres-port-closed-to-standby", Firewall(&[THIRD], PG_PORT, SUCCESSOR)),
    ("postgres-port-closed-to-leader", Firewall(&[LEADER], PG_PORT, SUCCESSOR)),
    ("store-port-closed", Firewall(&[THIRD], RAFT_PORT, SUCCESSOR)),
    ("store-port-of-voter-closed", Firewall(&[SUCCESSOR], RAFT_PORT, THIRD)),
    ("api-port-of-voter-closed", Firewall(&[SUCCESSOR], REST_PORT, THIRD)),
];

fn shell(dir: &Path, script: &str) {
    let status = Command::new("sh").args(["-ec", script]).current_dir(dir).status();
    assert!(status.is_ok_and(|it| it.success()), "{script}");
}

/// Gives node `i` a copy of the installation with these programs, and runs a command in its `usr`.
pub fn own_installation(cluster: &Cluster, i: usize, programs: &Path, script: &str) {
    let (from, usr) = (programs.parent().expect("a version"), cluster.nodes[i].dir.join("usr"));
    let own = usr.join("lib/postgresql").join(from.file_name().expect("a version"));
    if !own.exists() {
        std::fs::create_dir_all(&own).expect("a directory");
        let from = from.display();
        shell(
            &own,
            &format!(
                "cp -r {from}/bin .; cp -rs {from}/lib .; ln -s {from}/../../../share ../../.."
            ),
        );
        osuser::give(&usr);
    }
    shell(&usr, script);
    cluster.change_file(i, |file| file["postgresql"]["bin_dir"] = json!(own.join("bin")));
}

impl Defect {
    /// Does what has to be done before the agents start.
    pub(super) fn prepare(self, cluster: &Cluster) {
        if let Installation(script) = self {
            own_installation(cluster, SUCCESSOR, Path::new(&yaml::bin_dir()), script);
        }
    }

    pub(super) async fn plant(self, cluster: &Cluster, network: &Network) {
        let node = &cluster.nodes[SUCCESSOR];
        match self {
            AlterSystem(setting) => {
                sql::query(node.pg(), &format!("ALTER SYSTEM SET {setting}")).await.expect(setting);
                let reload = format!(
                    "SELECT context, pg_reload_conf() FROM pg_settings WHERE lower(name) = split_part($${setting}$$, ' ', 1)"
                );
                if sql::value(node.pg(), &reload).await.expect("a reload") == "postmaster" {
                    let answer = cluster.send(SUCCESSOR, "POST", "/restart", json!({})).await;
                    assert_eq!(answer.expect("an answer").status, 200);
                    cluster.healthy().await;
                }
            }
            File(change) => {
                let change = serde_json::from_str(change).expect(change);
                cluster.change_file(SUCCESSOR, |file| yaml::merge(file, &change));
            }
            Installation(_) => {}
            Shell(script) => shell(&node.data(), script),
            Firewall(sources, port, to) => {
                let cuts =
                    sources.iter().map(|&from| Cut { from, to, what: Traffic::ToPort(port) });
                network.cut(&Vec::from_iter(cuts));
            }
        }
    }
}

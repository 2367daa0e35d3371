//! Executes the tutorial and the how-to pages on clusters from `hathi init`, and compares the output that they show.
//! The faults and corner cases of each feature have tests of their own.

mod as_root;
mod backups;
mod balancer;
mod citus;
mod everyday;
mod generated;
mod machines;
mod set_up;
mod table;
mod waiting_clients;

#[path = "."]
mod long {
    use super::*;

    mod soak;
}

use super::book::{Block, Runbook};
use hathi_test_support::EtcdVersion;
use machines::Machines;

/// The standbys first.
const ALL: [usize; 3] = [2, 3, 1];

/// Returns the blocks of a section whose steps are on different machines.
fn steps<const N: usize>(page: &mut Runbook, heading: &str) -> [Block; N] {
    page.blocks(heading).try_into().unwrap_or_else(|_| panic!("{heading:?} has not {N} blocks"))
}

/// Starts three members of etcd on a fourth machine, and returns their addresses.
async fn start_etcd(machines: &mut Machines) -> String {
    start_etcd_on(machines, 4).await
}

async fn start_etcd_on(machines: &mut Machines, n: usize) -> String {
    machines.boot(n);
    let hosts = ["10.0.0.21", "10.0.0.22", "10.0.0.23"];
    let members = hosts.map(|host| format!("{host}=http://{host}:2380")).join(",");
    for host in hosts {
        let line = format!(
            "ip address add {host}/24 dev eth0; {} --name {host} --data-dir /tmp/{host} --initial-cluster {members} \
             --listen-peer-urls http://{host}:2380 --initial-advertise-peer-urls http://{host}:2380 \
             --listen-client-urls http://{host}:2379 --advertise-client-urls http://{host}:2379 &>>/mnt/db{n}.log &",
            EtcdVersion::V35.binary().display()
        );
        machines.run(n, &line).await;
    }
    for host in hosts {
        machines.shows(n, &format!("curl -sS http://{host}:2379/health"), "\"true\"").await;
    }
    hosts.map(|host| format!("{host}:2379")).join(",")
}

/// The new nodes join a cluster whose passwords no longer follow from its secret.
#[tokio::test(flavor = "multi_thread")]
async fn passwords_and_nodes() {
    let mut machines = Machines::with_cluster("").await;
    let starts = machines.server_starts().await;
    change_passwords(&machines).await;
    assert_eq!(machines.server_starts().await, starts);

    let mut page = Runbook::shared("members.md");
    machines.follow(&mut page, "See the voters", &[1]).await;
    (4..=6).for_each(|n| machines.boot(n));
    let [secret, join, check] = steps(&mut page, "Add a member");
    machines.write(1, "/mnt/secret", &machines.type_block(2, &secret).await).await;
    machines.type_block(4, &join).await;
    machines.has(4, "TABLE orders", "7").await;
    machines.shows(1, "hathi ctl list | grep -c 'Quorum Standby *| streaming'", "3").await;
    machines.type_block(1, &check).await;
    machines.run(1, "grep 'store: refused 10.0.0.4' /mnt/db?.log # exit status 1").await;

    for (n, block) in [1, 4].into_iter().zip(steps::<2>(&mut page, "Remove a member")) {
        machines.type_block(n, &block).await;
    }
    machines.shows(1, "hathi ctl health", "survives 1 failure: db1 leads, 2 standbys").await;
    machines.shows(1, "hathi ctl dcs status", "3 of 3 voters").await;

    machines.destroy(3);
    machines.shows(1, "hathi ctl dcs status # exit status 1", "gone since").await;
    for (n, block) in [1, 6, 1].into_iter().zip(steps::<3>(&mut page, "Replace a member")) {
        machines.type_block(n, &block).await;
    }
    machines.has(6, "TABLE orders", "7").await;

    let [stop, change] = steps(&mut page, "Change the address of a member");
    machines.type_block(2, &stop).await;
    machines.run(2, "ip address flush dev eth0; ip address add 10.0.0.12/24 dev eth0").await;
    machines.type_block(2, &change).await;
    machines.shows(1, "hathi ctl dcs status", "10.0.0.12:2222").await;
    machines.shows(2, "hathi ctl dcs status", "3 of 3 voters").await;
    machines
        .has(
            1,
            "SELECT state FROM pg_stat_replication WHERE client_addr = '10.0.0.12'",
            "streaming",
        )
        .await;

    let [token] = steps(&mut page, "Make a token");
    let token = machines.type_block(1, &token).await;
    machines.write(1, "/mnt/secret", token.lines().last().unwrap()).await;
    machines.follow(&mut page, "Add a witness", &[5]).await;
    machines.shows(1, "hathi ctl dcs status", "4 of 4 voters").await;
    let said = machines.run(1, "hathi ctl dcs token --revoke").await;
    assert!(said.contains("is withdrawn") && said.contains("No token is valid"), "{said}");
    // The witness's file belongs to root, and only that machine's unit can read it.
    machines.run(2, "hathi ctl change-passwords --force").await;
    machines.run(5, "hathi witness --check /etc/hathi/main.yml").await;
}

/// The members know each other by host names.
#[tokio::test(flavor = "multi_thread")]
async fn a_machine_gets_another_address() {
    let mut machines = Machines::new();
    (1..=3).for_each(|n| machines.boot(n));
    let name = async |machines: &Machines, address: &str| {
        let hosts = format!("127.0.0.1 localhost\n10.0.0.1 db1\n{address} db2\n10.0.0.3 db3\n");
        for n in ALL {
            machines.write(n, "/etc/hosts", &hosts).await;
        }
        machines
            .run(2, &format!("ip address flush dev eth0; ip address add {address}/24 dev eth0"))
            .await;
    };
    name(&machines, "10.0.0.2").await;
    for n in ALL {
        let init = "hathi init --yes --nodes db1,db2,db3 --bin-dir /usr/lib/postgresql/15/bin";
        machines.run(n, &format!("{init} --address db{n} --secret-file - <<<{:032}", 7)).await;
        // Without the agent's help, the old connection would keep the slot for ever.
        let keys =
            "{bootstrap: {dcs: {loop_wait: 2, postgresql: {parameters: {wal_sender_timeout: 0}}}}}";
        machines.edit(n, keys).await;
    }
    for n in ALL {
        machines.run(n, "systemctl start hathi@main").await;
    }
    machines.lead(1).await;
    machines.shows(2, "curl -sSk https://db2:8008/metrics", "own_address").await;

    name(&machines, "10.0.0.12").await;
    let problem = "db2 is now 10.0.0.12, and this member still listens on its former address";
    machines.shows(2, "cat /mnt/db2.log", problem).await;
    machines.run(2, "systemctl stop hathi@main; systemctl start hathi@main").await;
    let state = "SELECT state FROM pg_stat_replication WHERE client_addr = '10.0.0.12'";
    machines.has(1, state, "streaming").await;
    machines.shows(2, "cat /mnt/db2.log", "an earlier connection held the slot db2").await;
    machines.is_healthy_under(1).await;
}

async fn change_passwords(machines: &Machines) {
    let mut page = Runbook::part("security.md", "Change the passwords");
    machines.follow(&mut page, "Change all passwords", &[2]).await;
    machines.follow(&mut page, "Replace the secret", &[3]).await;
    machines.edit_and_follow(&mut page, "Change the PostgreSQL passwords", &ALL).await;
    let log_in = "PGPASSWORD=NEW-REWIND-PASSWORD psql -h 10.0.0.1 -U rewind_user postgres -c ''";
    machines.shows(2, log_in, "").await;
    let [check] = steps(&mut page, "Check the PostgreSQL passwords");
    machines.type_block(2, &check.with("psql", "PGPASSWORD=NEW-SUPERUSER-PASSWORD psql")).await;

    machines.edit_and_follow(&mut page, "Change the password of the REST API", &ALL).await;
    for n in ALL {
        let ask = format!("curl -fk -u hathi:NEW-API-PASSWORD https://10.0.0.{n}:8008/settings");
        machines.shows(n, &ask, "").await;
    }
    machines.follow(&mut page, "Check the password of the REST API", &[2]).await;

    let old = machines.configuration(1).await["raft"]["password"].to_string();
    let first = "Round 1: add the new password";
    for n in ALL {
        let keys = page.example(first, "yaml").replace("\"OLD-STORE-PASSWORD\"", &old);
        machines.edit(n, &keys).await;
        machines.follow(&mut page, first, &[n]).await;
    }
    for n in ALL {
        machines.edit(n, "raft: {previous_password: null}").await;
        machines.follow(&mut page, "Round 2: remove the old password", &[n]).await;
    }
    // This client has no certificate.
    machines.write(1, "bare.yml", "scope: main\n").await;
    let list = |password: &str| {
        format!("hathi ctl -c bare.yml -d raft://:{password}@10.0.0.1:2222 list main")
    };
    machines.run(1, &list("NEW-STORE-PASSWORD")).await;
    // The reload only sends a signal.
    machines.shows(1, &format!("! {}", list(old.trim_matches('"'))), "").await;
}

/// None of these pages may restart a server.
#[tokio::test(flavor = "multi_thread")]
async fn tls_failover_and_the_store() {
    let mut machines = Machines::with_cluster("--tls no --fast-failover no").await;
    let starts = machines.server_starts().await;
    turn_tls_on(&machines).await;

    let mut page = Runbook::part("failover.md", "Shorten the lease");
    machines.follow(&mut page, "Shorten the lease", &[1]).await;
    let mut page = Runbook::part("failover.md", "Turn on fast failover");
    machines.follow(&mut page, "Turn on fast failover", &[1]).await;
    let mut page = Runbook::open("versions.md");
    machines.follow(&mut page, "Upgrade hathi", &ALL).await;

    let mut page = Runbook::open("stores.md");
    let [save, restore] = steps(&mut page, "Save and restore");
    machines.type_block(1, &save).await;
    machines.run(1, "hathi ctl edit-config --force -p work_mem=7MB").await;
    machines.has(1, "SHOW work_mem", "7MB").await;
    let said = machines.type_block(1, &restore).await;
    assert!(said.contains("work_mem: 7MB") && said.contains("Restored"), "{said}");
    machines.shows(1, "hathi ctl show-config | (! grep work_mem)", "").await;
    machines.has(1, "SHOW work_mem", "4MB").await;

    start_etcd(&mut machines).await;
    let [begin, replace, check] = steps(&mut page, "Change the store");
    let second_terminal = async {
        machines
            .shows(1, "tr -d ' ' </var/lib/postgresql/hathi-main.move", "\"is_copied\":true")
            .await;
        for n in ALL {
            machines.edit(n, "raft: null").await;
            machines.edit(n, page.example("Change the store", "yaml")).await;
            machines.type_block(n, &replace).await;
        }
    };
    tokio::join!(machines.type_block(1, &begin), second_terminal);
    machines.type_block(2, &check).await;
    assert_eq!(machines.server_starts().await, starts);
}

async fn turn_tls_on(machines: &Machines) {
    let mut page = Runbook::part("security.md", "Turn on TLS");
    for heading in ["1. Create the certificates", "2. Turn on TLS in the servers"] {
        machines.edit_and_follow(&mut page, heading, &ALL).await;
    }
    let [test] = steps(&mut page, "3. Test the servers");
    for n in ALL {
        machines.type_block(1, &test.with("10.0.0.2", &format!("10.0.0.{n}"))).await;
    }
    for heading in [
        "4. Make the agents and the standbys verify certificates",
        "5. Use the certificates in the embedded store",
    ] {
        machines.edit_and_follow(&mut page, heading, &ALL).await;
    }
    machines.follow(&mut page, "6. Refuse unencrypted connections", &[1]).await;
    machines.edit_and_follow(&mut page, "The rules for the members", &ALL).await;
    machines
        .shows(
            2,
            "psql -w 'host=10.0.0.1 user=postgres sslmode=disable' # exit status 2",
            "no encryption",
        )
        .await;
    let plain = "SELECT count(*) FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE NOT ssl AND client_addr IS NOT NULL";
    machines.has(1, plain, "0").await;
    // The standbys have connected again, and their records tell that later.
    machines.shows(1, "hathi ctl health", "survives 1 failure").await;
    machines.follow(&mut page, "Check the result", &[1]).await;
    machines.follow(&mut Runbook::part("security.md", "Certificates"), "Certificates", &[2]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn upgrades_and_sites() {
    let machines = Machines::with_cluster("").await;
    let mut page = Runbook::shared("upgrades.md");
    let starts = machines.server_starts().await;
    machines.follow(&mut page, "Install a minor release", &[1]).await;
    assert!(machines.server_starts().await.iter().zip(&starts).all(|(new, old)| new != old));
    machines
        .run(1, "grep -E ' (INFO|WARNING|ERROR): .*failure' /mnt/db?.log # exit status 1")
        .await;
    machines.lead(1).await;
    machines.follow(&mut page, "Upgrade to a new major version", &[1]).await;
    have_version_17(&machines).await;

    let mut page = Runbook::part("failover.md", "Run in several sites");
    let first = "1. Name the site of each member";
    for (n, site) in (1..).zip(["frankfurt", "dublin", "paris"]) {
        let keys = page.example(first, "yaml").replace("frankfurt", site);
        machines.write(n, "/etc/hathi/main.local.yml", &keys).await;
        machines.follow(&mut page, first, &[n]).await;
    }
    for heading in
        ["2. Keep each commit in two sites", "3. Check the result", "Switch over to another site"]
    {
        machines.follow(&mut page, heading, &[1]).await;
    }
    machines.has(2, "SELECT pg_is_in_recovery()", "f").await;
}

async fn have_version_17(machines: &Machines) {
    for n in ALL {
        machines
            .has(
                n,
                "SELECT current_setting('server_version_num')::int / 10000, n FROM orders",
                "17|7",
            )
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_major_upgrade_by_hand() {
    let machines = Machines::with_cluster("").await;
    upgrade_by_hand(&machines, true).await;
    drop(machines);

    let mut machines = Machines::new();
    let hosts = start_etcd(&mut machines).await;
    machines.make_cluster(&format!("--store etcd3 --store-hosts {hosts}")).await;
    upgrade_by_hand(&machines, false).await;
}

async fn upgrade_by_hand(machines: &Machines, is_embedded: bool) {
    let mut page = Runbook::shared("upgrades.md");
    let [pause, stop, upgrade, embedded, external, start, finish] =
        steps(&mut page, "Upgrade by hand");
    machines.run(1, "hathi ctl edit-config --force -p work_mem=7MB").await;
    machines.has(1, "SHOW work_mem", "7MB").await;
    machines.type_block(1, &pause).await;
    machines.shows(1, "hathi ctl list | (! grep Leader)", "").await;
    for n in ALL {
        machines.type_block(n, &stop).await;
    }
    machines.type_block(1, &upgrade).await;
    if is_embedded {
        for n in ALL {
            machines.type_block(n, &embedded).await;
        }
    } else {
        machines.type_block(1, &external).await;
    }
    // The nodes without data start first, which is the dangerous order.
    for n in ALL {
        machines.edit(n, page.example("Upgrade by hand", "yaml")).await;
        machines.type_block(n, &start).await;
    }
    machines.type_block(1, &finish).await;
    have_version_17(machines).await;
    machines.has(2, "SHOW work_mem", "7MB").await;
}

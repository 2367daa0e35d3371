//! The pages on Citus. The machines have empty directories `/tmp` and `/root`, so its installations must lie elsewhere.

use super::machines::Machines;
use super::{start_etcd_on, steps};
use crate::blackbox::book::Runbook;
use hathi_test_support::citus::{installations, stand_in};
use hathi_test_support::etcd::cache_dir;

/// The machine of the store and of the application.
const CLIENT: usize = 8;
const PROGRAMS: &str = "/usr/lib/postgresql/17/bin";
const STORE: &str = "--store etcd3 --store-hosts 10.0.0.21:2379,10.0.0.22:2379,10.0.0.23:2379";
const SAVE_SECRET: &str = "sed -n 's/^# secret: //p' /etc/hathi/main.yml >/mnt/secret";
const ACCOUNTS: &str = "CREATE ROLE app LOGIN PASSWORD 'change-me'; CREATE TABLE accounts (id bigint PRIMARY KEY, balance bigint); \
     SELECT create_distributed_table('accounts', 'id', shard_count => 4); GRANT ALL ON accounts TO app; \
     INSERT INTO accounts SELECT generate_series(1, 100), 0";
/// A script of pgbench that leaves the sum of the balances at 0.
const TRANSFER: &str = r"\set from random(1, 50)
\set to random(51, 100)
\set amount random(1, 1000000)
BEGIN;
UPDATE accounts SET balance = balance - :amount WHERE id = :from;
UPDATE accounts SET balance = balance + :amount WHERE id = :to;
COMMIT;
";

fn real_programs() -> Vec<String> {
    let all = Vec::from_iter(installations().iter().map(|it| it.display().to_string()));
    assert!(!all.is_empty(), "HATHI_CITUS_BIN names no PostgreSQL with Citus");
    all
}

fn psql(statement: &str) -> String {
    format!("cd /; runuser -u postgres -- psql citus -XAtc \"{statement}\"")
}

impl Machines {
    /// Boots the store, and so many machines.
    async fn for_citus(count: usize) -> Self {
        let mut machines = Self::new();
        machines.boot_for_citus(count).await;
        machines.write(1, "/mnt/secret", "").await;
        machines
    }

    async fn boot_for_citus(&mut self, count: usize) {
        start_etcd_on(self, CLIENT).await;
        (1..=count).for_each(|n| self.boot(n));
    }

    /// That of Debian 12 knows no PostgreSQL after 15.
    async fn use_newest_pgbackrest(&self, count: usize) {
        for n in 1..=count {
            self.run(
                n,
                &format!(
                    "ls {}/pgbackrest/usr/bin/* | xargs ln -st /usr/local/bin",
                    cache_dir().display()
                ),
            )
            .await;
        }
    }

    async fn citus_has(&self, n: usize, query: &str, value: &str) {
        self.shows(n, &format!("echo \"<$({})>\"", psql(query)), &format!("<{value}>")).await;
    }

    async fn knows_servers(&self, count: usize) {
        let query =
            "SELECT count(*) FROM pg_dist_node WHERE metadatasynced OR noderole = 'secondary'";
        self.citus_has(1, query, &count.to_string()).await;
    }

    /// Makes db1 the coordinator, and gives the next machines these groups. The first of each leads.
    async fn make_formation(&self, programs: &str, groups: &[usize], options: &str) {
        let first = format!(
            "hathi init --yes --citus-group 0 --address 10.0.0.1 --clients 10.0.0.0/24 --bin-dir {programs} {STORE}"
        );
        self.run(1, &format!("{first} {options}; {SAVE_SECRET}")).await;
        let quick = "{bootstrap: {dcs: {loop_wait: 2, postgresql: {parameters: {archive_timeout: 5}}}}, backup: {verify_schedule: never}}";
        self.edit(1, quick).await;
        self.run(1, "systemctl start hathi@main").await;
        self.shows(1, "hathi ctl list | grep Leader", "running").await;
        for (n, group) in (2..).zip(groups) {
            self.run(n, &format!("hathi init --yes --start --join 10.0.0.1 --citus-group {group} --address 10.0.0.{n} </mnt/secret")).await;
            self.shows(1, &format!("hathi ctl list --group {group} | grep Leader"), "running")
                .await;
        }
        self.knows_servers(groups.len() + 1).await;
    }

    /// Starts transfers of the role `app` on the primary among each list of hosts. They connect again after an error.
    async fn start_transfers(&self, lists: &[&str], options: &str) {
        self.write(CLIENT, "transfer.sql", TRANSFER).await;
        self.run(CLIENT, "touch running; : >errors").await;
        for hosts in lists {
            let uri = format!(
                "postgresql://app:change-me@{hosts}/citus?target_session_attrs=read-write&connect_timeout=2&tcp_user_timeout=3000&keepalives_idle=1"
            );
            let pgbench = format!("{PROGRAMS}/pgbench -n -T 2 -f transfer.sql {options} '{uri}'");
            self.run(CLIENT, &format!("while [ -e running ]; do flock -s transfer.sql {pgbench} || sleep 1; done >/dev/null 2>>errors &")).await;
        }
    }

    /// Returns the errors that the clients have got.
    async fn stop_transfers(&self) -> String {
        self.run(CLIENT, "rm running").await;
        self.shows(CLIENT, "flock -n transfer.sql cat errors", "").await
    }

    async fn has_whole_transfers(&self, coordinator: usize) {
        let prepared = "SELECT DISTINCT result FROM run_command_on_all_nodes('SELECT count(*) FROM pg_prepared_xacts')";
        self.citus_has(coordinator, prepared, "0").await;
        self.citus_has(
            coordinator,
            "SELECT count(*), sum(balance), max(balance) > 0 FROM accounts",
            "100|0|t",
        )
        .await;
    }

    /// Waits until the repository has a restore point from after this call, and returns its time.
    async fn next_restore_point(&self) -> String {
        let now = self.run(1, "date -u '+%F %T+00' -d '1 second'").await;
        let last = "t=$(hathi ctl backup --list | sed -n 's/^The last restore point.* of \\(.*\\).$/\\1/p')";
        let line =
            format!("{last}; [[ $t > '{}' && $t < $(date -u '+%F %T') ]]; echo \"$t\"", now.trim());
        self.shows(1, &line, "+00").await.trim().replace(' ', "T") + ":00"
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_formation_is_made_and_restored() {
    let machines = Machines::for_citus(3).await;
    let programs = stand_in::install(&machines.dir.path().join("stand-in"));
    let programs =
        format!("/mnt/{}", programs.strip_prefix(machines.dir.path()).unwrap().display());
    machines.make_formation(&programs, &[1], "--backup /var/lib/pgbackrest").await;
    for (options, words) in [
        ("--citus-group 0", "one external store"),
        (&format!("--citus-group 1 {STORE}"), "start group 0 first"),
        (&format!("--citus-group 0 {STORE} --tls no"), "by their certificates"),
        ("--join 10.0.0.1 </mnt/secret", "name the group of this node"),
    ] {
        machines.refuses_init(3, options, words).await;
    }
    let said = machines.run(2, "hathi ctl doctor --all # exit status 0, 1 or 2").await;
    assert!(said.contains("ok: ") && !said.contains("trusts the clients"), "{said}");
    machines.refuses(1, "hathi ctl dcs remove db2 --force", "add --group 1").await;
    machines.run(2, "hathi ctl backup | grep 'last restore point'").await;
    for n in [1, 2] {
        machines.sql(n, "CREATE TABLE kept ()").await;
    }
    let time = machines.next_restore_point().await;
    for n in [1, 2] {
        machines.sql(n, "DROP TABLE kept").await;
    }
    machines.next_restore_point().await;
    // As in a copy of the repository, all files were stored long after they were written.
    machines
        .run(1, "find /var/lib/pgbackrest/archive -type f -exec touch -c -d '2 hours' {} +")
        .await;
    machines.refuses(2, "hathi ctl restore --force --time '1 hour ago'", "no restore point").await;
    machines.run(2, &format!("hathi ctl restore --force --time {time}")).await;
    for n in [1, 2] {
        machines.sql(n, "TABLE kept").await;
    }
}

/// A worker dies in the middle of the rebalance.
#[tokio::test(flavor = "multi_thread")]
async fn a_formation_grows_on_real_citus() {
    for programs in real_programs() {
        let (mut page, machines) = (Runbook::shared("citus.md"), Machines::for_citus(7).await);
        let [init] = steps(&mut page, "1. Create the coordinator");
        let said = machines.type_block(1, &init.with(PROGRAMS, &programs)).await;
        machines
            .run(
                1,
                &format!("{SAVE_SECRET}; cp /etc/hathi/main.ca.crt /etc/hathi/main.node.pem /mnt"),
            )
            .await;
        machines.shows(1, "hathi ctl list | grep Leader", "running").await;
        for (n, line) in (2..).zip(said.lines().filter(|line| line.contains("hathi init --join"))) {
            machines.run(n, &format!("{line} </mnt/secret")).await;
        }
        let [join] = steps(&mut page, "2. Create a worker");
        machines.type_block(4, &join).await;
        machines.type_block(5, &join.with("10.0.0.4", "10.0.0.5")).await;
        machines.follow(&mut page, "3. Check the result", &[1]).await;
        let [role, connect] = steps(&mut page, "4. Connect an application");
        machines.type_block(1, &role).await;
        machines
            .type_block(
                CLIENT,
                &connect.with("main.ca", "/mnt/main.ca").with("'id')", "'id', shard_count => 8)"),
            )
            .await;
        machines.citus_has(1, "SELECT count(*) FROM pg_dist_authinfo", "0").await;
        // Neither the address of a member nor its certificate is enough.
        let login = "psql -w -h 10.0.0.1 -U app citus -c '' # exit status 2";
        machines.shows(4, login, "requires a valid client certificate").await;
        machines
            .shows(
                CLIENT,
                &format!("PGSSLCERT=/mnt/main.node.pem PGSSLKEY=/mnt/main.node.pem {login}"),
                "no password supplied",
            )
            .await;

        machines.sql(2, "ALTER SYSTEM SET citus.node_conninfo = 'sslmode=require'").await;
        machines.sql(2, "SELECT pg_reload_conf()").await;
        machines.shows(1, "hathi ctl health # exit status 1", "citus.node_conninfo").await;
        machines.sql(2, "ALTER SYSTEM RESET citus.node_conninfo").await;
        machines.sql(2, "SELECT pg_reload_conf()").await;

        // Each transfer has a new session, and so needs new logins between the groups.
        machines.start_transfers(&["10.0.0.1"], "--connect --rate 3").await;
        machines.follow(&mut page, "Change the passwords or the secret", &[5]).await;
        machines.run(1, SAVE_SECRET).await;
        machines.follow(&mut page, "Switch a worker over", &[1]).await;
        let [join, rebalance] = steps(&mut page, "Add a worker");
        machines.type_block(6, &join).await;
        machines.shows(1, "hathi ctl list --group 2 | grep Leader", "running").await;
        machines.type_block(7, &join.with("10.0.0.6", "10.0.0.7")).await;
        machines.knows_servers(7).await;
        assert_eq!(machines.stop_transfers().await, "");

        machines.shows(1, "hathi ctl list --group 2", "Fast failover: on, armed").await;
        machines.start_transfers(&["10.0.0.1"], "--rate 20").await;
        let death = async {
            machines.has(6, "SELECT count(*) FROM pg_subscription", "1").await;
            machines.cut_power(6).await;
        };
        tokio::join!(machines.type_block(1, &rebalance), death);
        machines
            .citus_has(1, "SELECT count(*) > 1 FROM citus_shards WHERE nodename = '10.0.0.7'", "t")
            .await;
        machines
            .citus_has(1, "SELECT DISTINCT state FROM pg_dist_background_job", "finished")
            .await;
        machines.stop_transfers().await;
        machines.has_whole_transfers(1).await;
        machines.power_on(6).await;
        machines.shows(1, "hathi ctl health", "healthy").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn transfers_are_restored_whole_on_real_citus() {
    for programs in real_programs() {
        let (mut page, mut machines) = (Runbook::shared("citus.md"), Machines::for_citus(4).await);
        machines.use_newest_pgbackrest(4).await;
        machines.make_formation(&programs, &[1, 2, 2], "").await;
        machines.run(1, &psql(ACCOUNTS)).await;
        let [turn_on, restore_all] = steps(&mut page, "Back up and restore");
        machines.type_block(2, &turn_on).await;
        machines.run(1, "hathi ctl backup --verify --group 0").await;
        machines
            .citus_has(2, "SELECT count(*) FROM pg_extension WHERE extname = 'amcheck'", "0")
            .await;
        machines.start_transfers(&["10.0.0.1", "10.0.0.2"], "--client 3").await;
        let time = machines.next_restore_point().await;
        machines.run(1, &psql("INSERT INTO accounts SELECT generate_series(101, 200), 0")).await;
        // The restored table of nodes then has the address of a standby.
        machines.run(1, "hathi ctl switchover --group 2 --force").await;

        let (backups, restore) = (
            "/var/lib/pgbackrest/backup/main-2/2*",
            format!("hathi ctl restore --force --time {time}"),
        );
        machines
            .refuses(
                1,
                &format!("chmod 0 {backups}/bundle; {restore}"),
                "with its old data: group 2",
            )
            .await;
        machines.citus_has(1, "SELECT count(*) FROM accounts", "200").await;
        machines.run(1, &format!("chmod 750 {backups}/bundle")).await;
        machines.type_block(3, &restore_all.with("2027-01-02T19:05:30+00:00", &time)).await;
        machines.next_restore_point().await;
        machines.stop_transfers().await;
        machines.has_whole_transfers(1).await;

        machines.start_transfers(&["10.0.0.1", "10.0.0.2"], "--client 3").await;
        machines.next_restore_point().await;
        [1, 2, 3, 4, CLIENT].into_iter().for_each(|n| machines.destroy(n));
        machines.boot_for_citus(5).await;
        machines.use_newest_pgbackrest(5).await;
        let [coordinator, worker] = steps(&mut page, "Rebuild a lost formation");
        machines.type_block(1, &coordinator.with(PROGRAMS, &programs)).await;
        machines.run(1, SAVE_SECRET).await;
        machines.shows(1, "hathi ctl list | grep Leader", "running").await;
        // Group 2 gets the former address of group 1.
        machines.type_block(5, &worker.with("10.0.0.4", "10.0.0.5")).await;
        machines
            .type_block(2, &worker.with("group 1 --address 10.0.0.4", "group 2 --address 10.0.0.2"))
            .await;
        machines.has_whole_transfers(1).await;
        machines.next_restore_point().await;
    }
}

/// `HATHI_CITUS_NEXT_BIN` names a later PostgreSQL with the same Citus for each installation. Without it, `pg_upgrade`
/// goes to the same version.
#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_and_a_take_over_on_real_citus() {
    let next = std::env::var("HATHI_CITUS_NEXT_BIN").unwrap_or(real_programs().join(":"));
    for (at, old) in real_programs().iter().enumerate() {
        let mut page = Runbook::shared("citus.md");
        take_over(&mut page, old).await;
        upgrade(&mut page, old, next.split(':').nth(at).unwrap()).await;
    }
}

async fn upgrade(page: &mut Runbook, old: &str, new: &str) {
    let machines = Machines::for_citus(3).await;
    machines.make_formation(old, &[1, 1], "").await;
    machines.run(1, &psql(ACCOUNTS)).await;
    machines.run(1, "hathi ctl edit-config --force --group 1 -p work_mem=7MB").await;
    machines.has(2, "SHOW work_mem", "7MB").await;
    machines.refuses(1, "hathi ctl upgrade --to 19", "docs/citus.md").await;
    let [prepare, stop, data, remove, start] = steps(page, "Upgrade to a major version");
    for (block, nodes, then) in [
        (&prepare, &[1, 2][..], "true"),
        (&stop, &[1, 2, 3], "true"),
        (&data, &[1, 2], "hathi ctl list | (! grep '| db')"),
        (&remove, &[1], "true"),
        (&start, &[1, 2], "[ $(hathi ctl list | grep -c 'Leader *| running') = 2 ]"),
        (&start, &[3], "hathi ctl list | grep streaming"),
    ] {
        for &n in nodes {
            machines
                .type_block(n, &block.with(PROGRAMS, new).with("/usr/lib/postgresql/16/bin", old))
                .await;
        }
        machines.shows(1, then, "").await;
    }
    machines.shows(1, "hathi ctl list", "Quorum Standby").await;
    machines.run(1, "hathi ctl switchover --group 1 --force").await;
    machines
        .has(
            3,
            "SELECT current_setting('work_mem'), setting FROM pg_config WHERE name = 'BINDIR'",
            &format!("7MB|{new}"),
        )
        .await;
    machines
        .shows(
            CLIENT,
            "psql postgresql://app:change-me@10.0.0.1/citus -c 'UPDATE accounts SET balance = 1'",
            "UPDATE 100",
        )
        .await;
}

async fn take_over(page: &mut Runbook, programs: &str) {
    let machines = Machines::for_citus(2).await;
    for n in [1, 2] {
        let settings = format!(
            "shared_preload_libraries=citus listen_addresses=db{n} \"unix_socket_directories=\\047/run/postgresql\\047\""
        );
        let line = format!(
            "su - postgres -c '{programs}/initdb -N data && printf \"%b\\n\" {settings} >>data/postgresql.conf && \
             echo host all,replication all 10.0.0.0/24 trust >>data/pg_hba.conf && {programs}/pg_ctl start -D data -l log && createdb citus'"
        );
        machines.run(n, &line).await;
        machines.sql(n, "CREATE ROLE replicator LOGIN REPLICATION").await;
        machines.run(n, &psql("CREATE EXTENSION citus")).await;
    }
    machines
        .run(
            1,
            &psql(
                "SELECT citus_set_coordinator_host('10.0.0.1'), citus_add_node('10.0.0.2', 5432)",
            ),
        )
        .await;
    machines.run(1, &psql(ACCOUNTS)).await;
    machines.refuses(1, "hathi init --yes --take-over", "docs/citus.md").await;
    let [generate, start] = steps(page, "Take over running servers");
    for n in [2, 1] {
        let postmaster = machines.run(n, "head -1 ~postgres/data/postmaster.pid").await;
        machines.type_block(n, &generate.with("GROUP=0", &format!("GROUP={}", n - 1))).await;
        machines
            .run(n, "sed -i 's/#FIXME/dummy/; /connect_address/s/db/10.0.0./' ~postgres/main.yml")
            .await;
        machines.type_block(n, &start).await;
        machines.shows(n, &format!("hathi ctl list | grep 'db{n}.*Leader'"), "running").await;
        assert_eq!(machines.run(n, "head -1 ~postgres/data/postmaster.pid").await, postmaster);
    }
    machines.run(1, "hathi ctl restart main --force").await;
    machines.knows_servers(2).await;
    machines.citus_has(1, "SELECT count(*) FROM accounts", "100").await;
}

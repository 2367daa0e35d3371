//! The tutorial, and the pages that set up a cluster and its clients.

use super::machines::Machines;
use super::{ALL, Runbook, start_etcd, steps};
use hathi_test_support::cluster::patroni_bin;
use hathi_test_support::etcd::cache_dir;
use serde_json::json;

/// Returns a password from the file of db1.
async fn password(machines: &Machines, pointer: &str) -> String {
    machines.configuration(1).await.pointer(pointer).unwrap().as_str().unwrap().to_owned()
}

const SUPERUSER: &str = "/postgresql/authentication/superuser/password";

#[tokio::test(flavor = "multi_thread")]
async fn the_tutorial() {
    let mut machines = Machines::new();
    let mut page = Runbook::open("get-started.md");
    // tests/scripts/package-smoke installs the package, and demo.rs runs the demo.
    page.blocks("1. Install hathi and PostgreSQL");
    page.blocks("If you have only one machine");
    for n in ALL {
        machines.boot(n);
        machines.run(n, "rm -r /usr/lib/postgresql/17").await;
    }

    // The page shows what a terminal gets.
    let [first, join] = steps(&mut page, "2. Create the cluster");
    let said = machines.type_block(1, &first.in_terminal()).await;
    let secret = said.lines().skip_while(|line| !line.contains("this secret")).nth(1).unwrap();
    machines.write(1, "/mnt/secret", secret.trim()).await;
    machines.type_block(2, &join).await;
    let third = said.lines().rfind(|line| line.contains("hathi init --join")).unwrap();
    machines.run(3, &format!("{} </mnt/secret", third.trim())).await;
    machines.lead(3).await;

    let [migrate] = steps(&mut page, "3. Migrate the application");
    let table =
        r#"sh -c 'psql -w "$DATABASE_URL" -c "CREATE TABLE django_migrations AS SELECT 7"'"#;
    machines.shows(1, "psql -w \"$(cat /etc/hathi/main.shop.url)\" -c ''", "").await;
    machines.type_block(1, &migrate.with("python manage.py migrate", table)).await;
    machines.follow(&mut page, "4. Verify a backup", &[1]).await;

    let [switch, ask] = steps(&mut page, "Try a failure");
    machines.shows(1, "hathi ctl list | grep -c 'Quorum Standby'", "2").await;
    machines.type_block(1, &switch).await;
    machines.is_healthy_under(2).await;
    machines.run(1, "hathi ctl edit-config --force -p work_mem=7MB").await;
    machines.has(2, "SHOW work_mem", "7MB").await;
    machines.run(2, "grep 'contains errors' /mnt/db2.log # exit status 1").await;
    machines.has(2, "SELECT count(*) FROM pg_settings WHERE pending_restart", "0").await;

    machines.shows(1, "hathi ctl list", "Fast failover: on, armed").await;
    machines.cut_power(2).await;
    let write =
        "psql -w \"$(cat /etc/hathi/main.shop.url)\" -c 'INSERT INTO django_migrations VALUES (8)'";
    machines.shows(1, write, "INSERT").await;
    machines.type_block(1, &ask).await;
    machines.power_on(2).await;
    machines
        .shows(2, "hathi ctl psql -m db2 -d shop -c 'TABLE django_migrations' -- -At", "7\n8")
        .await;
}

/// Returns a cluster with HAProxy on db4 and PgBouncer on db5. Clients on both machines have the password.
pub(super) async fn cluster_with_balancers() -> Machines {
    let mut machines = Machines::with_cluster("").await;
    let superuser = password(&machines, SUPERUSER).await;
    let api = password(&machines, "/restapi/authentication/password").await;
    machines.run(1, "cp /etc/hathi/main.ca.crt /mnt/").await;

    let mut page = Runbook::shared("clients.md");
    let file = page.example("Your own balancer", "yaml").replace("PASSWORD", &format!("'{api}'"));
    for (n, balancer) in [(4, "haproxy: {}"), (5, "pgbouncer: {}")] {
        machines.boot(n);
        machines.write(n, "/etc/hathi/route.yml", &file.replace("haproxy: {}", balancer)).await;
        machines.write(n, ".pgpass", &format!("*:*:*:postgres:{superuser}\n")).await;
        machines
            .run(n, "chmod 600 .pgpass; cp /mnt/main.ca.crt .; cp main.ca.crt /etc/hathi/")
            .await;
    }
    machines.run(4, "echo 127.0.0.1 db.example.org >>/etc/hosts").await;
    machines.run(4, "for n in 1 2 3; do echo 10.0.0.$n db$n; done >>/etc/hosts").await;
    machines.follow(&mut page, "Your own balancer", &ALL).await;
    for n in ALL {
        let server = format!("host=db.example.org hostaddr=10.0.0.{n} user=postgres");
        let log_in = format!("psql '{server} sslmode=verify-full sslrootcert=main.ca.crt' -c ''");
        machines.shows(4, &log_in, "").await;
    }
    for block in page.blocks("Set up HAProxy") {
        machines.type_block(4, &block.with("apt install", "hash")).await;
    }
    machines
        .write(5, "/etc/pgbouncer/userlist.txt", &format!("\"postgres\" \"{superuser}\"\n"))
        .await;
    for (n, block) in [5, 1, 5].into_iter().zip(steps::<3>(&mut page, "Set up PgBouncer")) {
        machines.type_block(n, &block.with("apt install", "hash")).await;
    }
    machines
}

/// db4 also has Prometheus.
#[tokio::test(flavor = "multi_thread")]
async fn balancers_clients_and_monitoring() {
    let machines = cluster_with_balancers().await;
    machines.lead(3).await;
    for (n, port) in [(4, 5000), (5, 6432)] {
        let ask = format!("psql -h localhost -p {port} -U postgres -c 'SELECT inet_server_addr()'");
        machines.shows(n, &ask, "10.0.0.3").await;
    }

    machines.follow(&mut Runbook::shared("clients.md"), "Write the connection string", &[4]).await;

    let mut page = Runbook::open("monitoring.md");
    machines.follow(&mut page, "Check the cluster from a script", &[1]).await;
    machines.follow(&mut page, "Set up Prometheus", &[4]).await;
    machines.write(4, "alerts.yml", include_str!("../../../../docs/monitoring/alerts.yml")).await;
    machines.write(4, "prometheus.yml", page.example("Set up Prometheus", "yaml")).await;
    let promtool = cache_dir().join("clients/usr/bin/promtool");
    machines.run(4, &format!("{} check config prometheus.yml", promtool.display())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_floating_address() {
    let mut page = Runbook::shared("clients.md");
    let [init, list] = steps(&mut page, "A floating address");
    let options = init.commands[0].strip_prefix("hathi init ").unwrap();
    let machines = Machines::with_cluster(options).await;
    machines.type_block(2, &list).await;
    // The printed command verifies the certificate.
    let said = machines.run(1, "cat /mnt/init.txt").await;
    let psql = said.lines().find(|line| line.starts_with("  psql ")).unwrap();
    let superuser = password(&machines, SUPERUSER).await;
    let ask = format!("PGPASSWORD={superuser} {psql} -XAtc 'SELECT inet_server_addr()'");
    machines.shows(2, &ask, "10.0.0.9").await;

    let [set, remove] = steps(&mut page, "Add or remove the address");
    for n in ALL {
        machines.type_block(n, &remove).await;
    }
    machines.run(1, "test ! -e /etc/hathi/main.route.yml").await;
    machines.shows(1, "hathi ctl list | (! grep Floating)", "").await;

    // db1 has the first address until its lifetime ends, and would answer the probe.
    for n in ALL {
        let said = machines.type_block(n, &set.with("10.0.0.9", "10.0.0.8")).await;
        assert!(!said.contains("10.0.0.9"), "the certificate keeps the former address: {said}");
    }
    machines.shows(2, "hathi ctl list", "Floating address 10.0.0.8: held by db1").await;
    machines.shows(2, &ask.replace("10.0.0.9", "10.0.0.8"), "10.0.0.8").await;
}

/// Boots three machines on which Patroni runs with the store that `store` returns for each. db1 leads.
async fn start_patroni(machines: &mut Machines, store: impl Fn(usize) -> serde_json::Value) {
    for n in 1..=3 {
        machines.boot(n);
        let mut file = json!({
            "scope": "main",
            "name": format!("db{n}"),
            "restapi": {"listen": "0.0.0.0:8008", "connect_address": format!("10.0.0.{n}:8008")},
            "bootstrap": {"dcs": {"loop_wait": 2}},
            "postgresql": {
                "listen": "0.0.0.0:5432",
                "connect_address": format!("10.0.0.{n}:5432"),
                "data_dir": "/var/lib/postgresql/15/main",
                "bin_dir": "/usr/lib/postgresql/15/bin",
                "pg_hba": ["local all all peer", "host all,replication all all md5"],
                "authentication": {
                    "superuser": {"username": "postgres", "password": "one"},
                    "replication": {"username": "replicator", "password": "two"},
                },
            },
        });
        hathi_test_support::yaml::merge(&mut file, &store(n));
        let programs =
            ["patroni", "patronictl"].map(|name| patroni_bin(name).display().to_string());
        machines
            .run(n, &format!("mkdir -p /etc/patroni; ln -s {} /usr/local/bin/", programs.join(" ")))
            .await;
        machines.write(n, "/etc/patroni/config.yml", &format!("{file:#}\n")).await;
        machines.run(n, "systemctl start patroni").await;
    }
    let patronictl = "patronictl -c /etc/patroni/config.yml";
    machines.shows(1, &format!("{patronictl} list | grep -c streaming"), "2").await;
    if machines.attempt(1, "curl -fsS http://10.0.0.1:8008/primary").await.is_err() {
        machines.run(1, &format!("{patronictl} switchover --candidate db1 --force")).await;
        machines
            .shows(1, &format!("{patronictl} list | grep -v db1 | grep -c streaming"), "2")
            .await;
    }
    machines.sql(1, "CREATE TABLE orders AS SELECT 7 AS n").await;
}

/// The move to the service `hathi@main`, which release 0.2 describes.
#[tokio::test(flavor = "multi_thread")]
async fn from_patroni() {
    let replace = "systemctl disable --now patroni && ln -s /etc/patroni/config.yml /etc/hathi/main.yml && \
                   systemctl enable --now";
    let mut page = Runbook::open("patroni.md");
    // tests/scripts/patroni-smoke runs these with a real systemd.
    page.blocks("Try hathi on one standby");
    page.blocks("Move one member at a time");
    page.blocks("Go back to Patroni");
    let mut machines = Machines::new();
    let hosts = start_etcd(&mut machines).await;
    start_patroni(&mut machines, |_| json!({"etcd3": {"hosts": hosts}})).await;
    let validate = "cd /; runuser -u postgres -- hathi validate-config -i /etc/patroni/config.yml";
    machines.run(1, validate).await;
    for n in ALL {
        if n == 1 {
            machines.run(2, r"printf '\ndb2\n\ny\n' | hathi ctl switchover").await;
        }
        machines.run(n, &format!("{replace} hathi@main && hathi ctl wait all-streaming")).await;
    }
    machines.is_healthy_under(2).await;
    machines.has(1, "TABLE orders", "7").await;
    drop(machines);

    let mut machines = Machines::new();
    let raft = |n| {
        let address = |n| format!("10.0.0.{n}:2222");
        let partners = Vec::from_iter(ALL.into_iter().filter(|other| *other != n).map(address));
        let data_dir = "/var/lib/postgresql/raft";
        json!({"raft": {"self_addr": address(n), "partner_addrs": partners, "data_dir": data_dir, "password": "three"}})
    };
    start_patroni(&mut machines, raft).await;
    let [pause, resume] = steps(&mut page, "Move from Patroni's Raft");
    machines.type_block(1, &pause).await;
    for n in ALL {
        machines.run(n, &format!("{replace} --no-block hathi@main")).await;
    }
    for words in ["Leader", "db2", "db3", "Maintenance mode: on"] {
        machines.shows(1, "hathi ctl list", words).await;
    }
    machines.type_block(1, &resume).await;
    machines.is_healthy_under(1).await;
}

/// Starts Debian's server 15/main, after `fill` has run on its stopped cluster. The machine has no real systemd, so
/// Debian's tools must not look for one.
async fn start_debians_server(machines: &Machines, n: usize, fill: &str) {
    let line = format!(
        "cd /; mv /run/systemd /run/away; rm -rf /etc/postgresql/*; install -d -o postgres /var/log/postgresql; \
         pg_createcluster 15 main -p 5432 --locale C.UTF-8 -- -N; {fill}; pg_ctlcluster 15 main start; mv /run/away /run/systemd"
    );
    machines.run(n, &line).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_server_and_its_standby() {
    let mut machines = Machines::new();
    let mut page = Runbook::open("take-over.md");
    ALL.into_iter().for_each(|n| machines.boot(n));
    let open = "pg_conftool 15 main set listen_addresses '*'; \
                echo 'host replication copier 10.0.0.0/24 md5' >>/etc/postgresql/15/main/pg_hba.conf";
    start_debians_server(&machines, 1, open).await;
    machines.sql(1, "CREATE ROLE copier LOGIN REPLICATION PASSWORD 'dummy'; CREATE TABLE orders AS SELECT 7 AS n").await;
    let data = "/var/lib/postgresql/15/main";
    let copy = format!(
        "rm -r {data}; runuser -u postgres -- pg_basebackup -D {data} -R -c fast -d 'host=10.0.0.1 user=copier password=dummy'; \
         touch {data}/not-copied-again; chown postgres {data}/not-copied-again"
    );
    start_debians_server(&machines, 2, &copy).await;
    let said = machines.run(2, "hathi init --yes --take-over # exit status 1").await;
    assert!(said.contains("is a standby"), "{said}");

    machines.write(1, "/mnt/secret", "").await;
    machines.follow(&mut page, "1. Take over the primary", &[1]).await;
    machines.run(1, "sed -n 's/^# secret: //p' /etc/hathi/main.yml >/mnt/secret").await;
    machines.has(2, "SELECT count(*) FROM pg_roles WHERE rolname ~ '^hathi_'", "3").await;
    let [join] = steps(&mut page, "2. Add the standbys");
    machines.type_block(2, &join).await;
    machines.shows(1, "hathi ctl list", "Quorum Standby").await;
    machines.type_block(3, &join.with("10.0.0.2", "10.0.0.3")).await;
    machines.follow(&mut page, "3. Check the cluster", &[1]).await;
    machines.run(2, &format!("test -e {data}/not-copied-again")).await;

    // The servers keep their sizes, and so does the one that has joined.
    for n in ALL {
        assert!(machines.configuration(n).await["postgresql"]["default_parameters"].is_null());
    }
    machines.run(3, "hathi init --yes --database shop; hathi ctl psql -d shop -c ''").await;

    // A purge of the package runs this.
    for n in [1, 2] {
        assert_eq!(machines.run(n, "pg_lsclusters --no-header").await.trim(), "");
        machines.run(n, "pg_dropcluster --stop-server 15 main || true").await;
        machines.has(n, "TABLE orders", "7").await;
    }
    machines.lead(3).await;
    machines.sql(3, "UPDATE orders SET n = 8").await;
    machines.has(1, "TABLE orders", "8").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn enter_at_each_question() {
    let mut machines = Machines::new();
    machines.boot(1);
    let said = machines.run(1, "printf '\\n%.0s' {1..20} | hathi init").await;
    let join = said.lines().find(|line| line.contains("hathi init --join"));
    assert!(join.is_some_and(|line| line.contains("--start")), "{said}");
    machines.shows(1, "hathi ctl list", "Leader").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_clusters_on_three_machines() {
    let mut machines = Machines::new();
    let mut page = Runbook::shared("install.md");
    for n in ALL {
        machines.boot(n);
        machines.run(n, "touch /mnt/secret; printf 'dummy%.0s' {1..7} >/run/hathi-secret").await;
    }
    let [shop] = steps(&mut page, "Set up machines from a script");
    let [billing] = steps(&mut page, "Several clusters on one machine");
    let unnamed = shop.commands[0].replace("--cluster shop", "");
    for (name, block) in [("shop", shop), ("billing", billing.with("hathi init", &unnamed))] {
        let blocks =
            ALL.map(|n| (n, block.with("address 10.0.0.1", &format!("address 10.0.0.{n}"))));
        hathi_tasks::join_all(blocks.iter().map(|(n, it)| machines.type_block(*n, it))).await;
        machines.shows(1, &format!("hathi ctl health {name}"), "2 standbys stream").await;
        assert_eq!(
            machines.type_block(1, &block).await,
            format!("/etc/hathi/{name}.yml: unchanged\n")
        );
    }
    let said = machines.run(1, &format!("{unnamed} --cluster third # exit status 1")).await;
    assert!(said.contains("--postgres-port 5434"), "{said}");
    let said = machines.run(1, "! hathi ctl pause").await;
    assert!(said.contains("has the clusters billing, shop"), "{said}");

    machines.run(1, "hathi ctl pause shop --wait").await;
    // removal.rs runs the form with a store's URL, on each store.
    let [of_machine] = steps(&mut page, "See all clusters");
    machines.type_block(2, &of_machine.with("clusters", "clusters # exit status 1")).await;
}

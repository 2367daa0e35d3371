//! SIGHUP applies a changed file as a whole, or nothing of it.

use super::configuration::refusal;
use super::options;
use super::problems::{reload, shows};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::process::Process;
use hathi_test_support::rest::Api;
use hathi_test_support::{Cluster, Store, osuser, ports, program, rest, sql, wait};
use rustix::process::Signal;
use serde_json::json;

/// The REST API moves to a new address without a restart. If that address is not available, the old listener
/// continues to serve, and the log says so.
async fn the_rest_api_moves_or_stays(test: &mut NetworkTest) -> Expected {
    let (cluster, i) = (&test.cluster, test.primary);
    let node = &cluster.nodes[i];
    let (old, taken) = (node.api(), node.pg().to_string());
    cluster.change_file(i, |file| file["restapi"]["listen"] = json!(taken));
    let line = cluster.logged(i, "configuration not reloaded").await;
    assert!(line.contains(&taken), "{line}");
    assert_eq!(rest::get(old, "/primary").await.expect("the old listener").status, 200);

    let new = Api { address: (node.host, node.rest_port + 100).into(), ..old };
    for (from, to) in [(old, new), (new, old)] {
        let address = to.address.to_string();
        cluster.change_file(i, |file| {
            for key in ["listen", "connect_address"] {
                file["restapi"][key] = json!(address);
            }
        });
        let is_published = || async {
            let shown = rest::get(to, "/cluster").await?.json();
            let url = shown["members"][i]["api_url"].to_string();
            if url.contains(&address) { Ok(()) } else { Err(url) }
        };
        cluster.wait("the new address", is_published).await;
        assert_eq!(rest::get(to, "/primary").await.expect("the new listener").status, 200);
        assert!(rest::get(from, "/primary").await.is_err(), "the old address is given up");
    }
    assert!(test.cluster.agent_running(i), "the same process");
    Expected::CALM
}

/// A half-written password is noticed without a reload, and is a problem. With the whole one the agent outlasts the
/// change of the password in etcd.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_password_of_the_store_changes_under_the_primary() {
    let mut one_node = options(Store::Etcd { members: 1 });
    one_node.nodes = 1;
    let mut cluster = Cluster::prepare(one_node).await;
    let urls = cluster.etcd.as_ref().expect("the store").urls();
    let mut admin = etcd_client::Client::connect(&urls, None).await.expect("etcd");
    for user in ["root", "hathi"] {
        admin.user_add(user, "dummy-old", None).await.expect("a user");
        admin.user_grant_role(user, "root").await.expect("a role");
    }
    admin.auth_enable().await.expect("authentication");
    let secret = cluster.nodes[0].dir.join("etcd-password");
    std::fs::write(&secret, "dummy-old\n").expect("a file");
    hathi_test_support::osuser::give(&secret);
    cluster.change_file(0, |file| {
        file["etcd3"]["username"] = json!("hathi");
        file["etcd3"]["password_file"] = json!(secret);
    });
    cluster.start_agent(0);
    cluster.healthy().await;
    let postmaster = cluster.nodes[0].postmaster();

    std::fs::write(&secret, "").expect("a file");
    let problem = cluster.logged(0, "problem (dcs_credentials): ").await;
    assert!(problem.contains("etcd-password: the first line is empty"), "{problem}");
    cluster.signal_agent(0, Signal::HUP);
    cluster.logged(0, "configuration not reloaded").await;
    std::fs::write(&secret, "dummy-new\n").expect("a file");
    cluster.signal_agent(0, Signal::HUP);
    cluster.logged(0, "configuration reloaded").await;
    cluster.logged(0, "problem (dcs_credentials) has ended").await;

    let login = etcd_client::ConnectOptions::new().with_user("root", "dummy-old");
    let mut root = etcd_client::Client::connect(&urls, Some(login)).await.expect("the root user");
    root.user_change_password("hathi", "dummy-new").await.expect("a new password");
    cluster
        .wait("a write to the store", || async {
            let answer = cluster.send(0, "PATCH", "/config", json!({"round": 1})).await?;
            if answer.status == 200 { Ok(()) } else { Err(answer.body) }
        })
        .await;
    assert_eq!((cluster.healthy().await, cluster.nodes[0].postmaster()), (0, postmaster));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_witness_takes_a_new_password_at_sighup() {
    let dir = osuser::server_dir("hathi-witness-");
    let hathi = program::executable_by_servers(crate::hathi().as_ref(), dir.path());
    let (file, log) = (dir.path().join("witness.yml"), dir.path().join("witness.log"));
    let (address, data) = (format!("127.0.0.1:{}", ports::free_port()), dir.path().join("raft"));
    let write = |password: &str| {
        let raft = json!({"self_addr": address, "data_dir": data, "password": password});
        std::fs::write(&file, json!({"scope": "demo", "raft": raft}).to_string()).expect("a file");
    };
    let command = || {
        let mut command = std::process::Command::new(&hathi);
        command.arg("witness").arg(&file);
        command
    };
    let is_reached = || async {
        let output = command().arg("--check").output().map_err(|why| why.to_string())?;
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        if output.status.success() { Ok(()) } else { Err(said) }
    };
    write("dummy-old");
    let witness = Process::start(command(), &log);
    wait::until("the witness answers", is_reached).await.expect("the old password");
    write("dummy-new");
    is_reached().await.expect_err("the witness has the old password");
    witness.signal(Signal::HUP);
    wait::until("the witness answers", is_reached).await.expect("the new password");
}

/// A value of `/config` that only a start refuses is named with PostgreSQL's own words, the primary is back after the
/// restart, and a wrong line of pg_hba is reported once.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_restart_survives_what_postgresql_refuses() {
    // TLS is turned on here, so the server begins without it.
    let mut one_node = options(Store::Raft).with_patronis_defaults();
    one_node.nodes = 1;
    let mut cluster = Cluster::start(one_node).await;
    let text = refusal(&cluster, 0, &json!({"postgresql": {"parameters": {"ssl": "on"}}})).await;
    assert!(text.contains("server.crt does not exist"), "{text}");
    let parameters = json!({"ssl": "on", "ssl_cert_file": "nowhere.crt", "work_mem": "9MB"});
    let patch = json!({"postgresql": {"parameters": parameters}});
    assert_eq!(cluster.send(0, "PATCH", "/config", patch).await.expect("an answer").status, 200);
    cluster
        .wait("the reload", || async {
            let value = sql::value(cluster.nodes[0].pg(), "SHOW work_mem").await?;
            if value == "9MB" { Ok(()) } else { Err(value) }
        })
        .await;
    let log = |cluster: &Cluster| std::fs::read_to_string(cluster.nodes[0].log()).expect("the log");
    for _ in 0..2 {
        let answer = cluster.send(0, "POST", "/restart", json!({})).await.expect("an answer");
        let said = (answer.status, answer.body.as_str());
        assert_eq!(said, (503, "restart failed"), "{}", cluster.report());
        cluster.healthy().await;
    }
    cluster
        .wait("the pending restart", || async {
            let shown = cluster.get(0, "/patroni").await?.json();
            let is_shown = shown["pending_restart_reason"]["ssl"]["new_value"] == "on";
            if is_shown { Ok(()) } else { Err(shown.to_string()) }
        })
        .await;
    // The log of an agent that has ended is complete.
    let _ = cluster.stop_agent(0).await;
    let text = log(&cluster);
    let told =
        text.lines().find(|line| line.contains("Not in force")).expect("a line that says so");
    for word in ["ssl: \"on\"", "could not load server certificate file \"nowhere.crt\""] {
        assert!(told.contains(word), "{word} is missing: {told}");
    }
    // The next agent starts it without trying that again.
    cluster.start_agent(0);
    cluster.healthy().await;
    let _ = cluster.stop_agent(0).await;
    let last = log(&cluster);
    assert_eq!(
        last.matches("Not in force").count(),
        text.matches("Not in force").count(),
        "{}",
        cluster.report()
    );
}

/// The value in force stays.
async fn an_unreadable_value_is_not_reloaded(test: &mut NetworkTest) -> Expected {
    let (cluster, i) = (&test.cluster, test.replica());
    reload(cluster, i, |file| file["postgresql"]["script_timeout"] = json!("2min")).await;
    cluster.change_file(i, |file| file["postgresql"]["script_timeout"] = json!("long"));
    let line = cluster.logged(i, "not reloaded").await;
    assert!(line.contains("script_timeout"), "{line}");
    let shown = cluster.get(i, "/settings").await.expect("an answer").json();
    assert_eq!(shown["values"]["postgresql.script_timeout"]["value"], 120, "{shown}");
    Expected::CALM
}

/// A line that the operator adds to a file of PostgreSQL takes effect by either kind of reload, although no value of
/// the agent has changed, and also if the agent's own file is refused.
async fn a_reload_always_reaches_postgresql(test: &mut NetworkTest) -> Expected {
    let (cluster, i) = (&test.cluster, test.replica());
    let node = &cluster.nodes[i];
    let file = node.data().join("postgresql.base.conf");
    let [text, own] = [&file, &node.yaml()].map(|it| std::fs::read_to_string(it).expect("a file"));
    for (how, size) in [("POST", "5MB"), ("SIGHUP", "6MB"), ("refused", "7MB")] {
        std::fs::write(&file, format!("{text}work_mem = '{size}'\n")).expect("the operator's file");
        if how == "refused" {
            std::fs::write(node.yaml(), "scope: [\n").expect("the node's file");
        }
        if how == "POST" {
            cluster.send(i, "POST", "/reload", json!({})).await.expect("an answer");
        } else {
            cluster.signal_agent(i, Signal::HUP);
        }
        cluster
            .wait(how, || async {
                let value = sql::value(node.pg(), "SHOW work_mem").await?;
                if value == size { Ok(()) } else { Err(value) }
            })
            .await;
    }
    std::fs::write(file, text).expect("the operator's file");
    std::fs::write(node.yaml(), own).expect("the node's file");
    cluster.signal_agent(i, Signal::HUP);
    shows(cluster, i, "SHOW work_mem", "4MB").await;
    Expected::CALM
}

/// The time is measured by the server's own clock, so that a slow client changes nothing.
async fn a_client_has_a_moment_before_the_reload(test: &mut NetworkTest) -> Expected {
    let (cluster, i) = (&test.cluster, test.primary);
    let server = cluster.nodes[i].pg();
    let before = sql::value(server, "SELECT now()").await.expect("the time");
    let answer = cluster.send(i, "POST", "/reload", json!({})).await.expect("an answer");
    assert_eq!(answer.status, 202, "{}", answer.body);
    let is_late = format!("SELECT pg_conf_load_time() >= '{before}'::timestamptz + '0.5 s'");
    cluster
        .wait("a reload half a second later at the earliest", || async {
            let value = sql::value(server, &is_late).await?;
            if value == "t" { Ok(()) } else { Err(value) }
        })
        .await;
    Expected::CALM
}

/// The server has no other certificates than those of `pg_hosts`, and its files are outside of the data directory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pg_hosts_gives_the_certificate_on_19() {
    let mut one_node = options(Store::Raft).postgresql(19);
    one_node.nodes = 1;
    let mut cluster = Cluster::prepare(one_node).await;
    let dir = cluster.nodes[0].dir.clone();
    let named = hathi_test_support::certs::Certs::make(cluster.dir());
    // The agent verifies the certificate that it gets.
    let own = cluster.nodes[0].file()["restapi"]["certfile"].as_str().expect("a path").to_owned();
    let lines = |host: &str| {
        [
            format!("{host} {} {}", named.cert.display(), named.key.display()),
            format!("* {own} {own}"),
        ]
    };
    let parameters = json!({"ssl_sni": "on", "ssl_cert_file": null, "ssl_key_file": null});
    let section = json!({"config_dir": dir.join("etc"), "parameters": parameters});
    cluster.change_file(0, |file| {
        hathi_test_support::yaml::merge(&mut file["postgresql"], &section);
        file["bootstrap"]["dcs"]["postgresql"]["pg_hosts"] = json!(lines("one.example"));
    });
    cluster.start_agent(0);
    cluster.healthy().await;
    let connects = async |host: &str| {
        let mut psql = cluster.nodes[0].client("psql");
        psql.env("PGHOSTADDR", cluster.nodes[0].host.to_string()).env("PGHOST", host);
        let ended = psql
            .env("PGSSLMODE", "verify-ca")
            .env("PGSSLROOTCERT", &named.ca)
            .args(["-c", "SELECT"])
            .output()
            .await;
        let ended = ended.expect("psql runs");
        if ended.status.success() { Ok(()) } else { Err(format!("{ended:?}")) }
    };
    assert_eq!(connects("one.example").await, Ok(()), "{}", cluster.report());
    assert!(connects("two.example").await.is_err());
    let patch = json!({"postgresql": {"pg_hosts": lines("two.example")}});
    assert_eq!(cluster.send(0, "PATCH", "/config", patch).await.expect("an answer").status, 200);
    cluster.wait("the other name", || connects("two.example")).await;
}

steps! {
    quick: the_rest_api_moves_or_stays;
    full: a_reload_always_reaches_postgresql,
        an_unreadable_value_is_not_reloaded, a_client_has_a_moment_before_the_reload;
}

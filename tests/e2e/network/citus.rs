//! Formations of Citus whose nodes have machines of their own, and the files of `hathi init`.
//!
//! The tests with `real_citus` in their name run once for each directory of `HATHI_CITUS_BIN`.

use super::network_test::options;
use super::on_machines;
use hathi_test_support::{Agent, ClusterOptions, Store, sql, wait};

use hathi_test_support::citus::{Extension, Formation, installations};
use hathi_test_support::network::Traffic;
use hathi_test_support::writers::Pace;
use serde_json::json;

/// Its one member is on the machine of the first node, which no test kills.
const ETCD: Store = Store::Etcd { members: 1 };

/// A refused announcement would cost the writer errors.
#[test]
fn a_worker_passes_the_access_checks_of_the_coordinator() {
    on_machines(3, |network| async move {
        let options = options(&network, ETCD);
        let mut formation = Formation::prepare(options, Extension::StandIn, &[1, 2]).await;
        let members_only = |file: &mut serde_json::Value| {
            file["restapi"]["allowlist_include_members"] = json!(true);
        };
        formation.cluster.change_file(0, members_only);
        formation.start_agents().await;
        formation.switch_over_unnoticed(1).await;

        // This test has the login, but not the address of a member.
        let event = json!({"type": "before_demote", "group": 1, "leader": "node3", "timeout": 30, "cooldown": 10});
        let answer = formation.cluster.send(0, "POST", "/citus", event).await.expect("an answer");
        assert_eq!(answer.status, 403, "{}", answer.body);
    });
}

#[test]
fn a_primary_that_is_cut_off_stops_before_its_successor_serves() {
    on_machines(3, |network| async move {
        let formation =
            Formation::start(options(&network, ETCD), Extension::StandIn, &[1, 2]).await;
        let (cluster, old, new) = (&formation.cluster, 1, 2);
        network.cut(&network.isolation(old, Traffic::All));
        let is_promoted = || async {
            let answer = formation.query(new, "SELECT pg_is_in_recovery()").await?;
            if answer == ["f"] { Ok(()) } else { Err("in recovery".to_owned()) }
        };
        cluster.wait("the successor", is_promoted).await;
        let answer = formation.query(old, "SELECT pg_is_in_recovery()").await;
        assert_ne!(answer, Ok(vec!["f".to_owned()]), "{}", cluster.report());
        cluster.logged(new, "until the former primary has stopped").await;
        network.heal_all();
        formation.ready().await;
    });
}

/// Runs a scenario on groups of these sizes, with each installation of Citus.
fn on_real_citus(sizes: &[usize], scenario: impl AsyncFn(Formation)) {
    with_agent(Agent::Hathi, sizes, scenario);
}

fn with_agent(agent: Agent, sizes: &[usize], scenario: impl AsyncFn(Formation)) {
    let installations = installations();
    assert!(!installations.is_empty(), "HATHI_CITUS_BIN names no PostgreSQL with Citus");
    let scenario = &scenario;
    for programs in installations {
        on_machines(sizes.iter().sum(), |network| async move {
            let options = ClusterOptions { agent, ..options(&network, ETCD) };
            let formation = Formation::start(options, Extension::Real(programs), sizes).await;
            let versions = formation.execute(0, "SELECT citus_version(), version()").await;
            println!("{versions:?}");
            scenario(formation).await;
        });
    }
}

/// Kills the machine of a group's primary under writers, and brings it back when the others use its successor.
async fn survives_a_death(formation: &mut Formation, group: usize) {
    let writers = formation.start_writers(formation.groups[0].clone(), Pace::Adaptive).await;
    let old = formation.leader(group).await;
    formation.cluster.power_off(old);
    // The other workers need the new address too, while the old one is still silent.
    let new = formation.leader(group).await;
    let ask = format!(
        "SELECT 1 FROM pg_dist_node WHERE groupid = {group} AND noderole = 'primary' AND nodename = '{}'",
        formation.cluster.nodes[new].host
    );
    let worker = formation.leader(formation.groups.len() - 1).await;
    let has_the_address = || async {
        formation.query(worker, &ask).await?.pop().ok_or_else(|| "another address".to_owned())
    };
    formation.cluster.wait("the new primary in the copy of a worker", has_the_address).await;
    // With libpq 17, a writer whose session was ended too early would wait until the machine is back.
    formation.writes(&writers).await;
    formation.cluster.power_on(old);
    formation.ready().await;
    formation.verify(writers).await;
}

#[test]
fn real_citus_hides_a_switchover_and_a_restart_of_a_worker() {
    on_real_citus(&[1, 2, 1], async |formation| {
        for _ in 0..2 {
            formation.switch_over_unnoticed(1).await;
        }
        formation.restart_unnoticed(1).await;
    });
}

#[test]
fn real_citus_outlives_the_machine_of_a_worker() {
    on_real_citus(&[1, 3, 1], async |mut formation| survives_a_death(&mut formation, 1).await);
}

#[test]
fn real_citus_outlives_the_machine_of_the_coordinator() {
    on_real_citus(&[3, 1, 1], async |mut formation| {
        // Away from the machine of etcd.
        formation.switch_over(0).await;
        formation.ready().await;
        survives_a_death(&mut formation, 0).await;
    });
}

/// Each kind of coordinator hides the switchover of each kind of worker.
#[test]
fn real_citus_is_mixed_with_patroni() {
    with_agent(Agent::Patroni, &[2, 2, 2], async |mut formation| {
        formation.move_from_patroni(1).await;
        formation.move_from_patroni(0).await;
        formation.switch_over_unnoticed(2).await;
        formation.switch_over_unnoticed(1).await;
    });
}

/// The port is open and the agents' own logins work, but no distributed query does.
#[test]
fn real_citus_reports_a_login_that_fails() {
    on_real_citus(&[1, 1], async |formation| {
        let spoil = "UPDATE pg_dist_authinfo SET authinfo = 'password=wrong'";
        formation.execute(0, spoil).await;
        formation.cluster.logged(0, "problem (citus_nodes): Citus cannot log in to group 1").await;
    });
}

/// Leaves a transaction prepared in the group `holder`, as if the group `origin` had committed it and lost the connection.
async fn leave_transaction(formation: &Formation, origin: usize, holder: usize, number: usize) {
    let name = format!("citus_{origin}_1_{}_0", 1_000_000 + number);
    let place = formation.cluster.nodes[formation.leader(origin).await].pg();
    let session = sql::connect(place, wait::PATIENCE).await.unwrap();
    let record = format!(
        "BEGIN; LOCK pg_dist_transaction; INSERT INTO pg_dist_transaction VALUES ({holder}, '{name}')"
    );
    session.client.batch_execute(&record).await.unwrap();
    let prepare = format!("BEGIN; CREATE TABLE left_{number} (); PREPARE TRANSACTION '{name}'");
    formation.execute(formation.leader(holder).await, &prepare).await;
    session.client.batch_execute("COMMIT").await.unwrap();
}

async fn is_committed(formation: &Formation, holder: usize, number: usize) {
    let (leader, query) = (formation.leader(holder).await, format!("TABLE left_{number}"));
    formation.cluster.wait("the commit", || formation.query(leader, &query)).await;
}

#[test]
fn real_citus_finishes_what_is_left_and_forgets_no_commit() {
    on_real_citus(&[1, 2, 1], async |formation| {
        // Recoveries by the timer alone would need four minutes.
        let rounds = async {
            for (number, origin) in [0, 2].repeat(5).into_iter().enumerate() {
                leave_transaction(&formation, origin, 1, number).await;
                is_committed(&formation, 1, number).await;
            }
        };
        tokio::time::timeout(wait::PATIENCE, rounds).await.expect("recoveries on request");

        // The copy of a worker is as it would be if it had missed a switchover.
        let exchange = "SET LOCAL session_replication_role = replica; \
            UPDATE pg_dist_node SET noderole = CASE noderole WHEN 'primary' THEN 'secondary' ELSE 'primary' END::noderole WHERE groupid = 1; \
            RESET session_replication_role; UPDATE pg_dist_node SET noderack = noderack WHERE groupid = 0";
        formation.execute(3, exchange).await;
        leave_transaction(&formation, 2, 1, 10).await;
        // The second of these shows that the recovery of the first has ended.
        for number in [11, 12] {
            leave_transaction(&formation, 2, 0, number).await;
            is_committed(&formation, 0, number).await;
        }
        assert_eq!(formation.execute(1, "SELECT count(*) FROM pg_prepared_xacts").await, ["1"]);
        formation.execute(3, exchange).await;
        is_committed(&formation, 1, 10).await;
    });
}

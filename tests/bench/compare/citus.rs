//! Writes at the coordinator of a Citus formation, while a worker switches over or loses the machine of its primary.

use crate::table::Table;
use crate::{Contender, init_options, on_machines};
use hathi_test_support::citus::{Extension, Formation, installations};
use hathi_test_support::writers::Pace;
use hathi_test_support::{Agent, ClusterOptions, Store, check, sql, wait};
use serde_json::json;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The coordinator, the worker under test, and another worker.
const SIZES: [usize; 3] = [1, 3, 1];
const PAUSE: Duration = Duration::from_millis(20);
/// The pairs of accounts, each of which one client changes without a pause. So some transfer is nearly always prepared.
const ACCOUNTS: usize = 6;
const LOOP_WAIT: Duration = Duration::from_secs(10);
/// The value of `citus.node_conninfo` that hathi sets with fast failover, and that Patroni is given.
const NODE_CONNINFO: &str =
    "tcp_user_timeout=1000 keepalives_idle=1 keepalives_interval=1 sslmode=require";

#[derive(Clone, Copy)]
enum Event {
    Switchover,
    Death,
}

/// Prints a table for each installation of Citus.
pub fn compare(rounds: usize, builds: &[(Contender, String)]) {
    let installations = installations();
    if installations.is_empty() {
        println!("\ncitus: not measured, because HATHI_CITUS_BIN names no PostgreSQL with Citus");
    }
    for programs in installations {
        let mut table = Table::new(rounds);
        for (who, program) in builds.iter().filter(|(who, _)| who.store != Store::Raft) {
            on_machines(SIZES.iter().sum(), async |network| {
                let options = init_options(*who, program, &network);
                let formation = start(options, Extension::Real(programs.clone())).await;
                measure(formation, *who, rounds, &mut table).await;
            });
        }
        println!("\nCitus in {}, with the files of hathi init", programs.display());
        table.print();
    }
}

async fn start(mut options: ClusterOptions, extension: Extension) -> Formation {
    if options.agent == Agent::Patroni {
        options.local =
            json!({"postgresql": {"parameters": {"citus.node_conninfo": NODE_CONNINFO}}});
    }
    let formation = Formation::start(options, extension, &SIZES).await;
    let in_force = formation.execute(0, "SHOW citus.node_conninfo").await;
    assert_eq!(in_force, [NODE_CONNINFO], "both programs must have the same timeouts");
    formation
}

/// Starts the clients. Each returns its longest time without a commit, after a commit that began when `ends` was true.
async fn start_transfers(formation: &Formation, ends: &watch::Receiver<bool>) -> JoinSet<Duration> {
    let table = format!(
        "DROP TABLE IF EXISTS accounts; CREATE TABLE accounts (key int, id int, balance bigint, PRIMARY KEY (key, id)); \
         SELECT create_distributed_table('accounts', 'key', colocate_with => 'hathi_parts'); \
         INSERT INTO accounts SELECT key, generate_series(1, {ACCOUNTS}), 0 FROM (SELECT DISTINCT key FROM hathi_parts) AS keys"
    );
    formation.execute(0, &table).await;
    let (keys, mut clients) =
        (formation.execute(0, "SELECT DISTINCT key FROM accounts").await, JoinSet::new());
    for id in 1..=ACCOUNTS {
        let update = |(key, amount)| {
            format!(
                "UPDATE accounts SET balance = balance + {amount} WHERE key = {key} AND id = {id};"
            )
        };
        let transfer =
            format!("BEGIN; {} COMMIT", String::from_iter(keys.iter().zip([1, -1]).map(update)));
        let (place, ends) = (formation.cluster.nodes[0].pg(), ends.clone());
        clients.spawn(async move {
            let (mut longest, mut last) = (Duration::ZERO, Instant::now());
            loop {
                let session = sql::connect(place, wait::PATIENCE).await.expect("the coordinator");
                let mut is_last = *ends.borrow();
                while session.client.batch_execute(&transfer).await.is_ok() {
                    longest = longest.max(std::mem::replace(&mut last, Instant::now()).elapsed());
                    if std::mem::replace(&mut is_last, *ends.borrow()) {
                        return longest;
                    }
                }
                tokio::time::sleep(PAUSE).await;
            }
        });
    }
    clients
}

async fn measure(mut formation: Formation, who: Contender, rounds: usize, table: &mut Table) {
    for (event, name) in [(Event::Switchover, "switchover"), (Event::Death, "machine dies")] {
        let row = format!("worker, {name}: without writes, s");
        for round in 0..rounds {
            let writers = formation.start_writers(0..1, Pace::Constant(PAUSE)).await;
            let (end, ends) = watch::channel(false);
            let transfers = start_transfers(&formation, &ends).await;
            // Each round meets another phase of the cycles and of the renewals.
            tokio::time::sleep(LOOP_WAIT.mul_f64(1.0 + round as f64 / rounds as f64)).await;
            let (old, began) = (formation.leader(1).await, Instant::now());
            match event {
                Event::Switchover => _ = formation.switch_over(1).await,
                Event::Death => formation.cluster.power_off(old),
            }
            if writers.accepts_after(Instant::now()).await.is_err() {
                table.note(who, &row, "not back");
                return;
            }
            let written = writers.stop().await;
            end.send_replace(true);
            let Ok(waits) = tokio::time::timeout(wait::PATIENCE, transfers.join_all()).await else {
                return table.note(who, &row, "locked");
            };
            let gap = check::longest_gap(&written.accepted, began, written.until);
            let errors = (written.refused + written.in_doubt) as f64;
            table.add(who, &row, gap.as_secs_f64());
            let locked = waits.into_iter().max().unwrap_or_default();
            table.add(
                who,
                &format!("worker, {name}: a busy row without writes, s"),
                locked.as_secs_f64(),
            );
            table.add(who, &format!("worker, {name}: failed statements"), errors);
            if let Event::Death = event {
                formation.cluster.power_on(old);
            }
            formation.ready().await;
            let is_whole = || formation.looks_consistent(&written);
            if let Err(why) = wait::until("all rows, and whole", is_whole).await {
                eprintln!("{why}");
                table.note(who, &row, "inconsistent");
                return;
            }
        }
    }
}

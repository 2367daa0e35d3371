//! Writes at the coordinator of a Citus formation, while a worker switches over or loses the machine of its primary.

use crate::table::Table;
use crate::{Contender, init_options, on_machines};
use hathi_test_support::citus::{Extension, Formation, installations};
use hathi_test_support::writers::Pace;
use hathi_test_support::{Agent, ClusterOptions, Store, check, wait};
use serde_json::json;
use std::time::{Duration, Instant};

/// The coordinator, the worker under test, and another worker.
const SIZES: [usize; 3] = [1, 3, 1];
const PAUSE: Duration = Duration::from_millis(20);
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

async fn measure(mut formation: Formation, who: Contender, rounds: usize, table: &mut Table) {
    for (event, name) in [(Event::Switchover, "switchover"), (Event::Death, "machine dies")] {
        let row = format!("worker, {name}: without writes, s");
        for round in 0..rounds {
            let writers = formation.start_writers(0..1, Pace::Constant(PAUSE)).await;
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
            let gap = check::longest_gap(&written.accepted, began, written.until);
            let errors = (written.refused + written.in_doubt) as f64;
            table.add(who, &row, gap.as_secs_f64());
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

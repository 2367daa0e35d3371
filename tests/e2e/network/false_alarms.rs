//! Planned work on a healthy cluster raises no problem.

use super::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::problems::ProblemLog;
use hathi_test_support::{wait, yaml};
use std::time::{Duration, Instant};

/// A report can be late by one cycle, and `hathi init` writes a `loop_wait` of 10 seconds.
const LATE_REPORTS: Duration = Duration::from_secs(12);

async fn a_rolling_restart_and_a_switchover_raise_no_problem(test: &mut NetworkTest) -> Expected {
    let mut problems = ProblemLog::from_now(&test.cluster);

    let restart = format!("restart {} --rolling --force", yaml::SCOPE);
    let (code, said) = test.cluster.run_ctl(0, &restart).await;
    assert_eq!(code, 0, "{said}\n{}", test.cluster.report());
    test.recovers().await;

    let next = test.replica();
    let name = &test.cluster.nodes[next].name;
    let switchover = format!("switchover --force --candidate {name}");
    let (code, said) = test.cluster.run_ctl(0, &switchover).await;
    assert_eq!(code, 0, "{said}\n{}", test.cluster.report());
    test.led_by(next).await;
    test.writes(Instant::now()).await;

    let is_quiet = wait::holds("no problem", LATE_REPORTS, || {
        let raised = problems.read_new(&test.cluster);
        std::future::ready(if raised.is_empty() { Ok(()) } else { Err(format!("{raised:#?}")) })
    });
    is_quiet.await.unwrap_or_else(|why| panic!("{why}\n{}", test.cluster.report()));
    Expected::NEW_LEADER
}

steps! {
    full: a_rolling_restart_and_a_switchover_raise_no_problem;
}

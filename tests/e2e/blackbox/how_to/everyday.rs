//! The page of the most frequent tasks.

use super::machines::Machines;
use super::{ALL, Runbook, steps};

#[tokio::test(flavor = "multi_thread")]
async fn a_parameter_a_switchover_and_a_reboot() {
    let machines = Machines::with_cluster("").await;
    let mut page = Runbook::open("daily-tasks.md");
    change_parameters(&machines, &mut page).await;
    machines.lead(1).await;
    switch_over(&machines, &mut page).await;
    machines.lead(1).await;
    reboot(&machines, &mut page).await;
    stop_all(&machines, &mut page).await;
}

async fn all_have(machines: &Machines, parameter: &str, value: &str) {
    for n in ALL {
        machines.has(n, &format!("SHOW {parameter}"), value).await;
    }
}

/// A reader is slower than this test, and finds standbys that may take over.
async fn await_standbys(machines: &Machines) {
    machines.shows(1, "hathi ctl list | grep -c 'Quorum Standby *| streaming'", "2").await;
}

async fn change_parameters(machines: &Machines, page: &mut Runbook) {
    let starts = machines.server_starts().await;
    let [change, reset] = steps(page, "Change a parameter");
    machines.type_block(1, &change).await;
    all_have(machines, "work_mem", "16MB").await;
    machines.type_block(1, &reset).await;
    all_have(machines, "work_mem", "4MB").await;
    assert_eq!(machines.server_starts().await, starts);

    await_standbys(machines).await;
    machines.follow(page, "Change a parameter that needs a restart", &[1]).await;
    all_have(machines, "max_connections", "200").await;
}

async fn switch_over(machines: &Machines, page: &mut Runbook) {
    let [switch, after] = steps(page, "Switch over");
    await_standbys(machines).await;
    machines.type_block(1, &switch.with("hathi", r"printf '\n\ny\n' | hathi")).await;
    machines.type_block(1, &after).await;
    machines.has(2, "SELECT pg_is_in_recovery()", "f").await;

    let [schedule, cancel] = steps(page, "Switch over at a later time");
    await_standbys(machines).await;
    machines.type_block(1, &schedule).await;
    machines.shows(1, "hathi ctl list", "Switchover scheduled at").await;
    machines.type_block(1, &cancel).await;
    machines.shows(1, "hathi ctl list | (! grep 'Switchover scheduled')", "").await;
}

async fn reboot(machines: &Machines, page: &mut Runbook) {
    let [before, switch, reboot, after] = steps(page, "Reboot a machine");
    await_standbys(machines).await;
    machines.type_block(1, &before).await;
    machines.type_block(1, &switch).await;
    machines.has(1, "SELECT pg_is_in_recovery()", "t").await;

    // A reboot stops the service, and starts it again.
    machines.type_block(1, &reboot.with("reboot", "stop hathi@main")).await;
    let leader = machines.shows(2, "hathi ctl list | grep 'Leader *| running'", "Leader").await;
    machines.sql(if leader.contains("db2") { 2 } else { 3 }, "UPDATE orders SET n = 8").await;
    machines.run(1, "systemctl start hathi@main").await;
    machines.type_block(2, &after).await;
    machines.has(1, "TABLE orders", "8").await;
}

async fn stop_all(machines: &Machines, page: &mut Runbook) {
    let [stop, start, check] = steps(page, "Stop the whole cluster");
    machines.lead(1).await;
    machines.sql(1, "UPDATE orders SET n = 9").await;
    for block in [&stop, &start] {
        for n in ALL {
            machines.type_block(n, block).await;
        }
    }
    machines.type_block(1, &check).await;
    for n in ALL {
        machines.has(n, "TABLE orders", "9").await;
    }
}

//! What stops a PostgreSQL whose agent cannot: watchdog, guard and lease.
//!
//! Members tell only that a required watchdog does not work, and how long their lease is. Whether their guard is
//! switched on is in their own files.

use super::finding::{Check, Finding};
use crate::model::dynamic_settings;
use crate::reports::cluster_report::MemberReport;
use hathi_config::{GuardMode, Local, WatchdogDriver, WatchdogMode};
use hathi_dcs::ClusterView;

/// Judges the members.
pub fn check_members(view: &ClusterView, members: &[MemberReport]) -> Vec<Finding> {
    members.iter().filter_map(|member| check_member(view, member)).collect()
}

fn check_member(view: &ClusterView, member: &MemberReport) -> Option<Finding> {
    let status = member.status.as_ref().ok()?;
    if status.watchdog_failed {
        let what = "its watchdog is required and does not work, so it cannot lead";
        let advice =
            "load the driver (modprobe softdog) and let PostgreSQL's user write to the device";
        return Some(Finding::error(Check::Fencing, &member.name, what, advice));
    }
    // `member` reports diagnostics that are missing. A member of Patroni has no lease.
    let has_lease = member.diagnostics()?.lease_left_ms > 0;
    let is_primary = status.role == "primary";
    let may_go_on = status.failsafe_mode_is_active || dynamic_settings::is_paused(view);
    (is_primary && !has_lease && !may_go_on).then(|| {
        let what = "it runs as a primary without a lease";
        let advice =
            "it stops within seconds; if this stays, stop its PostgreSQL and read its agent's log";
        Finding::error(Check::Fencing, &member.name, what, advice)
    })
}

/// Checks what this node's own file asks for. Blocks on the disk.
pub fn check_node(local: &Local) -> Vec<Finding> {
    let watchdog = &local.watchdog;
    let has_device = watchdog.driver == WatchdogDriver::Testing || watchdog.device.exists();
    let device = watchdog.device.display();
    vec![check_fencing_modes(watchdog.mode, has_device, local.guard.mode, &device.to_string())]
}

fn check_fencing_modes(
    watchdog: WatchdogMode,
    has_device: bool,
    guard: GuardMode,
    device: &str,
) -> Finding {
    let has_watchdog = has_device && watchdog != WatchdogMode::Off;
    match (watchdog, guard) {
        (WatchdogMode::Required, _) if !has_device => {
            let what = format!(
                "the watchdog is required, and there is no {device}: this node cannot lead"
            );
            let advice = "load its driver (modprobe softdog), or correct watchdog.device";
            Finding::error(Check::Fencing, "this node", what, advice)
        }
        (_, GuardMode::Off) if !has_watchdog => {
            let what = "neither guard nor watchdog: nothing stops PostgreSQL if its agent hangs";
            let advice = "remove guard.mode: off from the configuration of this node";
            Finding::warning(Check::Fencing, "this node", what, advice)
        }
        (_, GuardMode::Off) => {
            Finding::good(Check::Fencing, "this node", "the watchdog fences PostgreSQL")
        }
        (_, GuardMode::Required) => {
            let both = if has_watchdog { " and watchdog fence" } else { " fences" };
            Finding::good(Check::Fencing, "this node", format!("the guard{both} PostgreSQL"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::super::finding::tests::assert_findings;
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use crate::reports::cluster_report::tests::answered;
    use serde_json::json;

    #[test]
    fn a_primary_without_lease_or_watchdog_is_told() {
        let paused = cluster(&[("config", Some(json!({"pause": true})))]);
        let primary = json!({"role": "primary"});
        for (view, mut status, lease, expected) in [
            (cluster(&[]), primary.clone(), 28_100, vec![]),
            (cluster(&[]), primary.clone(), 0, vec![(Severity::Error, "without a lease")]),
            (paused, primary, 0, vec![]),
            (cluster(&[]), json!({"role": "replica"}), 0, vec![]),
            (
                cluster(&[]),
                json!({"watchdog_failed": true}),
                0,
                vec![(Severity::Error, "p1: its watchdog")],
            ),
        ] {
            status["diagnostics"] = json!({"lease_left_ms": lease});
            let member = answered("p1", status);
            assert_findings(&check_members(&view, &[member]), &expected);
        }
        assert_findings(
            &check_members(&cluster(&[]), &[answered("patroni", json!({"role": "primary"}))]),
            &[],
        );
    }

    #[test]
    fn a_node_that_nothing_fences_is_told() {
        for (watchdog, has_device, guard, severity) in [
            (WatchdogMode::Automatic, false, GuardMode::Required, Severity::Good),
            (WatchdogMode::Required, true, GuardMode::Required, Severity::Good),
            (WatchdogMode::Required, false, GuardMode::Required, Severity::Error),
            (WatchdogMode::Automatic, true, GuardMode::Off, Severity::Good),
            (WatchdogMode::Automatic, false, GuardMode::Off, Severity::Warning),
            (WatchdogMode::Off, true, GuardMode::Off, Severity::Warning),
        ] {
            let finding = check_fencing_modes(watchdog, has_device, guard, "/dev/watchdog");
            assert_eq!(finding.severity, severity, "{finding}");
        }
    }
}

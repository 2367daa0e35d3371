//! What the operator is told about a restore of a cluster that was upgraded.

use hathi_dcs::ClusterView;
use hathi_model::operation::Operations;
use hathi_model::restore::Restore;
use hathi_model::upgrade::Upgrade;

/// Returns the lines for the plan.
pub fn plan(restore: &Restore, view: &ClusterView) -> Vec<String> {
    let operations = Operations::of(view);
    let Some(present) = operations.major() else { return Vec::new() };
    let time = restore.target.time;
    let version = match (time.and_then(|time| operations.major_at(time)), time) {
        (Some(major), _) if major != present => Some(format!(
            "The cluster ran PostgreSQL {major} at that time, so it returns from {present} to {major}."
        )),
        (_, Some(_)) => None,
        (_, None) => Some(
            "A backup from before an upgrade returns the cluster to its version, without the commits since that upgrade."
                .to_owned(),
        ),
    };
    let held_back = operations.last::<Upgrade>().and_then(|it| it.request.held_back.as_ref());
    let rollback = held_back.map(|name| {
        format!("{name} is no longer held back afterwards, so the upgrade cannot be rolled back.")
    });
    version.into_iter().chain(rollback).collect()
}

/// Returns the line for a restore that has changed the major version.
pub fn result(restore: &Restore, view: &ClusterView) -> Option<String> {
    let operations = Operations::of(view);
    let before = operations.major_of(&restore.system_id)?;
    let now = operations.major_of(restore.result_id())?;
    (now != before).then(|| format!("The restore has changed PostgreSQL from {before} to {now}."))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Version, ViewBuilder};
    use serde_json::json;

    #[test]
    fn the_version_is_the_one_of_that_time() {
        let upgraded = json!({
            "id": "1", "step": "done", "leader": "a", "system_id": "7", "to": 17, "held_back": "b",
            "checks": {"a": {"from": 15}}, "bundle": {"bytes": 1, "sha256": "", "system_id": "8"},
            "abandoned": [{"timeline": 3, "until": "2026-08-01T12:00:00Z", "system_id": "7"}],
        });
        let mut builder = ViewBuilder::default();
        builder.put("operation", &json!({"upgraded": upgraded}).to_string(), Version(1));
        let view = builder.build();
        for (time, major, expected) in [
            (Some("2026-08-01T11:00:00Z"), Some(15), "from 17 to 15"),
            (Some("2026-08-01T13:00:00Z"), None, "b is no longer held back"),
            (None, None, "without the commits since"),
        ] {
            let record = json!({
                "id": "2", "step": "checking", "member": "a", "system_id": "8", "time": time,
                "checks": {"b": {"ready": {"old_data": [], "missing_majors": [15]}}},
            });
            let mut restore = Restore::parse(&record).unwrap();
            assert_eq!(
                restore.target.time.and_then(|it| Operations::of(&view).major_at(it)),
                major
            );
            assert!(plan(&restore, &view)[0].contains(expected), "{time:?}");
            assert!(restore.check_programs(15).unwrap_err().contains("not found on b"));
            assert_eq!((restore.check_programs(17), result(&restore, &view)), (Ok(()), None));
            restore.restored_id = Some("7".into());
            assert!(result(&restore, &view).unwrap().contains("from 17 to 15"));
        }
    }
}

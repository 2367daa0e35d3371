//! `hathi init --citus-group`: the refusals, and what a node takes from a member of another group.

use super::plan::{EMBEDDED, NodePlan};
use super::{InitArgs, floating_address};
use anyhow::{Context, bail, ensure};
use chrono::DateTime;
use hathi_dcs::CitusGroup;
use hathi_model::restore::RestorePoint;
use serde_json::Value;

/// The database that gets the extension.
pub const DATABASE: &str = "citus";
/// The beginning of the comment in which a restored node has its restore point, for the first nodes of the other groups.
pub const POINT_LINE: &str = "# restore point: ";

/// Refuses the options that do not go together, before any question.
pub fn check_options(args: &InitArgs) -> anyhow::Result<()> {
    let is_worker = args.citus_group.is_some_and(|it| !it.is_coordinator());
    ensure!(
        args.backup.from_backup.is_none() || args.join.is_none() || is_worker,
        "--from-backup restores the first node only; leave it out, because a node that joins copies the leader"
    );
    ensure!(
        args.citus_group.is_none() || args.take_over.is_none(),
        "--take-over: a server of Citus is taken over by hand; follow docs/citus.md#take-over-running-servers"
    );
    Ok(())
}

/// Refuses a node whose group could not work.
pub fn check_plan(plan: &NodePlan<'_>) -> anyhow::Result<()> {
    let Some(group) = plan.args.citus_group else { return Ok(()) };
    if !matches!(plan.args.join, Some(Some(_))) {
        ensure!(
            group.is_coordinator(),
            "--citus-group {group}: start group 0 first, and name one of its members with --join"
        );
        ensure!(
            plan.store != EMBEDDED,
            "--citus-group: the groups share one external store; name it with --store and --store-hosts"
        );
        ensure!(
            plan.has_tls,
            "--citus-group: the groups admit each other by their certificates; leave out --tls no"
        );
    }
    Ok(())
}

/// Makes a member's document that of the wanted group. Returns that group if the member is in another one.
pub fn change_group(
    document: &mut Value,
    wanted: Option<CitusGroup>,
) -> anyhow::Result<Option<CitusGroup>> {
    let wanted = match (document["citus"]["group"].as_u64(), wanted) {
        (None, Some(_)) => {
            bail!("--citus-group: that member belongs to no Citus formation; leave the option out")
        }
        (Some(its), None) => bail!(
            "that member is in the Citus group {its}; name the group of this node with --citus-group"
        ),
        (Some(its), Some(wanted)) if its != u64::from(wanted.0) => wanted,
        _ => return Ok(None),
    };
    ensure!(!wanted.is_coordinator(), "--join: that member is a worker; name a member of group 0");
    document["citus"]["group"] = wanted.0.into();
    // The address follows the other group's primary, and the count was chosen for its size.
    document.as_object_mut().and_then(|keys| keys.shift_remove(floating_address::KEY));
    if let Some(Value::Object(first)) = document.pointer_mut("/bootstrap/dcs") {
        first.shift_remove("synchronous_node_count");
        first.insert("automatic_node_count".into(), 1.into());
    }
    Ok(Some(wanted))
}

/// Returns a node's file for restored data, in which these databases have the extension.
pub fn with_database(text: String, found: &[String]) -> anyhow::Result<String> {
    let present = &super::adopt::parse(&text)?["citus"]["database"];
    let name = match found {
        _ if present.is_null() || found.is_empty() || found.iter().any(|it| present == it) => {
            return Ok(text);
        }
        [only] if hathi_model::restore::is_plain_word(only) => only,
        _ => bail!(
            "the backup has Citus in the databases {found:?}, and one with a plain name is expected; restore it with your own commands"
        ),
    };
    let text = text.replace(&format!("hostssl {DATABASE} "), &format!("hostssl \"{name}\" "));
    hathi_config::with_value(&text, &["citus"], "database", name.as_str().into())
        .context("the file cannot be edited")
}

/// Reads the point to which the member with this file was restored.
pub fn read_point(text: &str) -> anyhow::Result<RestorePoint> {
    let time = text
        .lines()
        .find_map(|line| DateTime::parse_from_rfc3339(line.strip_prefix(POINT_LINE)?).ok());
    let time =
        time.context("--from-backup: name the node on which group 0 was restored with --join")?;
    Ok(RestorePoint(time.to_utc()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_file_names_the_database_of_the_backup() {
        let text = "citus:\n  database: citus\nrules:\n- hostssl citus all\n";
        let changed = with_database(text.into(), &["shop".into()]).unwrap();
        assert_eq!(
            hathi_config::parse_yaml("", &changed).unwrap(),
            json!({"citus": {"database": "shop"}, "rules": ["hostssl \"shop\" all"]})
        );
        assert!(with_database(text.into(), &["a".into(), "b".into()]).is_err());
    }

    #[test]
    fn a_worker_takes_nothing_that_is_the_coordinators() {
        let counts = json!({"dcs": {"synchronous_node_count": 2, "automatic_node_count": 2}});
        let coordinator =
            json!({"citus": {"group": 0}, "floating_address": "10.0.0.9", "bootstrap": counts});
        let mut document = coordinator.clone();
        assert_eq!(change_group(&mut document, Some(CitusGroup(0))).unwrap(), None);
        assert_eq!(document, coordinator);
        change_group(&mut document, Some(CitusGroup(3))).unwrap();
        assert_eq!(
            document,
            json!({"citus": {"group": 3}, "bootstrap": {"dcs": {"automatic_node_count": 1}}})
        );
        for (mut document, group) in
            [(coordinator, None), (document, Some(0)), (json!({}), Some(1))]
        {
            assert!(change_group(&mut document, group.map(CitusGroup)).is_err(), "{document}");
        }
    }
}

//! Decides whether a member without data may create a cluster. A DCS without `initialize` may be new, or may have lost
//! its records.
//!
//! A member that has seen data needs a permit. `hathi init` puts the first permit on the volume of the data, so a node
//! without that volume has none.

use crate::context::Cycle;
use hathi_dcs::{ClusterView, Lsn, MemberName};
use hathi_model::cluster_notes::CreationMarks;
use hathi_model::observation::DataDirContent;
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// Returns another member whose record shows that it has data. One that is creating a cluster shows no timeline.
fn member_with_data<'a>(view: &'a ClusterView, me: &MemberName) -> Option<&'a MemberName> {
    let member = view.members.iter().find(|it| it.name != *me && it.data.timeline.is_some())?;
    Some(&member.name)
}

/// True if the DCS has only what `hathi ctl remove` leaves: a `/history` without rows.
/// That counts as a permit, because the operator has given the cluster up.
fn is_removed(view: &ClusterView) -> bool {
    let has_empty_history = view.history.readable && view.history.entries.is_empty();
    has_empty_history && view.config.is_none() && view.status.optime == Lsn(0)
}

/// Remembers that the cluster has data, in the loop state and on the disk. A bootstrap that may still fail shows none.
pub fn observe(cycle: &mut Cycle<'_>) {
    let (view, pg) = (&cycle.view, &cycle.pg);
    let has_own_data = pg.data_dir == DataDirContent::Present
        && pg.system_id.is_some()
        && cycle.loop_state.task.is_none();
    let has_had_leader = view.system_id().is_some()
        && (view.status.optime > Lsn(0) || !view.history.entries.is_empty());
    let has_data =
        has_own_data || has_had_leader || member_with_data(view, cycle.my_name()).is_some();
    let marks = &pg.storage.creation;
    if has_data && (marks.has_permit || !marks.has_seen_data) {
        cycle.ports.postgres.note_cluster_seen();
    }
    cycle.loop_state.records.has_seen_data |= has_data;
    cycle.loop_state.records.creation_refusal = None;
}

/// Checks that a new cluster is wanted, and reports a problem if it is not.
///
/// # Errors
/// Why none is created, and how an operator overrules that.
pub fn check(cycle: &mut Cycle<'_>) -> Result<(), String> {
    if is_mutated(Mutation::CreatesSecondCluster) {
        return Ok(());
    }
    let has_seen_data = cycle.loop_state.records.has_seen_data;
    let verdict = judge(&cycle.view, cycle.my_name(), &cycle.pg.storage.creation, has_seen_data);
    cycle.loop_state.records.creation_refusal = verdict.clone().err();
    verdict
}

fn judge(
    view: &ClusterView,
    me: &MemberName,
    marks: &CreationMarks,
    has_seen_data: bool,
) -> Result<(), String> {
    // No permit overrules this: that member can bring the cluster back.
    if let Some(member) = member_with_data(view, me) {
        return Err(format!("the store does not know the cluster, but {member} has its data"));
    }
    let why = match (has_seen_data || marks.has_seen_data, marks.needs_permit) {
        _ if marks.has_permit || is_removed(view) => return Ok(()),
        (false, false) => return Ok(()),
        (true, _) => "the cluster has had data",
        (false, true) => "this is not the first start",
    };
    Err(format!(
        "the data directory is empty and the store does not know the cluster, but {why}; for a new, empty database run: touch {}",
        marks.permit_file
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Version, ViewBuilder};

    #[test]
    fn a_cluster_is_created_only_if_none_is_known_or_an_operator_asks() {
        let marks = |has_seen_data, needs_permit, has_permit| CreationMarks {
            has_seen_data,
            needs_permit,
            has_permit,
            permit_file: "/permit".into(),
        };
        let (empty, other) = (("members/b", "{}"), ("members/b", r#"{"timeline":1}"#));
        let (removed, lost) = (("history", "[]"), ("history", r#"[[1,5,"why"]]"#));
        for (case, (key, value), marks, remembers, creates) in [
            ("the first start", empty, marks(false, false, false), false, true),
            ("this process has seen data", empty, marks(false, false, false), true, false),
            ("an earlier one has", empty, marks(true, false, false), false, false),
            ("an operator asks", empty, marks(true, false, true), true, true),
            ("the first start after init", empty, marks(false, true, true), false, true),
            ("a boot without the volume", empty, marks(false, true, false), false, false),
            ("after ctl remove", removed, marks(true, true, false), true, true),
            ("only /history is left", lost, marks(true, false, false), false, false),
            ("another member has data", other, marks(false, true, true), false, false),
        ] {
            let mut builder = ViewBuilder::default();
            builder.put(key, value, Version(1));
            let verdict = judge(&builder.build(), &"a".into(), &marks, remembers);
            assert_eq!(verdict.is_ok(), creates, "{case}: {verdict:?}");
        }
    }
}

//! Turns what is wrong into problems, once it has lasted longer than an ordinary switchover.

use crate::plan::{self, Formation};
use crate::sql::{OLD_TRANSACTION_SECONDS, ServerFacts};
use hathi_dcs::{CitusGroup, GroupViews, Millis};
use hathi_model::operation::OperationStep;
use hathi_model::problem::{Problem, ProblemKind};
use hathi_model::restore::Restore;
use std::collections::BTreeMap;

/// The kinds of the problems that this crate reports.
const PROBLEM_KINDS: &[ProblemKind] = &[
    ProblemKind::CitusNodes,
    ProblemKind::CitusMetadata,
    ProblemKind::CitusPrepared,
    ProblemKind::CitusSynchronous,
    ProblemKind::CitusRestore,
    ProblemKind::Backup,
];

/// Milliseconds for which a finding is no problem, and a stopped secondary keeps its row.
const GRACE_MS: u64 = 30_000;

/// Something that is wrong now. Its text stays the same as long as it lasts.
pub(crate) type Finding = (ProblemKind, String);

/// The time since which each of some conditions has lasted without a break.
pub(crate) struct Ages<T>(BTreeMap<T, Millis>);

impl<T: Clone + Ord> Ages<T> {
    pub fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Takes all present conditions, and returns those whose grace period is over.
    pub fn update(&mut self, present: &[T], now: Millis) -> Vec<T> {
        self.0.retain(|known, _| present.contains(known));
        let mut lasting = present.to_vec();
        lasting.retain(|it| now.since(*self.0.entry(it.clone()).or_insert(now)) >= GRACE_MS);
        lasting
    }
}

/// Returns the findings of a primary. Only that of the coordinator has a formation. `do_commits_wait`: by its `/status`.
pub(crate) fn find(
    facts: &ServerFacts,
    formation: Option<&Formation>,
    do_commits_wait: bool,
) -> Vec<Finding> {
    let mut found = Vec::new();
    if let Some(name) = &facts.old_transaction {
        let what = format!("{name} has been prepared for over {OLD_TRANSACTION_SECONDS} seconds");
        found.push((ProblemKind::CitusPrepared, format!("the transaction {what}")));
    }
    let Some(formation) = formation else { return found };
    for difference in plan::differences(&facts.rows, formation) {
        found.push((ProblemKind::CitusNodes, difference.to_string()));
    }
    for row in facts.rows.iter().filter(|row| row.has_metadata && !row.is_synced) {
        let what = format!("the metadata of group {} at {}", row.group, row.address);
        found.push((ProblemKind::CitusMetadata, format!("{what} are out of sync")));
    }
    if !(facts.names_standby && do_commits_wait) {
        let what = "the coordinator commits without a synchronous standby, so its failover can leave a \
                    distributed transaction half committed";
        found.push((ProblemKind::CitusSynchronous, what.to_owned()));
    }
    found
}

/// Finds the workers that have gone on with their old data after the coordinator has kept its restored ones.
pub(crate) fn find_unrestored_workers(views: &GroupViews) -> Vec<Finding> {
    let last = views.get(&CitusGroup::COORDINATOR).and_then(Restore::last);
    let Some((part, time)) = last.and_then(|it| it.formation.zip(it.target.time)) else {
        return Vec::new();
    };
    let is_left_out = |group: &&CitusGroup| {
        let record = views.get(group).map(|view| part.find(view));
        record.is_some_and(|it| it.is_none_or(|it| it.step == OperationStep::Failed))
    };
    let describe =
        |group| format!("group {group} was not restored to {} with the others", time.to_rfc3339());
    part.workers
        .iter()
        .filter(is_left_out)
        .map(|it| (ProblemKind::CitusRestore, describe(it)))
        .collect()
}

/// Makes one problem of each kind that has findings.
pub(crate) fn problems(lasting: &[Finding], last_error: Option<&str>) -> Vec<Problem> {
    let problem = |&kind: &ProblemKind| {
        let mut findings = lasting.iter().filter(|finding| finding.0 == kind);
        let mut what = findings.next()?.1.clone();
        let more = findings.count();
        if more > 0 {
            what = format!("{what} (and {more} more)");
        }
        if let Some(error) = last_error.filter(|_| kind == ProblemKind::CitusNodes) {
            what = format!("{what}; the last error: {error}");
        }
        Some(Problem::new(kind, &what))
    };
    PROBLEM_KINDS.iter().filter_map(problem).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{Node, Row, Wanted};
    use hathi_dcs::{Address, Version, ViewBuilder};

    #[test]
    fn a_worker_that_a_restore_has_left_out_is_found() {
        let view = |field: &str, id: &str, step: &str| {
            let part =
                format!(r#"{{"id": "{id}", "group": 0, "workers": [1, 2], "is_recovered": true}}"#);
            let record = format!(
                r#"{{"{field}": {{"id": "x", "step": "{step}", "member": "a", "system_id": "1",
                    "time": "2027-01-02T19:05:12Z", "formation": {part}}}}}"#
            );
            let mut builder = ViewBuilder::default();
            builder.put("initialize", "1", Version(1));
            builder.put("operation", &record, Version(1));
            builder.build()
        };
        // Group 2 has been removed.
        for (worker, is_found) in [
            (view("restored", "last", "done"), false),
            (view("restore", "last", "running"), false),
            (view("restore", "last", "failed"), true),
            (view("restored", "earlier", "done"), true),
            (ViewBuilder::default().build(), true),
        ] {
            let coordinator = view("restored", "last", "done");
            let views =
                GroupViews::from_iter([(CitusGroup(0), coordinator), (CitusGroup(1), worker)]);
            let what = "group 1 was not restored to 2027-01-02T19:05:12+00:00 with the others";
            let expected = is_found.then(|| (ProblemKind::CitusRestore, what.to_owned()));
            assert_eq!(find_unrestored_workers(&views), Vec::from_iter(expected));
        }
    }

    #[test]
    fn only_a_condition_without_a_break_lasts() {
        let mut ages = Ages::new();
        assert!(ages.update(&['a', 'b'], Millis(0)).is_empty());
        assert!(ages.update(&['a'], Millis(GRACE_MS - 1)).is_empty());
        assert_eq!(ages.update(&['a', 'b'], Millis(GRACE_MS)), ['a']);
    }

    #[test]
    fn each_finding_has_its_problem() {
        let address = |host: &str| Address { host: host.to_owned(), port: 1 };
        let node = |host: &str, wanted| Node { address: address(host), wanted };
        let group = CitusGroup(1);
        let row = Row {
            id: 1,
            group,
            address: address("a"),
            is_primary: true,
            has_metadata: true,
            is_synced: true,
        };
        let mut facts = ServerFacts { rows: vec![row], old_transaction: None, names_standby: true };
        let formation = Formation::from([(group, vec![node("a", Wanted::Primary)])]);
        assert!(find(&facts, Some(&formation), true).is_empty());
        assert_eq!(find(&facts, Some(&formation), false)[0].0, ProblemKind::CitusSynchronous);

        facts.rows[0].is_synced = false;
        facts.old_transaction = Some("'citus_0_1'".to_owned());
        facts.names_standby = false;
        let nodes = vec![node("b", Wanted::Primary), node("c", Wanted::Secondary)];
        let found = find(&facts, Some(&Formation::from([(group, nodes)])), true);
        let reported = problems(&found, Some("no answer"));
        assert_eq!(reported.iter().map(|it| it.kind).collect::<Vec<_>>(), PROBLEM_KINDS[..4]);
        assert_eq!(
            reported[0].what,
            "the primary of group 1 is b:1, but pg_dist_node has a:1 (and 1 more); the last error: no answer"
        );
        let of_worker: Vec<_> = find(&facts, None, false).iter().map(|it| it.0).collect();
        assert_eq!(of_worker, [ProblemKind::CitusPrepared]);
    }
}

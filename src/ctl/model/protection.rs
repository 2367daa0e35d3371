//! What a cluster lacks after a restore or an upgrade to be as safe as before.

use crate::model::cluster_health::{streaming_problems, working_leader};
use crate::model::consumers::{DataChange, is_declared};
use crate::model::dynamic_settings;
use hathi_dcs::{ClusterView, CopyProgress, Member, MemberName, State, Unfit};
use hathi_model::operation::replication::{Archiving, Baseline, ReplicationReport, Reports};
use std::collections::BTreeMap;

const MEMBER_ADVICE: &str = "`hathi ctl explain` and the log of the member tell why";
const SLOT_ADVICE: &str = "after a failover its consumer would lose its place; start the consumer, and see `hathi ctl doctor`";
const ARCHIVE_ADVICE: &str =
    "no later commit could be restored; PostgreSQL's log there shows what archive_command does";
/// The attempts of a standby that count as progress. One that is well may start, be copied, and start again.
const MAX_ATTEMPTS: u64 = 3;

/// What a command has seen of the copies and starts of each standby.
pub type Attempts = BTreeMap<MemberName, StandbyAttempts>;

/// How often a standby has begun a copy or a start, and where it was last.
#[derive(Debug, Default)]
pub struct StandbyAttempts {
    count: u64,
    is_at_work: bool,
    progress: Option<CopyProgress>,
}

/// One protection that is missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortfall {
    /// A clause without a full stop.
    pub what: String,
    pub advice: &'static str,
}

/// The protections that an operation must bring back.
pub struct Expectation<'a> {
    pub before: &'a Baseline,
    pub change: DataChange,
    /// The member that is stopped on purpose.
    pub held_back: Option<&'a MemberName>,
}

impl Expectation<'_> {
    /// The members that should stream now.
    fn standbys(&self, view: &ClusterView) -> Vec<&MemberName> {
        let is_expected = |name: &&MemberName| {
            Some(*name) != view.leader_name()
                && Some(*name) != self.held_back
                && match view.member(name) {
                    Some(member) => !member.data.tag_is_truthy("nostream"),
                    None => !view.removed_members().contains(*name),
                }
        };
        self.before.members.iter().filter(is_expected).collect()
    }

    /// True while a standby is copied or starts, which may take hours, unless it has had to begin again too often.
    /// `attempts`: what the earlier calls have seen.
    pub fn is_standby_at_work(&self, view: &ClusterView, attempts: &mut Attempts) -> bool {
        let mut is_at_work = false;
        for name in self.standbys(view) {
            let data = view.member(name).map(|member| &member.data).filter(|data| {
                matches!(data.state, Some(State::CreatingReplica | State::Starting))
                    && data.waits_for.is_none()
            });
            let seen = attempts.entry(name.clone()).or_default();
            let progress = data.and_then(|data| data.copy_progress.as_ref());
            let has_gone_back = progress.zip(seen.progress.as_ref()).is_some_and(|(new, old)| {
                new.step == old.step && new.copied_bytes < old.copied_bytes
            });
            if data.is_some() && (!seen.is_at_work || has_gone_back) {
                seen.count += 1;
            }
            // A new attempt may have no progress at first, so the last one is kept.
            if progress.is_some() || data.is_none() {
                seen.progress = progress.copied();
            }
            seen.is_at_work = data.is_some();
            is_at_work |= seen.is_at_work && seen.count <= MAX_ATTEMPTS;
        }
        is_at_work
    }

    /// Returns what the records of the members show: no primary, or standbys that do not stream or are not synchronous.
    pub fn missing_standbys(&self, view: &ClusterView) -> Vec<Shortfall> {
        let shortfall = |what| Shortfall { what, advice: MEMBER_ADVICE };
        let leader = match working_leader(view) {
            Ok(leader) => &leader.name,
            Err(why) => return vec![shortfall(why)],
        };
        let standbys = self.standbys(view);
        let mut expected = view.clone();
        expected.members.retain(|it| it.name == *leader || standbys.contains(&&it.name));
        let mut missing = streaming_problems(&expected);
        let gone = standbys.iter().filter(|name| view.member(name).is_none());
        missing.extend(gone.map(|name| format!("the agent of {name} does not run")));
        if missing.is_empty() && dynamic_settings::is_synchronous(view) {
            missing.extend(self.missing_voters(leader, &expected));
        }
        missing.into_iter().map(shortfall).collect()
    }

    /// The leader chooses among the standbys, so only their number counts. `view` has only the expected members.
    fn missing_voters(&self, leader: &MemberName, view: &ClusterView) -> Option<String> {
        let standbys = || view.members.iter().filter(|member| member.name != *leader);
        let may_vote = |member: &&Member| {
            let data = &member.data;
            !data.fitness().has(Unfit::Nosync)
                && !data.nofailover()
                && data.replicatefrom().is_none()
        };
        let former = self.before.voters.iter().filter(|voter| Some(*voter) != self.held_back);
        let needed = former.count().min(standbys().filter(may_vote).count());
        let record = view.sync.as_ref().map(|sync| &sync.value);
        let record = record.filter(|record| record.leader.as_ref() == Some(leader));
        let present =
            standbys().filter(|it| record.is_some_and(|sync| sync.names(&it.name))).count();
        (present < needed).then(|| format!("{present} of {needed} synchronous standbys are there"))
    }

    /// Returns what the new reports of the members show: slots that are missing, or an archive that is not at work.
    pub fn missing_slots_and_archive(&self, now: &Reports, view: &ClusterView) -> Vec<Shortfall> {
        let Some(leader) = view.leader_name() else { return self.missing_standbys(view) };
        let primary = match report_of(now, leader) {
            Ok(report) => report,
            Err(shortfall) => return vec![shortfall],
        };
        let former = self.before.reports.values().find(|report| report.archiving.is_some());
        let mut missing = Vec::new();
        for slot in former.iter().flat_map(|it| &it.slots).filter(|slot| !slot.is_lost) {
            let returns = match slot.database {
                Some(_) => self.change.keeps_logical_state(),
                None => is_declared(view, &slot.name),
            };
            if returns && !primary.has_slot(&slot.name) {
                let what = format!("the leader {leader} lacks the slot {}", slot.name);
                missing.push(Shortfall { what, advice: MEMBER_ADVICE });
            }
        }
        let may_lead =
            |name: &&MemberName| view.member(name).is_some_and(|it| !it.data.nofailover());
        for name in self.standbys(view).into_iter().filter(may_lead) {
            let Some(had) = self.before.reports.get(name) else { continue };
            // A slot that the leader has lost does not come back by itself.
            let copied = primary.slots.iter().filter(|slot| {
                !slot.is_lost
                    && had.has_slot(&slot.name)
                    && (slot.is_failover || is_declared(view, &slot.name))
            });
            for slot in copied {
                match report_of(now, name) {
                    Ok(report) if report.has_slot(&slot.name) => {}
                    Ok(_) => {
                        let what = format!("{name} lacks the slot {}", slot.name);
                        missing.push(Shortfall { what, advice: SLOT_ADVICE });
                    }
                    Err(shortfall) => missing.push(shortfall),
                }
            }
        }
        missing.dedup();
        let fault = archive_fault(former.and_then(|it| it.archiving), primary.archiving);
        missing.extend(
            fault.map(|fault| Shortfall {
                what: format!("{leader} {fault}"),
                advice: ARCHIVE_ADVICE,
            }),
        );
        missing
    }
}

fn report_of<'a>(
    reports: &'a Reports,
    name: &MemberName,
) -> Result<&'a ReplicationReport, Shortfall> {
    let why = match reports.get(name) {
        Some(report) => match &report.failure {
            Some(why) => why.as_str(),
            None => return Ok(report),
        },
        None => "its agent does not answer",
    };
    Err(Shortfall { what: format!("{name} has not reported ({why})"), advice: MEMBER_ADVICE })
}

/// `None` in an argument: that server was no primary.
fn archive_fault(before: Option<Archiving>, now: Option<Archiving>) -> Option<&'static str> {
    match (before, now) {
        (_, None) => Some("is no primary"),
        (Some(Archiving::Failing), _)
        | (None | Some(Archiving::Off), Some(Archiving::Off))
        | (_, Some(Archiving::Working)) => None,
        (_, Some(Archiving::Off)) => Some("does not archive its WAL"),
        (_, Some(Archiving::Failing)) => Some("fails to archive its WAL"),
        (_, Some(Archiving::Unproven)) => Some("has not archived a segment of its new WAL"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use serde_json::{Value, json};

    fn baseline(reports: Value) -> Baseline {
        let members = ["p1", "p2", "p3"];
        let value = json!({"members": members, "voters": ["p2", "p3"], "reports": reports});
        serde_json::from_value(value).unwrap()
    }

    fn clauses(missing: Vec<Shortfall>) -> String {
        missing.into_iter().map(|it| it.what).collect::<Vec<_>>().join("; ")
    }

    #[test]
    fn the_standbys_stream_and_are_synchronous_again() {
        let before = baseline(json!({}));
        let quorum = ("config", Some(json!({"synchronous_mode": "quorum"})));
        let one = ("sync", Some(json!({"leader": "p1", "sync_standby": "p2"})));
        let stopped = |key: &'static str| (key, Some(json!({"state": "stopped"})));
        for (changes, held_back, expected) in [
            (vec![], None, ""),
            (vec![stopped("members/p4")], None, ""),
            (vec![("leader", None)], None, "no member has the leader lock"),
            (vec![stopped("members/p3")], None, "p3 does not stream (state: stopped)"),
            (vec![("members/p3", None)], None, "the agent of p3 does not run"),
            (vec![quorum.clone(), one.clone()], None, "1 of 2 synchronous standbys are there"),
            (vec![quorum, one, stopped("members/p3")], Some("p3"), ""),
        ] {
            let held_back = held_back.map(MemberName::from);
            let (before, held_back) = (&before, held_back.as_ref());
            let expectation = Expectation { before, change: DataChange::Return, held_back };
            assert_eq!(clauses(expectation.missing_standbys(&cluster(&changes))), expected);
        }
    }

    /// Each number is the bytes copied at one look; 0: the copy has failed.
    #[test]
    fn a_copy_that_begins_again_and_again_is_no_progress() {
        let before = baseline(json!({}));
        let expectation =
            Expectation { before: &before, change: DataChange::Return, held_back: None };
        for (looks, expected) in [
            (vec![1, 2, 2, 2, 2, 3], true),
            (vec![1, 0], false),
            (vec![5, 0, 1, 0, 1], true),
            (vec![1, 0, 1, 0, 1, 0, 1], false),
            (vec![5, 1, 5, 1, 5, 1, 5], false),
        ] {
            let (mut attempts, mut is_at_work) = (Attempts::new(), false);
            for &copied_bytes in &looks {
                let state = if copied_bytes == 0 { "stopped" } else { "creating replica" };
                let mut view = cluster(&[("members/p3", Some(json!({"state": state})))]);
                view.members.iter_mut().for_each(|member| {
                    member.data.copy_progress = Some(CopyProgress {
                        copied_bytes,
                        total_bytes: None,
                        remaining_seconds: None,
                        step: None,
                    });
                });
                is_at_work = expectation.is_standby_at_work(&view, &mut attempts);
            }
            assert_eq!(is_at_work, expected, "{looks:?}");
        }
    }

    /// Only p2 had a copy of the failover slot.
    #[test]
    fn the_slots_and_the_archive_are_as_before() {
        let cdc = json!([{"name": "cdc", "database": "shop", "is_failover": true}]);
        let (none, upgrade, back) =
            (json!([]), DataChange::Upgrade { from: 17 }, DataChange::Return);
        for (change, archived, archives, on_leader, on_standby, expected) in [
            (upgrade, "off", "off", &cdc, &cdc, ""),
            (upgrade, "off", "off", &cdc, &none, "p2 lacks the slot cdc"),
            (upgrade, "off", "off", &none, &none, "the leader p1 lacks the slot cdc"),
            (back, "working", "working", &none, &none, ""),
            (back, "failing", "failing", &none, &none, ""),
            (back, "working", "off", &none, &none, "p1 does not archive its WAL"),
            (back, "unproven", "failing", &none, &none, "p1 fails to archive its WAL"),
            (
                back,
                "working",
                "unproven",
                &none,
                &none,
                "p1 has not archived a segment of its new WAL",
            ),
        ] {
            let reports = |archiving: &str, p1: &Value, p2: &Value| json!({"p1": {"archiving": archiving, "slots": p1}, "p2": {"slots": p2}, "p3": {}});
            let before = baseline(reports(archived, &cdc, &cdc));
            let now: Reports =
                serde_json::from_value(reports(archives, on_leader, on_standby)).unwrap();
            let expectation = Expectation { before: &before, change, held_back: None };
            assert_eq!(
                clauses(expectation.missing_slots_and_archive(&now, &cluster(&[]))),
                expected
            );
        }
    }
}

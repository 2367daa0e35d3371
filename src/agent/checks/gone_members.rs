//! Notes since when members are missing, which the DCS forgets with their records.

use hathi_dcs::{ClusterView, MemberName, timestamp};
use hathi_model::problem::{Problem, ProblemKind};
use std::collections::BTreeMap;

/// Time in seconds that a new Pod has to start its agent. Its volume may have to move to another node.
const POD_START_SECONDS: i64 = 120;

/// Each member that this agent has seen, and when it first missed its record, in seconds since 1970.
#[derive(Default)]
pub struct GoneMembers(BTreeMap<MemberName, Option<i64>>);

impl GoneMembers {
    /// Returns the problems of the cluster's members. A member counts as long as the leader keeps its slot. The member
    /// `me` is never gone: after an outage of the store, it may read the cluster before its record is back.
    pub fn problems(&mut self, view: &ClusterView, me: &MemberName, now: i64) -> Vec<Problem> {
        self.0.retain(|name, _| {
            view.member(name).is_some() || view.status.retain_slots.contains(&name.slot_name())
        });
        self.0.values_mut().for_each(|since| *since = since.or(Some(now)));
        self.0.extend(view.members.iter().map(|member| (member.name.clone(), None)));
        self.0.remove(me);
        // The embedded store knows better.
        if let Some(mut store) = view.store.clone() {
            // Of two servers with this name, the one that is gone is a predecessor, which an operator has to remove.
            let mut own = store.servers.iter_mut().filter(|server| server.name == me.as_str());
            if let (Some(server), None) = (own.next(), own.next()) {
                server.gone_since = None;
            }
            let problem =
                |what: String| Problem::gone(ProblemKind::DcsVoters, &what, &store.gone_names());
            return Vec::from_iter(store.problem().map(problem));
        }
        let gone = self.0.iter().filter_map(|(name, since)| {
            let since = (*since)?;
            let is_starting = view.pending_pods.is_some() && now - since < POD_START_SECONDS;
            let is_planned = is_starting || view.is_removed(&name.slot_name());
            (!is_planned)
                .then(|| (name.as_str(), format!("{name} is gone since {}", timestamp::utc(since))))
        });
        let (names, clauses): (Vec<_>, Vec<_>) = gone.unzip();
        let problem = || Problem::gone(ProblemKind::MemberGone, &clauses.join(", "), &names);
        Vec::from_iter((!names.is_empty()).then(problem))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Version, ViewBuilder};

    #[test]
    fn a_member_is_gone_until_it_is_back_or_its_slot_is_dropped() {
        let mut gone = GoneMembers::default();
        for (now, has_record, has_slot, since) in [
            (1, true, true, None),
            (2, false, true, Some("00:00:02")),
            (3, false, true, Some("00:00:02")),
            (4, true, true, None),
            (5, false, true, Some("00:00:05")),
            (6, false, false, None),
        ] {
            let mut view = ViewBuilder::default();
            view.put(if has_record { "members/db-2" } else { "other" }, "{}", Version(1));
            view.put(
                if has_slot { "status" } else { "other" },
                r#"{"retain_slots":["db_2"]}"#,
                Version(1),
            );
            let what =
                gone.problems(&view.build(), &"me".into(), now).pop().map(|problem| problem.what);
            assert_eq!(
                what,
                since.map(|time| format!("db-2 is gone since 1970-01-01 {time} UTC")),
                "{now}"
            );
        }
    }

    #[test]
    fn the_advice_names_the_command_that_ends_the_problem() {
        let mut gone = GoneMembers::default();
        let mut problems = |key: &str, value: &str| {
            let mut view = ViewBuilder::default();
            view.put(key, value, Version(1));
            view.put("status", r#"{"retain_slots":["db_2"]}"#, Version(1));
            gone.problems(&view.build(), &"me".into(), 0)
        };
        assert_eq!(problems("members/db-2", "{}"), []);
        assert!(problems("config", "{}")[0].advice.contains("`hathi ctl dcs remove db-2`"));
        assert_eq!(problems("operation", r#"{"removed_members":{"db-2":{"at":""}}}"#), []);
    }

    #[test]
    fn only_a_pod_that_does_not_start_is_gone() {
        let mut gone = GoneMembers::default();
        for (what, now, has_record, pending_pods, is_gone) in [
            ("it runs", 0, true, "", false),
            ("it is deleted", 1, false, "", false),
            ("its new Pod starts", 100, false, "db-2", false),
            ("its new Pod does not start", 200, false, "db-1,db-2", true),
            ("the cluster was scaled down", 300, false, "db-1", false),
        ] {
            let mut view = ViewBuilder::default();
            view.put(if has_record { "members/db-2" } else { "other" }, "{}", Version(1));
            view.put("status", r#"{"retain_slots":["db_2"]}"#, Version(1));
            view.put(ClusterView::PENDING_PODS_KEY, pending_pods, Version(0));
            let problems = gone.problems(&view.build(), &"me".into(), now);
            assert_eq!(problems.len(), usize::from(is_gone), "{what}");
        }
    }

    #[test]
    fn a_member_never_reports_itself_as_gone() {
        let store = r#"{"servers":[{"name":"db2","gone_since":1}]}"#;
        for (me, count) in [("db1", 1), ("db2", 0)] {
            let mut gone = GoneMembers::default();
            let mut problems = |key: &str, value: &str| {
                let mut view = ViewBuilder::default();
                view.put(key, value, Version(1));
                view.put("status", r#"{"retain_slots":["db2"]}"#, Version(1));
                gone.problems(&view.build(), &me.into(), 0).len()
            };
            assert_eq!(problems("members/db2", "{}"), 0, "{me}");
            assert_eq!(
                (problems("config", "{}"), problems("store", store)),
                (count, count),
                "{me}"
            );
        }
    }
}

//! Notes since when members are missing, which the DCS forgets with their records. (HA-391)

use hathi_dcs::{ClusterView, MemberName, timestamp};
use hathi_model::problem::{Problem, ProblemKind};
use std::collections::BTreeMap;

/// Each member that this agent has seen, and when it first missed its record, in seconds since 1970.
#[derive(Default)]
pub struct GoneMembers(BTreeMap<MemberName, Option<i64>>);

impl GoneMembers {
    /// Returns the problems of the cluster's members. A member counts as long as the leader keeps its slot.
    pub fn problems(&mut self, view: &ClusterView, now: i64) -> Vec<Problem> {
        self.0.retain(|name, _| {
            view.member(name).is_some() || view.status.retain_slots.contains(&name.slot_name())
        });
        self.0.values_mut().for_each(|since| *since = since.or(Some(now)));
        self.0.extend(view.members.iter().map(|member| (member.name.clone(), None)));
        // The embedded store knows better.
        let what = match &view.store {
            Some(store) => {
                return Vec::from_iter(
                    store.problem().map(|what| Problem::new(ProblemKind::DcsVoters, &what)),
                );
            }
            None => self.0.iter().filter_map(|(name, since)| {
                Some(format!("{name} is gone since {}", timestamp::utc((*since)?)))
            }),
        };
        let what = what.collect::<Vec<_>>().join(", ");
        Vec::from_iter((!what.is_empty()).then(|| Problem::new(ProblemKind::MemberGone, &what)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Version, ViewBuilder};

    /// Proves HA-391.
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
            let what = gone.problems(&view.build(), now).pop().map(|problem| problem.what);
            assert_eq!(
                what,
                since.map(|time| format!("db-2 is gone since 1970-01-01 {time} UTC")),
                "{now}"
            );
        }
    }
}

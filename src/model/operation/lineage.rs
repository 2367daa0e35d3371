//! Which data are the cluster's, and of which major version they are.
//!
//! ```text
//!  A, 15 ──upgrade──► B, 17 ──restore──► A, 15, with the mark of the restore ──upgrade──► C, 17
//! ```
//! An upgrade gives the data a new system identifier, and a restore gives them its mark. The later of the two records
//! decides. The HA cycle, the check of a new copy and the choice of the programs all ask here.

use super::{Operation, OperationKind, OperationStep, Operations};
use crate::restore::{AbandonedTimeline, Restore};
use crate::upgrade::{Generation, Upgrade};
use chrono::{DateTime, Utc};

impl Operations {
    /// Returns the last upgrade, unless a restore has replaced the data since.
    fn upgrade_in_force(&self) -> Option<&Upgrade> {
        self.last::<Upgrade>().filter(|upgrade| upgrade.is_in_force(self.last()))
    }

    /// Returns the data on both sides of each upgrade that was decided, the oldest first.
    pub fn generations(&self) -> Vec<Generation> {
        self.last::<Upgrade>().map(Upgrade::generations).unwrap_or_default()
    }

    /// True if a decided operation has replaced or made data with this system identifier.
    pub fn has_system_id(&self, system_id: &str) -> bool {
        let is_of_restore = |it: &Restore| it.system_id == system_id || it.result_id() == system_id;
        self.last::<Restore>().is_some_and(is_of_restore) || self.major_of(system_id).is_some()
    }

    /// Returns the kind of operation that has replaced these data. `origin`: the id of the restore whose mark they
    /// have.
    /// `None`: they are the cluster's, or have never been.
    pub fn replaced_by(&self, system_id: &str, origin: Option<&str>) -> Option<OperationKind> {
        let missed = self.last::<Restore>().filter(|it| origin != Some(it.id.as_str()));
        let is_before_restore = match self.upgrade_in_force() {
            Some(upgrade) if upgrade.has_replaced(system_id) => {
                return Some(OperationKind::Upgrade);
            }
            // A rollback returns to the identifier that the data had before and after the restore.
            Some(upgrade) if upgrade.system_ids().0 == system_id => {
                missed.is_some_and(|restore| restore.result_id() == system_id)
            }
            Some(_) | None => missed.is_some() && self.has_system_id(system_id),
        };
        is_before_restore.then_some(OperationKind::Restore)
    }

    /// Returns the major version of data with this system identifier; `None`: no upgrade has read or made them.
    pub fn major_of(&self, system_id: &str) -> Option<u32> {
        self.generations().iter().find(|it| it.system_id == system_id).map(|it| it.major)
    }

    /// Returns the major version of the cluster's data; `None`: it was never upgraded, and `bin_dir` decides.
    pub fn major(&self) -> Option<u32> {
        if let Some(upgrade) = self.upgrade_in_force() {
            return Some(upgrade.major());
        }
        // Only a backup from the other side of an upgrade changes the version.
        let restore = self.last::<Restore>()?;
        self.major_of(restore.result_id()).or_else(|| self.major_of(&restore.system_id))
    }

    /// Returns the timelines that restores, upgrades and rollbacks have ended, the oldest first.
    pub fn abandoned(&self) -> Vec<AbandonedTimeline> {
        let mut all = self.last::<Restore>().map(|it| it.abandoned.clone()).unwrap_or_default();
        for ended in self.last::<Upgrade>().into_iter().flat_map(|it| &it.abandoned) {
            if !all.contains(ended) {
                all.push(ended.clone());
            }
        }
        all.sort_by_key(|it| it.until);
        all
    }

    /// Returns the major version that the cluster had at this time; `None`: its present one, or not known.
    pub fn major_at(&self, time: DateTime<Utc>) -> Option<u32> {
        let mut later = self.abandoned().into_iter().filter(|it| time < it.until);
        later.find_map(|it| self.major_of(&it.system_id))
    }

    /// Gives a new upgrade what the last one knows, because its record will replace that one.
    pub(super) fn pass_on(&self, next: &mut Operation) {
        if let (Operation::Upgrade(next), Some(last)) = (next, self.last::<Upgrade>()) {
            (next.earlier, next.abandoned) = (last.generations(), last.abandoned.clone());
        }
    }

    /// Ends what is open of the last upgrade, in the write that decides this restore.
    pub(super) fn close_upgrade(&mut self, restore: &Restore) {
        let Some(Operation::Upgrade(upgrade)) = self.decided.get_mut(&OperationKind::Upgrade)
        else {
            return;
        };
        // The restore replaces the data of that member, too.
        upgrade.request.held_back = None;
        if restore.result_id() != upgrade.system_ids().0 {
            // The writes that a rollback has discarded stay until the operator gives them up.
            let end =
                if upgrade.is_rolled_back { OperationStep::Done } else { OperationStep::Finished };
            upgrade.step = upgrade.step.max(end);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operation::OperationRecord;
    use serde_json::json;

    /// The true properties of one data directory.
    #[derive(Clone, Debug, PartialEq, Eq)]
    struct Data {
        system_id: String,
        origin: Option<String>,
        major: u32,
    }

    /// The records of a cluster, and all data that it has had. The last ones are the present ones.
    #[derive(Clone)]
    struct Walk {
        records: Operations,
        data: Vec<Data>,
        /// The data of the member that is held back.
        held_back: Option<Data>,
    }

    impl Walk {
        fn present(&self) -> Data {
            self.data.last().cloned().unwrap()
        }

        fn step_to<R: OperationRecord>(&mut self, id: &str, change: impl FnOnce(&mut R)) {
            let changed = self.records.advance(id, |record: &mut R| {
                change(record);
                Ok(())
            });
            assert_eq!(changed.err().map(|why| why.to_string()), None);
        }

        fn upgrade(mut self) -> Self {
            use OperationStep::{Analyzing, Done, Finished, Running, Starting};
            if let Some(last) = self.records.last::<Upgrade>().map(|it| it.id.clone()) {
                self.step_to(&last, |it: &mut Upgrade| it.step = Finished);
            }
            let (old, id) = (self.present(), self.data.len().to_string());
            let new = Data { system_id: format!("7{id}"), major: old.major + 1, ..old.clone() };
            let record = json!({
                "id": id, "step": "checking", "leader": "a", "system_id": old.system_id,
                "to": new.major, "held_back": "b", "checks": {"a": {"from": old.major}},
                "bundle": {"bytes": 1, "sha256": "", "system_id": new.system_id},
            });
            self.records.begin(Upgrade::parse(&record).unwrap()).unwrap();
            for step in [Running, Starting, Analyzing, Done] {
                self.step_to(&id, |it: &mut Upgrade| it.step = step);
            }
            self.held_back = Some(old);
            self.data.push(new);
            self
        }

        fn roll_back(mut self) -> Option<Self> {
            use OperationStep::{Analyzing, Done, Starting};
            let last = self.records.last::<Upgrade>()?.clone();
            assert_eq!(last.request.held_back.is_some(), self.held_back.is_some());
            self.data.push(self.held_back.take()?);
            for step in [Starting, Analyzing, Done] {
                self.step_to(&last.id, |it: &mut Upgrade| {
                    (it.is_rolled_back, it.step, it.request.held_back) = (true, step, None);
                });
            }
            Some(self)
        }

        fn restore(mut self, backup: &Data) -> Self {
            let id = self.data.len().to_string();
            let record = json!({
                "id": id, "step": "checking", "member": "a", "system_id": self.present().system_id,
                "restored_id": backup.system_id,
            });
            self.records.begin(Restore::parse(&record).unwrap()).unwrap();
            for step in [OperationStep::Running, OperationStep::Starting, OperationStep::Done] {
                self.step_to(&id, |it: &mut Restore| it.step = step);
            }
            self.held_back = None;
            self.data.push(Data { origin: Some(id), ..backup.clone() });
            self
        }

        /// Checks this state, and each one that follows within so many operations.
        fn explore(&self, depth: usize) {
            let (present, records) = (self.present(), &self.records);
            for data in &self.data {
                let replaced = records.replaced_by(&data.system_id, data.origin.as_deref());
                assert_eq!(replaced.is_none(), *data == present, "{data:?} of {:?}", self.data);
            }
            assert_eq!(records.replaced_by("9", None), None, "the data of another cluster");
            assert_eq!(records.major(), records.last::<Upgrade>().map(|_| present.major));
            if let Some(depth) = depth.checked_sub(1) {
                let restores = self.data.iter().map(|backup| self.clone().restore(backup));
                let others = [Some(self.clone().upgrade()), self.clone().roll_back()];
                restores.chain(others.into_iter().flatten()).for_each(|it| it.explore(depth));
            }
        }
    }

    /// After every sequence of five upgrades, rollbacks and restores of any earlier state, exactly the present data are
    /// the cluster's, and their version is known.
    #[test]
    fn every_sequence_leaves_exactly_one_kind_of_data() {
        let first = Data { system_id: "70".into(), origin: None, major: 15 };
        Walk { records: Operations::default(), data: vec![first], held_back: None }.explore(5);
    }
}

//! The situation of a member: the one place that orders what a cycle deals with.
//!
//! The first situation that applies decides the cycle. Some of them can also pass the cycle on, because they have put
//! right what they found, or have asked and found nothing to do. Then the next one that applies decides.
//! docs/internals/cycle.md shows the order, and a test holds the page to it.

use hathi_model::decision::Lock;

/// The situations, from the most urgent one to the ordinary ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Situation {
    /// Another agent has this member's name, or may have it.
    NameTaken,
    /// The DCS looked outdated, and a second read showed something else.
    ViewChanged,
    /// The DCS is older than the members, or empty. May pass on.
    OutdatedDcs,
    /// The operator controls PostgreSQL. Passes on, and the later situations then do what remains of them.
    Paused,
    /// The pause has just ended, so all earlier conclusions are checked again. Passes on.
    PauseEnded,
    /// A task runs: it goes on, or is cancelled because the lock was lost.
    TaskRuns,
    /// The DCS does not answer, or did not confirm the lock.
    DcsOutage,
    /// This member has a part in a restore or in a major upgrade.
    Operation,
    /// The DCS lacks records, and the owner of the lock writes them again. Passes on.
    MissingRecords,
    /// pg_rewind began to write, and did not finish.
    UnfinishedRewind,
    /// PostgreSQL does not accept connections yet. Passes on for a standby that is stuck.
    Starting,
    /// A start has ended, and was not judged yet. Passes on if it has succeeded.
    StartEnded,
    /// The data directory is empty, or cannot be read.
    NoData,
    /// The system identifier is not known to be the cluster's. Passes on if the cluster has none yet.
    ForeignData,
    /// PostgreSQL does not run.
    Down,
    /// PostgreSQL runs, and this member owns the leader lock.
    Leader,
    /// PostgreSQL runs, and no member owns the lock.
    Election,
    /// PostgreSQL runs, and the DCS says that the lock is not this member's any more.
    LockLost,
    /// PostgreSQL runs, and another member owns the lock.
    Follower,
}

/// What the situation follows from. A cycle that could not read the DCS knows none of the first five.
#[derive(Clone, Debug)]
pub struct Facts {
    pub is_name_taken: bool,
    pub has_operation_part: bool,
    pub has_view_changed: bool,
    pub is_dcs_outdated: bool,
    pub has_pause_ended: bool,
    pub is_paused: bool,
    pub has_task: bool,
    pub lock: Lock,
    pub lacks_records: bool,
    pub has_unfinished_rewind: bool,
    pub is_starting: bool,
    pub is_start_pending: bool,
    pub has_data: bool,
    /// The data directory has the system identifier that the DCS shows.
    pub has_cluster_id: bool,
    pub is_alive: bool,
}

/// Returns the first situation that applies. `after`: the one that has passed the cycle on.
pub fn situation(facts: &Facts, after: Option<Situation>) -> Situation {
    use Situation::*;
    // A restore or an upgrade controls PostgreSQL also in a pause, and it resets the records of the DCS on purpose.
    let is_ordinary = !facts.has_operation_part;
    let order = [
        (NameTaken, facts.is_name_taken),
        (ViewChanged, is_ordinary && facts.has_view_changed),
        (OutdatedDcs, is_ordinary && facts.is_dcs_outdated && !facts.has_task),
        (Paused, is_ordinary && facts.is_paused),
        (PauseEnded, is_ordinary && facts.has_pause_ended),
        (TaskRuns, facts.has_task),
        (DcsOutage, matches!(facts.lock, Lock::Unseen { .. })),
        (Operation, facts.has_operation_part),
        (MissingRecords, facts.lacks_records && matches!(facts.lock, Lock::Mine { .. })),
        (UnfinishedRewind, facts.has_unfinished_rewind && !facts.is_paused),
        (Starting, facts.is_starting && !facts.is_paused),
        (StartEnded, facts.is_start_pending && !facts.is_paused),
        (NoData, !facts.has_data),
        (ForeignData, !facts.has_cluster_id),
        (Down, !facts.is_alive),
    ];
    let first = order.into_iter().find(|(it, applies)| *applies && Some(*it) > after);
    match (first, &facts.lock) {
        (Some((situation, _)), _) => situation,
        (None, Lock::Mine { .. }) => Leader,
        (None, Lock::Free) => Election,
        (None, Lock::Lost { .. }) => LockLost,
        (None, Lock::Other { .. }) => Follower,
        (None, Lock::Unseen { .. }) => DcsOutage,
    }
}

#[cfg(test)]
mod tests {
    use super::Situation::*;
    use super::*;
    use crate::tests::page::{rows, variants};
    use hathi_dcs::Millis;

    const MINE: Lock = Lock::Mine { until: Millis(1) };
    const UNSEEN: Lock = Lock::Unseen { until: None };

    const LEADER: Facts = Facts {
        is_name_taken: false,
        has_operation_part: false,
        has_view_changed: false,
        is_dcs_outdated: false,
        has_pause_ended: false,
        is_paused: false,
        has_task: false,
        lock: MINE,
        lacks_records: false,
        has_unfinished_rewind: false,
        is_starting: false,
        is_start_pending: false,
        has_data: true,
        has_cluster_id: true,
        is_alive: true,
    };

    /// Returns the situations that a cycle would go through if each passed it on.
    fn path(facts: &Facts) -> Vec<Situation> {
        let next = |last: &Situation| Some(situation(facts, Some(*last))).filter(|it| it > last);
        std::iter::successors(Some(situation(facts, None)), next).collect()
    }

    #[test]
    fn the_first_situation_that_applies_decides() {
        type Change = fn(&mut Facts);
        let table: [(Change, &[Situation]); 15] = [
            (|_| {}, &[Leader]),
            (|it| it.lock = Lock::Free, &[Election]),
            (|it| it.lock = Lock::Lost { holder: None }, &[LockLost]),
            (|it| it.lock = Lock::Other { holder: "b".into() }, &[Follower]),
            (|it| (it.lock, it.has_task) = (UNSEEN, true), &[TaskRuns, DcsOutage]),
            (|it| (it.is_name_taken, it.has_task) = (true, true), &[NameTaken, TaskRuns, Leader]),
            (
                |it| (it.is_dcs_outdated, it.is_paused) = (true, true),
                &[OutdatedDcs, Paused, Leader],
            ),
            (|it| (it.is_dcs_outdated, it.has_task) = (true, true), &[TaskRuns, Leader]),
            (|it| (it.has_operation_part, it.is_paused) = (true, true), &[Operation, Leader]),
            (|it| (it.has_operation_part, it.is_dcs_outdated) = (true, true), &[Operation, Leader]),
            (|it| (it.has_operation_part, it.lock) = (true, UNSEEN), &[DcsOutage, Operation]),
            (|it| (it.lacks_records, it.lock) = (true, Lock::Free), &[Election]),
            (|it| (it.is_starting, it.is_paused) = (true, true), &[Paused, Leader]),
            (|it| (it.has_unfinished_rewind, it.is_paused) = (true, true), &[Paused, Leader]),
            (
                |it| {
                    (it.has_view_changed, it.has_pause_ended) = (true, true);
                    (it.lacks_records, it.has_unfinished_rewind) = (true, true);
                    (it.is_starting, it.is_start_pending) = (true, true);
                    (it.has_data, it.has_cluster_id, it.is_alive) = (false, false, false);
                },
                &[
                    ViewChanged,
                    PauseEnded,
                    MissingRecords,
                    UnfinishedRewind,
                    Starting,
                    StartEnded,
                    NoData,
                    ForeignData,
                    Down,
                    Leader,
                ],
            ),
        ];
        for (change, expected) in table {
            let mut facts = LEADER;
            change(&mut facts);
            assert_eq!(path(&facts), expected, "{facts:?}");
        }
    }

    #[test]
    fn the_page_shows_the_situations_in_their_order() {
        assert_eq!(rows("Situation", 1).concat(), variants("Situation"));
    }
}

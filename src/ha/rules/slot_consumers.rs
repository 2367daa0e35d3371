//! Consumers that are ahead of a new primary.
//!
//! A consumer continues from its own position, which has no timeline. If it has read WAL that a failover has lost,
//! PostgreSQL skips the commits of the new timeline up to that position, without an error. Only failover slots make a
//! consumer wait for the standbys, and only while there are standbys, so every declared slot is watched.

use crate::rules::slot_loss::{self, is_in_status};
use crate::rules::timeline_history::SWITCHOVER;
use hathi_dcs::{ClusterView, Lsn, Millis};
use hathi_model::ha_settings::HaSettings;
use hathi_model::observation::{ConsumerPosition, Observation, ServerStatus};
use hathi_model::slot_conditions::{SlotCondition, SlotConditions};
use hathi_model::testing::mutation::{Mutation, is_mutated};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Shortest time in milliseconds between two looks for a consumer after a promotion.
const FIRST_RECHECK_MS: u64 = 200;

/// What is known of the consumer of one slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Consumer {
    /// This server is a standby. The consumer has confirmed the position of the copy here, and the published one.
    Elsewhere { copy: Option<Lsn>, published: Option<Lsn> },
    /// It has not read from this primary, so it has no right to a position after `switch`.
    Expected { switch: Lsn },
    /// It has had `position`, which this primary's history left at `switch`. The loss is not recorded yet.
    Ahead { position: Lsn, switch: Lsn },
    /// Its position belongs to this primary's timeline, or its loss is recorded.
    Judged,
}

/// The consumers of the declared logical slots.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ConsumerWatch {
    by_slot: BTreeMap<String, Consumer>,
    /// The time of the last observation of this server as a standby.
    standby_at: Option<Millis>,
}

impl ConsumerWatch {
    /// True if [`Self::update`] needs the history of this primary, which it does once after a promotion.
    pub fn needs_history(&self, settings: &HaSettings) -> bool {
        slot_loss::declared(settings).any(|(name, _)| {
            matches!(self.by_slot.get(name), None | Some(Consumer::Elsewhere { .. }))
        })
    }

    /// Notes the positions, and returns a warning for each consumer that is now found to be ahead. `switches`: the
    /// positions at which the timelines of this primary begin, in their order; `None`: they were not read.
    pub fn update(
        &mut self,
        settings: &HaSettings,
        view: &ClusterView,
        pg: &Observation,
        switches: Option<&[Lsn]>,
    ) -> Vec<String> {
        let mut before = std::mem::take(&mut self.by_slot);
        let mut warnings = Vec::new();
        for (name, _) in slot_loss::declared(settings) {
            let (known, seen) = (before.remove(name), pg.replication.consumers.get(name).copied());
            let mut next = match pg.server {
                ServerStatus::Standby(_) => Some(Consumer::Elsewhere {
                    copy: seen.map(|it| it.confirmed),
                    published: view
                        .status
                        .slots
                        .get(name)
                        .copied()
                        .filter(|_| is_in_status(view, name)),
                }),
                ServerStatus::Primary { .. } => judge(known, seen, switches, view),
                ServerStatus::Down | ServerStatus::Starting | ServerStatus::Unresponsive(_) => {
                    known
                }
            };
            if let Some(Consumer::Ahead { position, switch }) = next {
                let condition = slot_loss::recorded(view, pg).remove(name);
                if condition.is_some_and(|it| it != SlotCondition::Kept) {
                    next = Some(Consumer::Judged);
                } else if next != known {
                    warnings.push(format!(
                        "the consumer of the slot {name} has reached {position}, and a failover has lost the WAL after \
                         {switch}: the consumer may have rows that the cluster lacks, and may skip later ones"
                    ));
                }
            }
            self.by_slot.extend(next.map(|consumer| (name.clone(), consumer)));
        }
        warnings
    }

    /// Returns when a new primary should look again. Most consumers return within seconds, and only the connection of one
    /// shows its position, so the intervals begin short and grow to `loop_wait`.
    pub fn next_look(&mut self, settings: &HaSettings, now: Millis) -> Option<Millis> {
        if self.by_slot.values().any(|it| matches!(it, Consumer::Elsewhere { .. })) {
            self.standby_at = Some(now);
        }
        let is_expected = self.by_slot.values().any(|it| matches!(it, Consumer::Expected { .. }));
        let interval_ms = (now.since(self.standby_at?) / 8).max(FIRST_RECHECK_MS);
        (is_expected && interval_ms < settings.timing.loop_wait_ms()).then(|| now.plus(interval_ms))
    }

    /// Returns these conditions, with the slot of each consumer that is ahead as lost.
    pub fn with_losses(&self, mut conditions: SlotConditions) -> SlotConditions {
        for (name, condition) in &mut conditions {
            let is_ahead = matches!(self.by_slot.get(name), Some(Consumer::Ahead { .. }));
            if is_ahead && *condition == SlotCondition::Kept {
                *condition = SlotCondition::Lost;
            }
        }
        conditions
    }
}

/// Judges one consumer on a primary. `seen`: `None` if the slot is missing, which is a loss of its own.
fn judge(
    known: Option<Consumer>,
    seen: Option<ConsumerPosition>,
    switches: Option<&[Lsn]>,
    view: &ClusterView,
) -> Option<Consumer> {
    let switch = match (known, switches) {
        (Some(Consumer::Ahead { .. } | Consumer::Judged), _) => return known,
        (Some(Consumer::Expected { switch }), _) => switch,
        (None | Some(Consumer::Elsewhere { .. }), None) => return known,
        (_, Some([])) => return Some(Consumer::Judged),
        // The agent has started beside a primary, where the consumer may have read and connected again since.
        (None, Some(&[.., last])) if seen.is_some_and(|it| it.confirmed <= last) => last,
        (None, Some(_)) => return Some(Consumer::Judged),
        (Some(Consumer::Elsewhere { copy, published }), Some(&[ref earlier @ .., last])) => {
            let position = copy.max(published);
            if let Some(position) = position.filter(|it| *it > last) {
                return Some(Consumer::Ahead { position, switch: last });
            }
            // A consumer may have stayed away since an earlier failover. A copy alone lags too much to show that.
            let is_missed = |switch: &Lsn| {
                let mut rows = view.history.entries.iter();
                Some(*switch) >= position
                    && published.is_some()
                    && !rows
                        .any(|row| row.switch_lsn == *switch && row.reason.starts_with(SWITCHOVER))
            };
            earlier.iter().copied().find(is_missed).unwrap_or(last)
        }
    };
    let requested = |it: &ConsumerPosition| {
        it.requested.filter(|_| !is_mutated(Mutation::SlotSpeaksForConsumer))
    };
    Some(match seen.map(|it| (requested(&it), it.confirmed)) {
        Some((Some(position), _)) if position > switch => Consumer::Ahead { position, switch },
        Some((None, confirmed)) if confirmed <= switch => Consumer::Expected { switch },
        Some(_) | None => Consumer::Judged,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::History;

    #[test]
    fn a_new_primary_looks_often_only_while_a_consumer_is_expected() {
        let (settings, _) = crate::tests::harness::Scenario::leader().facts();
        let mut watch = ConsumerWatch::default();
        let expected = Consumer::Expected { switch: Lsn(1) };
        for (consumer, now, next) in [
            (expected, 0, None),
            (Consumer::Elsewhere { copy: None, published: None }, 1_000, None),
            (expected, 1_100, Some(1_300)),
            (expected, 9_000, Some(10_000)),
            (Consumer::Judged, 10_000, None),
            (expected, 1_000_000, None),
        ] {
            watch.by_slot.insert("cdc".to_owned(), consumer);
            assert_eq!(watch.next_look(&settings, Millis(now)), next.map(Millis), "{now}");
        }
    }

    /// The timelines begin at 100 by a failover, at 200 by a switchover, and at 300.
    #[test]
    fn a_consumer_is_compared_with_the_first_promotion_that_it_has_missed() {
        use Consumer::{Ahead, Expected, Judged};
        let history = History::parse(r#"[[1,100,"failover"],[2,200,"switchover (x)"]]"#);
        let view = ClusterView { history, ..ClusterView::default() };
        let elsewhere = |copy, published: Option<u64>| {
            Some(Consumer::Elsewhere { copy: Some(Lsn(copy)), published: published.map(Lsn) })
        };
        let ahead = |position, switch| Ahead { position: Lsn(position), switch: Lsn(switch) };
        let expected = Expected { switch: Lsn(300) };
        for (known, confirmed, requested, verdict) in [
            (elsewhere(250, Some(260)), 250, None, expected),
            (elsewhere(250, Some(300)), 400, Some(300), Judged),
            (elsewhere(250, Some(260)), 400, Some(301), ahead(301, 300)),
            (elsewhere(250, Some(350)), 250, None, ahead(350, 300)),
            (elsewhere(350, None), 350, None, ahead(350, 300)),
            (elsewhere(50, Some(60)), 50, Some(150), ahead(150, 100)),
            (elsewhere(50, Some(150)), 50, Some(250), Judged),
            (elsewhere(50, None), 50, Some(150), Judged),
            (Some(expected), 250, Some(0), Judged),
            (Some(expected), 400, None, Judged),
            (Some(expected), 400, Some(350), ahead(350, 300)),
            (Some(Judged), 400, Some(350), Judged),
            (None, 250, None, expected),
            (None, 400, Some(350), Judged),
        ] {
            let seen =
                ConsumerPosition { confirmed: Lsn(confirmed), requested: requested.map(Lsn) };
            let judged = judge(known, Some(seen), Some(&[100, 200, 300].map(Lsn)), &view);
            assert_eq!(judged, Some(verdict), "{known:?}, {seen:?}");
        }
    }
}

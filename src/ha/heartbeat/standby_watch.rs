//! The primary counts the rounds in which the machine of a standby gives no sign of life.
//!
//! Nothing is decided here. The cycles compare the count with the WAL sender, and give a standby up by the usual steps.

use crate::events::Events;
use crate::heartbeat::Heartbeats;
use crate::loop_state::LoopState;
use crate::peers::has_sign_of_life;
use crate::rules::sync::is_same_name;
use futures::future::join_all;
use hathi_dcs::{ClusterView, Deadline, Member, MemberName};
use hathi_model::event::Event;
use hathi_model::fast_failover::{Obstacle, check_watched};
use hathi_model::ha_settings::HaSettings;
use hathi_model::observation::Observation;
use hathi_model::ports::Ports;
use hathi_model::settings::FastFailoverMode;
use std::collections::BTreeMap;

/// Missed rounds after which the primary asks the standby. A single one may be the jitter of its pings.
const ASK_ROUNDS: u64 = 2;
/// Missed rounds after which the cycles look at its WAL sender.
pub const SUSPECT_ROUNDS: u64 = ASK_ROUNDS + 1;

/// The watched standbys, each with the number of rounds that have begun since its last sign of life.
#[derive(Debug, Default)]
pub struct StandbyWatch(BTreeMap<MemberName, u64>);

impl StandbyWatch {
    /// Watches the standbys that the last cycle has seen streaming, unless it has given them up.
    pub fn update(&mut self, settings: &HaSettings, loop_state: &LoopState, pg: &Observation) {
        let before = std::mem::take(&mut self.0);
        let Some((view, _)) = &loop_state.view else { return };
        let streaming = || pg.replication.senders.iter().filter(|sender| sender.streaming);
        let is_needed = settings.fast_failover == FastFailoverMode::On
            && !settings.pause
            && pg.is_primary
            && loop_state.task.is_none()
            && view.leader_name() == Some(&settings.me)
            && streaming().any(|sender| matches!(sender.sync_state.as_str(), "sync" | "quorum"));
        if !is_needed || has_lasting_obstacle(view) {
            return;
        }
        let silent = loop_state.sync.silent_standbys();
        for name in view.members.iter().map(|member| &member.name) {
            let streams = streaming().any(|sender| is_same_name(&sender.name, name));
            if streams && *name != settings.me && !silent.contains(name) {
                self.0.insert(name.clone(), before.get(name).copied().unwrap_or(0));
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// True if each standby has been asked in vain.
    pub fn are_all_missed(&self) -> bool {
        self.0.values().all(|begun| *begun > ASK_ROUNDS)
    }

    pub fn names(&self) -> impl Iterator<Item = &MemberName> {
        self.0.keys()
    }

    pub fn note_sign_of_life(&mut self, name: &MemberName) {
        if let Some(begun) = self.0.get_mut(name) {
            *begun = 0;
        }
    }

    /// Returns the standbys that have missed at least this many whole rounds in a row, each with its number.
    pub fn missed(&self, at_least: u64) -> BTreeMap<MemberName, u64> {
        let all = self.0.iter().filter(|(_, begun)| **begun > at_least);
        all.map(|(name, begun)| (name.clone(), begun - 1)).collect()
    }

    fn begin_round(&mut self) {
        for begun in self.0.values_mut() {
            *begun = begun.saturating_add(1);
        }
    }
}

/// True if the standbys will send no pings until an operator changes something. The primary would have to ask them all
/// the time, which an idle cluster must not pay for.
fn has_lasting_obstacle(view: &ClusterView) -> bool {
    const PASSING: [Obstacle; 4] = [
        Obstacle::NoPrimary,
        Obstacle::NoSynchronousStandby,
        Obstacle::RecentFailover,
        Obstacle::Switchover,
    ];
    check_watched(view).is_err_and(|why| !PASSING.contains(&why.obstacle))
}

/// Counts one round, and asks the standbys whose pings are missing. Starts a cycle as long as one of them does not
/// answer.
pub async fn run_round(
    ports: &Ports,
    heartbeats: &Heartbeats,
    events: &Events,
    view: &ClusterView,
    end: Deadline,
) {
    let missed = {
        let mut state = heartbeats.state.lock();
        state.standby_watch.begin_round();
        state.standby_watch.missed(ASK_ROUNDS)
    };
    if missed.values().any(|rounds| *rounds >= SUSPECT_ROUNDS) {
        events.post(Event::Poke("a standby that does not answer"));
    }
    let mut requests = Vec::new();
    for member in &view.members {
        if missed.contains_key(&member.name) {
            requests.push(ask(ports, heartbeats, member, end));
        }
    }
    join_all(requests).await;
}

async fn ask(ports: &Ports, heartbeats: &Heartbeats, member: &Member, end: Deadline) {
    if has_sign_of_life(ports, member, end).await {
        heartbeats.state.lock().standby_watch.note_sign_of_life(&member.name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::harness::{Scenario, TestWorld};
    use crate::tests::synchronous::{leader, recorded};
    use futures::executor::block_on;
    use hathi_dcs::{FastFailoverRecord, Millis};
    use hathi_model::heartbeat::Ping;
    use hathi_model::settings::SynchronousMode;
    use std::sync::Arc;

    /// Returns a leader whose commits wait for b, with the heartbeats after a cycle. Every member publishes `obstacle`.
    fn watching(obstacle: Option<&str>, change: fn(&mut TestWorld)) -> (Scenario, Heartbeats) {
        let mut scene = leader(SynchronousMode::Priority, &[("b", 1000)]).set(|script| {
            script.settings.fast_failover = FastFailoverMode::On;
            script.view.sync = Some(recorded("a", &["b"], 0, 7));
            script.pg.replication.senders[0].sync_state = "sync".into();
            script.probes.clear();
            for member in &mut script.view.members {
                let obstacle = obstacle.map(str::to_owned);
                member.data.fast_failover = Some(FastFailoverRecord { obstacle });
            }
            change(script);
        });
        scene.loop_state.view = Some((Arc::new(scene.view()), Millis(0)));
        let (heartbeats, (settings, pg)) = (Heartbeats::default(), scene.facts());
        heartbeats.on_cycle_ended(&settings, &scene.loop_state, &pg);
        (scene, heartbeats)
    }

    #[test]
    fn only_a_lasting_obstacle_ends_the_watch() {
        let is_watched = |obstacle: Option<&str>, change: fn(&mut TestWorld)| {
            let (_, heartbeats) = watching(obstacle, change);
            let has_rounds = heartbeats.view_led_by(&"a".into()).is_some();
            let is_empty = heartbeats.state.lock().standby_watch.is_empty();
            has_rounds && !is_empty
        };
        assert!(is_watched(None, |_| {}));
        assert!(is_watched(Some("recent_failover"), |_| {}));
        assert!(is_watched(None, |it| it.view.sync = Some(recorded("a", &[], 0, 7))));
        assert!(!is_watched(Some("race_backoff"), |_| {}));
        assert!(!is_watched(None, |it| it.settings.fast_failover = FastFailoverMode::Observe));
        assert!(!is_watched(None, |it| it.pg.replication.senders[0].sync_state = "async".into()));
    }

    /// The clock does not move in this test.
    #[test]
    fn a_ping_or_an_answer_ends_the_count() {
        let (scene, heartbeats) = watching(None, |_| {});
        let ((events, mut queue), ports, view) = (Events::new(), scene.ports(), scene.view());
        let mut run = |rounds: u64| {
            for _ in 0..rounds {
                block_on(run_round(&ports, &heartbeats, &events, &view, Deadline(Millis(0))));
            }
            let cycles = std::iter::from_fn(|| queue.try_recv().ok()).count();
            (heartbeats.suspected_standbys().into_values().next(), cycles)
        };
        assert_eq!(run(3), (None, 0));
        assert_eq!(run(3), (Some(5), 3));
        heartbeats.answer(Some(Ping { from: "b".into(), has_missed: true }), Millis(0));
        assert_eq!(run(3), (None, 0));
        heartbeats.answer(Some(Ping { from: "b".into(), has_missed: false }), Millis(0));
        let _ = scene.set(|script| drop(script.heartbeats.insert("b", Default::default())));
        assert_eq!(run(20), (None, 0), "its agent answers, although it sends no pings");
    }
}

//! Tells the coordinator's leader what happens to the primary of this worker group.
//!
//! Only a planned stop waits for an announcement. The other ones follow from the snapshots, so no failover depends on
//! the coordinator. A failed announcement is not repeated, because the coordinator also reads the store.

use crate::ports::peers::HttpPeers;
use hathi_api::Snapshot;
use hathi_dcs::{
    CitusGroup, ClusterView, Dcs, Deadline, MemberData, Millis, Role, State, boottime,
};
use hathi_model::ha_settings::HaSettings;
use hathi_model::observation::{Observation, ServerStatus};
use hathi_model::task::Task;
use hathi_rest::citus::{CitusEvent, CitusEventKind};
use std::sync::Arc;
use tokio::sync::{Mutex, watch};

/// Time limit in milliseconds for each step but the wait for the pause.
const STEP_LIMIT_MS: u64 = 2_000;
/// The cooldown after the old primary has ended, in milliseconds. No session that still uses it can succeed.
const SHORT_COOLDOWN_MS: u64 = 100;

/// The state of this member, as far as the coordinator was told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// It does not lead, or its server is down.
    Silent,
    Promoting,
    /// It accepts writes.
    Writable,
    /// Its record says so too, and no task runs.
    Recorded,
    /// It announced its stop at this time.
    Stopping(Millis),
}

impl Stage {
    fn of(snapshot: &Snapshot, now: Millis) -> Self {
        let status = &snapshot.status;
        // A cycle has written the member record from its observation before it publishes its status.
        let is_recorded = is_writable(&status.postgres) && status.postgres.role == Role::Primary;
        match (snapshot.holds_lease(now), is_writable(&snapshot.postgres)) {
            (true, true) if is_recorded && status.task.is_none() => Self::Recorded,
            (true, true) => Self::Writable,
            (true, false) if status.task == Some(Task::Promote.name()) => Self::Promoting,
            (true, false) | (false, _) => Self::Silent,
        }
    }

    /// Moves to the stage that the snapshot shows. Returns the event that announces the move.
    fn advance(&mut self, snapshot: &Snapshot, now: Millis) -> Option<CitusEventKind> {
        let next = Self::of(snapshot, now);
        let event = match (*self, next) {
            // The task has ended, and has left the server running.
            (Self::Stopping(at), Self::Recorded) if snapshot.status.observed_at > at => {
                Some(CitusEventKind::CancelDemote)
            }
            (Self::Stopping(_), Self::Recorded | Self::Writable) => return None,
            (Self::Silent, Self::Promoting) => Some(CitusEventKind::BeforePromote),
            (Self::Silent | Self::Promoting, Self::Writable | Self::Recorded)
            | (Self::Writable, Self::Recorded) => Some(CitusEventKind::AfterPromote),
            _ => None,
        };
        *self = next;
        event
    }
}

/// Sends the events of one member of a worker group.
pub struct Announcer {
    group: CitusGroup,
    dcs: Arc<dyn Dcs>,
    peers: Arc<HttpPeers>,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    /// Locked while an event is under way, so that none overtakes another. With Patroni, a late `before_promote` would
    /// open a transaction that nothing ends.
    stage: Mutex<Stage>,
}

impl Announcer {
    pub fn new(
        group: CitusGroup,
        dcs: Arc<dyn Dcs>,
        peers: Arc<HttpPeers>,
        snapshots: watch::Receiver<Arc<Snapshot>>,
    ) -> Arc<Self> {
        Arc::new(Self { group, dcs, peers, snapshots, stage: Mutex::new(Stage::Silent) })
    }

    /// Announces what the snapshots show, until the task is aborted.
    pub async fn run(self: Arc<Self>) {
        let mut snapshots = self.snapshots.clone();
        while snapshots.changed().await.is_ok() {
            let mut stage = self.stage.lock().await;
            let snapshot = snapshots.borrow_and_update().clone();
            if let Some(kind) = stage.advance(&snapshot, boottime()) {
                self.announce(kind, &snapshot.settings, Deadline::in_ms(2 * STEP_LIMIT_MS)).await;
            }
        }
    }

    /// Announces the stop of this primary. Returns when the coordinator holds the writes to this group, when that has
    /// failed, or after `ttl`.
    pub async fn announce_stop(&self) {
        let mut snapshots = self.snapshots.clone();
        let snapshot = snapshots.borrow().clone();
        if !is_writable(&snapshot.postgres) {
            return;
        }
        let by = Deadline::in_ms(snapshot.settings.timing.ttl_ms());
        let announcement = async {
            let mut stage = self.stage.lock().await;
            *stage = Stage::Stopping(boottime());
            tracing::info!("waiting for the Citus coordinator to hold the writes to this group");
            self.announce(CitusEventKind::BeforeDemote, &snapshot.settings, by).await;
        };
        // A primary that has lost its lock must stop at once.
        tokio::select! {
            () = announcement => {}
            _ = snapshots.wait_for(|latest| latest.leader_until.is_none()) => {}
        }
    }

    async fn announce(&self, kind: CitusEventKind, settings: &HaSettings, by: Deadline) {
        let name = kind.as_str();
        match self.send(kind, settings, by).await {
            Ok(()) => tracing::info!("the Citus coordinator has answered {name}"),
            Err(why) => tracing::warn!("{name} to the Citus coordinator has failed: {why}"),
        }
    }

    async fn send(
        &self,
        kind: CitusEventKind,
        settings: &HaSettings,
        by: Deadline,
    ) -> Result<(), String> {
        let step = || by.earlier(Deadline::in_ms(STEP_LIMIT_MS));
        let groups = self.dcs.load_groups(Some(CitusGroup::COORDINATOR), step()).await;
        let groups = groups.map_err(|why| why.to_string())?;
        let leader = groups.get(&CitusGroup::COORDINATOR).and_then(ClusterView::leader_member);
        let leader = &leader.ok_or("group 0 has no leader")?.data;
        let api_url = leader.api_url.as_deref().ok_or("its leader has no api_url")?;
        let event = event_for(leader, kind, self.group, settings);
        if kind != CitusEventKind::BeforeDemote {
            return self.peers.announce_citus_event(api_url, &event, step()).await;
        }
        // The lock of a dead machine lasts for a while, and its silence would look like a slow pause.
        self.peers.check_liveness(api_url, step()).await?;
        self.peers.announce_citus_event(api_url, &event, by).await
    }
}

/// Returns the event as this coordinator understands it. Patroni ends its transaction only for `after_promote`, and
/// needs a cooldown of whole seconds.
fn event_for(
    coordinator: &MemberData,
    kind: CitusEventKind,
    group: CitusGroup,
    settings: &HaSettings,
) -> CitusEvent {
    let is_patroni = coordinator.agent.is_none();
    let cooldown_ms = match kind {
        CitusEventKind::BeforeDemote => settings.timing.retry_timeout_ms(),
        _ if is_patroni => 1_000,
        _ => SHORT_COOLDOWN_MS,
    };
    let is_unknown = is_patroni && kind == CitusEventKind::CancelDemote;
    CitusEvent {
        kind: if is_unknown { CitusEventKind::AfterPromote } else { kind },
        group,
        leader: settings.me.clone(),
        timeout_ms: Some(settings.timing.ttl_ms()),
        cooldown_ms: Some(cooldown_ms),
    }
}

/// True if the server runs and has left recovery. One late answer does not change that.
pub(crate) fn is_writable(postgres: &Observation) -> bool {
    let has_left_recovery =
        postgres.role == Role::Primary || matches!(postgres.server, ServerStatus::Primary { .. });
    postgres.is_primary && postgres.state == State::Running && has_left_recovery
}

#[cfg(test)]
mod tests {
    use super::*;
    use CitusEventKind::{AfterPromote, BeforeDemote, BeforePromote, CancelDemote};
    use hathi_dcs::{Lsn, State, Timeline};
    use hathi_model::observation::{Observation, ServerStatus};

    const NOW: Millis = Millis(100);

    /// Returns the snapshot that these words describe. `cycle`: the server is as the last cycle saw it.
    fn snapshot(words: &str) -> Snapshot {
        let has = |word: &str| words.split(' ').any(|it| it == word);
        let mut postgres = Observation { state: State::Running, ..Observation::default() };
        if has("primary") {
            postgres.server = ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(1) };
            (postgres.role, postgres.is_primary) = (Role::Primary, true);
        }
        if has("late") {
            postgres.server = ServerStatus::Unresponsive("late".into());
            postgres.is_primary = true;
        }
        let mut snapshot = Snapshot::new("a".into(), "demo", Observation::default());
        snapshot.leader_until = has("lease").then_some(Millis(200));
        let status = Arc::make_mut(&mut snapshot.status);
        status.task = ["promote", "restart"].into_iter().find(|task| has(task));
        status.observed_at = if has("old") { Millis(1) } else { NOW };
        if has("cycle") {
            status.postgres = postgres.clone();
        }
        snapshot.postgres = postgres;
        snapshot
    }

    fn assert_events(mut stage: Stage, steps: &[(&str, Option<CitusEventKind>)]) {
        for (words, expected) in steps {
            assert_eq!(stage.advance(&snapshot(words), NOW), *expected, "{words}");
        }
    }

    #[test]
    fn a_new_primary_is_announced_when_it_accepts_writes_and_when_its_record_says_so() {
        let steps = [
            ("primary cycle", None),
            ("lease", None),
            ("lease promote", Some(BeforePromote)),
            ("lease promote late", None),
            ("lease promote primary", Some(AfterPromote)),
            ("lease primary cycle", Some(AfterPromote)),
            ("lease primary cycle", None),
            ("lease primary cycle late", None),
            ("lease primary cycle restart", None),
        ];
        assert_events(Stage::Silent, &steps);
    }

    #[test]
    fn a_pause_lasts_until_the_server_is_back_or_the_stop_is_given_up() {
        let stopping = Stage::Stopping(Millis(50));
        let restart = [
            ("lease primary cycle restart", None),
            ("lease restart", None),
            ("lease primary restart", Some(AfterPromote)),
        ];
        assert_events(stopping, &restart);
        let given_up = [("lease primary cycle", Some(CancelDemote)), ("lease primary cycle", None)];
        assert_events(stopping, &given_up);
        // No cycle runs while the agent ends.
        assert_events(stopping, &[("lease primary cycle old", None), ("lease old", None)]);
    }

    #[test]
    fn patroni_gets_only_what_it_understands() {
        let settings = HaSettings::new("a".into(), "demo".into());
        for (kind, sent, cooldown_ms) in [
            (BeforeDemote, BeforeDemote, 10_000),
            (BeforePromote, BeforePromote, 1_000),
            (CancelDemote, AfterPromote, 1_000),
        ] {
            let event = event_for(&MemberData::default(), kind, CitusGroup(1), &settings);
            assert_eq!((event.kind, event.cooldown_ms), (sent, Some(cooldown_ms)));
            assert_eq!(event.timeout_ms, Some(30_000));
        }
    }
}

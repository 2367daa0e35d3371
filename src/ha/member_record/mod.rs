//! The member record: what this member publishes about itself in the DCS.

mod withdraw;

use crate::fitness;
use crate::loop_state::LoopState;
use crate::loop_state::leader::PromotionCheckpoint;
use crate::rules::sync;
use hathi_dcs::{
    ClusterView, Deadline, FastFailoverRecord, Freshness, MemberData, Millis, Preparation, Role,
    Unfit,
};
use hathi_model::command::ScheduledRestart;
use hathi_model::fast_failover::Obstacle;
use hathi_model::ha_settings::HaSettings;
use hathi_model::observation::{Observation, ServerStatus};
use hathi_model::operation::OperationKind;
use hathi_model::ports::Ports;
use hathi_model::settings::{EMULATED_VERSION, FastFailoverMode};
use hathi_model::task::TaskKind;
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// Builds the record from an observation. `with_positions`: no task controls PostgreSQL, or only a
/// promotion.
pub fn build_record(
    settings: &HaSettings,
    pg: &Observation,
    checkpoint_pending: bool,
    with_positions: bool,
    scheduled_restart: Option<&ScheduledRestart>,
) -> MemberData {
    let mut data = MemberData {
        conn_url: Some(settings.conn_url.clone()),
        api_url: Some(settings.api_url.clone()),
        state: Some(pg.state),
        role: Some(pg.role),
        version: Some(EMULATED_VERSION.to_owned()),
        site: settings.site.clone(),
        floating_address: settings.floating_address,
        proxy_url: settings.proxy_url.clone(),
        checkpoint_after_promote: checkpoint_pending.then_some(false),
        tags: settings.tags.clone(),
        pending_restart: !pg.pending_restart.is_empty(),
        pending_restart_reason: pg.pending_restart.clone(),
        scheduled_restart: scheduled_restart.map(ScheduledRestart::to_wire),
        pause: settings.pause,
        short_ttl: settings.short_ttl,
        fast_failover: fast_failover_record(settings, pg),
        failover_slots: pg.replication.failover.ready.clone(),
        copy_progress: pg.copy_progress,
        agent: settings.agent.clone(),
        ..MemberData::default()
    };
    if !(with_positions && pg.state.can_report_lsn()) {
        return data;
    }
    match &pg.server {
        ServerStatus::Primary { timeline, lsn } => {
            data.xlog_location = Some(*lsn);
            data.timeline = Some(*timeline);
        }
        ServerStatus::Standby(standby) => {
            data.xlog_location = Some(standby.lsn());
            data.replay_lsn = standby.replayed;
            data.receive_lsn = standby.received;
            data.replay_paused = standby.replay_paused;
            data.replay_delayed = standby.apply_delay.is_some();
            data.awaited_delay = pg.awaited_delay().map(str::to_owned);
            data.replication_state = if standby.streaming {
                Some("streaming".to_owned())
            } else if standby.from_archive {
                Some("in archive recovery".to_owned())
            } else {
                None
            };
            data.timeline = Some(standby.timeline);
        }
        ServerStatus::Down | ServerStatus::Starting | ServerStatus::Unresponsive(_) => {}
    }
    data
}

/// The writer of the record in this member's name.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Writer<'a> {
    /// There is no such record.
    Absent,
    /// This agent, or an earlier one of this data directory.
    Me,
    Other(&'a MemberData),
}

/// Finds out who has written the record. `has_seen_own`: the record of this agent was there before.
pub fn record_writer<'a>(
    view: &'a ClusterView,
    settings: &HaSettings,
    has_seen_own: bool,
) -> Writer<'a> {
    let record = view.member(&settings.me).map(|member| &member.data);
    // Every agent writes an address.
    let Some(record) = record.filter(|record| record.api_url.is_some()) else {
        return Writer::Absent;
    };
    let has_my_api = record.api_url.as_ref() == Some(&settings.api_url);
    let is_mine = match (&record.agent, &settings.agent) {
        // The lock on the data directory shows that an earlier agent of this mount has ended.
        (Some(writer), Some(me)) if writer == me => true,
        // This process wrote it before its locks moved.
        (Some(writer), Some(_)) if has_my_api && settings.former_agents.contains(writer) => true,
        // Either this machine before its reboot, or a snapshot of its disk on another one.
        (Some(writer), Some(me)) => writer.volume == me.volume && has_my_api && !has_seen_own,
        // Patroni names no agent.
        (None, _) | (_, None) => has_my_api || record.conn_url.as_ref() == Some(&settings.conn_url),
    };
    if is_mine || is_mutated(Mutation::NameIsIdentity) { Writer::Me } else { Writer::Other(record) }
}

/// Returns what this member writes into its record about fast failover.
fn fast_failover_record(settings: &HaSettings, pg: &Observation) -> Option<FastFailoverRecord> {
    let obstacles = [
        (settings.pause || settings.pause_is_unclear, Obstacle::Pause),
        (settings.standby_cluster.is_some(), Obstacle::StandbyCluster),
        (!sync::is_requested(settings), Obstacle::Asynchronous),
        (pg.is_primary && pg.replication.has_asynchronous_clients(), Obstacle::SynchronousCommit),
        (settings.primary_race_backoff > 0, Obstacle::RaceBackoff),
    ];
    let obstacle =
        obstacles.iter().find(|(applies, _)| *applies).map(|(_, it)| it.as_str().to_owned());
    (settings.fast_failover != FastFailoverMode::Off).then_some(FastFailoverRecord { obstacle })
}

/// Returns what prevents PostgreSQL from starting or from streaming.
fn waits_for(pg: &Observation, loop_state: &LoopState) -> Option<&'static str> {
    // The standbys hold no election while the former leader says so.
    let comes_back = matches!(pg.role, Role::Demoted | Role::Primary)
        && loop_state.restore.undo.as_ref().is_some_and(|undo| !undo.has_had_lock);
    if (loop_state.restore.has_part || comes_back) && !pg.alive {
        Some(OperationKind::Restore.waits_for())
    } else if loop_state.upgrade_idle_since.is_some() && !pg.alive {
        Some(OperationKind::Upgrade.waits_for())
    } else if pg.unfinished_rewind.is_some() {
        Some("a rewind or a new copy: pg_rewind did not finish here")
    } else if pg.is_start_stuck() {
        Some("the start of PostgreSQL, which makes no progress")
    } else if loop_state.progress.lacks_wal() || loop_state.gate.is_diverged() {
        Some("WAL, which does not arrive")
    } else {
        None
    }
}

/// True if the record must be written. A record in which only WAL positions or the progress of a copy
/// changed is written once per `loop_wait`, so that members do not wake each other for ever.
pub fn needs_writing(
    old: Option<&(MemberData, Millis)>,
    new: &MemberData,
    now: Millis,
    loop_wait_ms: u64,
) -> bool {
    let Some((old, at)) = old else { return true };
    let without_positions = |data: &MemberData| MemberData {
        xlog_location: None,
        replay_lsn: None,
        receive_lsn: None,
        copy_progress: None,
        ..data.clone()
    };
    now.since(*at) + 500 >= loop_wait_ms || without_positions(old) != without_positions(new)
}

/// Writes the record if it is worth it; the next cycle repeats a failure.
pub async fn publish(
    ports: &Ports,
    loop_state: &mut LoopState,
    settings: &HaSettings,
    pg: &Observation,
    with_positions: bool,
    by: Deadline,
) {
    if !loop_state.name.may_publish() {
        return;
    }
    let now = ports.clock.now();
    let pending = match pg.role {
        Role::Primary => loop_state.leader.checkpoint != PromotionCheckpoint::Done,
        // As Patroni has it: a standby leader never made that checkpoint.
        Role::StandbyLeader => true,
        Role::Promoted | Role::Replica | Role::Demoted | Role::Uninitialized => false,
    };
    let scheduled = loop_state.scheduled_restart.as_ref();
    let mut data = build_record(settings, pg, pending, with_positions, scheduled);
    if pg.is_primary {
        data.namesakes.clone_from(&loop_state.sync.duplicate_names);
    }
    if loop_state.hides_stream(pg) {
        data.replication_state.take_if(|state| state == "streaming");
    }
    let health = &loop_state.detach.health;
    data.unreachable_members.clone_from(&health.peers.unreachable);
    data.round_trips.clone_from(&health.peers.round_trips);
    data.unfit = fitness::assess(ports, loop_state, settings, pg).published;
    data.closed_ports.clone_from(&health.closed_ports);
    data.profile = health.profile;
    data.silent_members.clone_from(&health.silent_members);
    data.store_voters.clone_from(&health.store_voters);
    data.holds_floating_address = health.holds_floating_address && data.floating_address.is_some();
    data.waits_for = match loop_state.task {
        Some(task) if task.kind == TaskKind::Restore && loop_state.restore.undo.is_some() => {
            Some(OperationKind::Restore.waits_for().to_owned())
        }
        Some(_) => ports.postgres.stop_blocked_by(),
        None => waits_for(pg, loop_state).map(str::to_owned),
    };
    data.copies_slots = loop_state.slot_maintenance.announces_copy
        || loop_state.task.is_some_and(|task| task.kind == TaskKind::CopySlots);
    let is_resting = loop_state.detach.is_resting(now, settings.timing.ttl_ms());
    if let Some(record) = data.fast_failover.as_mut().filter(|_| is_resting) {
        record.obstacle.get_or_insert(Obstacle::RecentFailover.as_str().to_owned());
    }
    if let Some(record) = data.fast_failover.as_mut().filter(|_| loop_state.detach.is_ping_refused)
    {
        record.obstacle.get_or_insert(Obstacle::PingRefused.as_str().to_owned());
    }
    if let Some(record) =
        data.fast_failover.as_mut().filter(|_| loop_state.detach.has_no_heartbeats)
    {
        record.obstacle = Some(Obstacle::NoHeartbeats.as_str().to_owned());
    }
    data.outdated_records = loop_state.records.has_own_evidence();
    data.handover.clone_from(&loop_state.switchover.handover);
    let of_restart = || Some(loop_state.restart_wait.as_ref()?.shown.clone());
    data.preparation = loop_state.switchover.preparation(now).or_else(of_restart);
    if loop_state.is_withdrawn_from_sync && sync::is_requested(settings) {
        data = withdraw::exclude_from_sync(data);
    }
    if !needs_writing(
        loop_state.published_record.as_ref(),
        &data,
        now,
        settings.timing.loop_wait_ms(),
    ) {
        return;
    }
    let by = by.earlier(Deadline(now.plus(settings.timing.retry_timeout_ms() / 2)));
    loop_state.published_record = match ports.dcs.write_member(&data, by).await {
        Ok(()) => Some((data, now)),
        Err(_) => None,
    };
}

/// Writes the record in the middle of a task, when the state just changed.
pub async fn publish_now(ports: &Ports) {
    let settings = ports.configuration.settings();
    let now = ports.clock.now();
    let pg = ports.postgres.observe(Deadline(now.plus(1_000))).await;
    let data = build_record(&settings, &pg, false, false, None);
    let by = Deadline(now.plus(settings.timing.retry_timeout_ms() / 2));
    // The next cycle publishes again; here it only has to be early.
    write_beside_cycles(ports, &settings, data, by).await;
}

/// Changes `preparation` in the record that `view` shows, for a task. The next record of a cycle takes it out again, so
/// the task repeats the call, which also covers a failed write.
pub async fn publish_preparation(
    ports: &Ports,
    view: &ClusterView,
    preparation: Option<Preparation>,
    by: Deadline,
) {
    let settings = ports.configuration.settings();
    let Some(member) = view.member(&settings.me) else { return };
    if member.data.preparation != preparation && record_writer(view, &settings, false) == Writer::Me
    {
        let data = MemberData { preparation, ..member.data.clone() };
        let _ = ports.dcs.write_member(&data, by).await;
    }
}

/// Writes the record unless another agent has the name, which a task does not learn from the cycles.
async fn write_beside_cycles(
    ports: &Ports,
    settings: &HaSettings,
    mut data: MemberData,
    by: Deadline,
) -> bool {
    let Ok(view) = ports.dcs.load(Freshness::Watched, by).await else { return false };
    // Only the cycles assess the member.
    if let Some(last) = view.member(&settings.me) {
        data.unfit = last.data.unfit.without(Unfit::Stopping).with(data.unfit.reasons());
    }
    !matches!(record_writer(&view, settings, false), Writer::Other(_))
        && ports.dcs.write_member(&data, by).await.is_ok()
}

/// Publishes that commits must not wait for this standby, and waits until they do not.
pub async fn withdraw_from_sync(ports: &Ports) {
    publish_withdrawal(ports, |data| data).await;
}

/// Does the same for a standby that copies logical slots. Its record goes on saying so.
pub async fn withdraw_to_copy_slots(ports: &Ports) {
    publish_withdrawal(ports, |data| MemberData { copies_slots: true, ..data }).await;
}

async fn publish_withdrawal(ports: &Ports, complete: fn(MemberData) -> MemberData) {
    let settings = ports.configuration.settings();
    if !sync::is_requested(&settings) || settings.nosync {
        return;
    }
    let now = ports.clock.now();
    let pg = ports.postgres.observe(Deadline(now.plus(1_000))).await;
    if pg.is_primary {
        return;
    }
    let data = withdraw::exclude_from_sync(build_record(&settings, &pg, false, true, None));
    let data = complete(data);
    let by = Deadline(now.plus(settings.timing.retry_timeout_ms() / 2));
    // Without a stream it confirms nothing, and a strict leader may have no other standby to name.
    let streams = matches!(&pg.server, ServerStatus::Standby(standby) if standby.streaming);
    if write_beside_cycles(ports, &settings, data, by).await && streams {
        withdraw::wait_until_unlisted(ports).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::effect::Effects;
    use crate::tests::harness::Scenario;
    use hathi_dcs::{CopyProgress, Lsn};

    #[test]
    fn the_holder_of_the_floating_address_is_published() {
        for (address, is_held) in
            [(Some("10.0.0.9"), true), (Some("10.0.0.9"), false), (None, true)]
        {
            let floating_address = address.map(|it| it.parse::<std::net::IpAddr>().unwrap());
            let mut scene = Scenario::leader()
                .set(|world| world.settings.floating_address = floating_address)
                .remember(|state| state.detach.health.holds_floating_address = is_held);
            let came = scene.cycle();
            assert_eq!(came.done.publishes("10.0.0.9"), address.is_some(), "{came:?}");
            let is_shown = came.done.publishes("holds_floating_address");
            assert_eq!(is_shown, is_held && address.is_some(), "{came:?}");
        }
        let old = (MemberData::default(), Millis(0));
        let new = MemberData { holds_floating_address: true, ..MemberData::default() };
        assert!(needs_writing(Some(&old), &new, Millis(1), 10_000));
    }

    /// Those are the positions, and the progress of a copy.
    #[test]
    fn numbers_alone_are_written_once_per_loop_wait() {
        let data = |number: u64| MemberData {
            xlog_location: Some(Lsn(number)),
            copy_progress: Some(CopyProgress { copied_bytes: number, ..CopyProgress::default() }),
            ..MemberData::default()
        };
        let old = (data(1), Millis(1_000));
        let is_written =
            |new: &MemberData, ms: u64| needs_writing(Some(&old), new, Millis(ms), 10_000);
        assert!(!is_written(&data(2), 5_000));
        assert!(is_written(&data(2), 10_500));
        assert!(is_written(&MemberData { pause: true, ..data(2) }, 5_000));
    }
}

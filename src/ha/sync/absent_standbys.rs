//! Standbys for which commits would wait in vain: those whose machine is silent, and those that have a backlog to replay
//! before they can connect.
//!
//! Only the choice of standbys and its time depend on this, so a mistake here costs no confirmed commit.

use crate::context::Cycle;
use crate::peers;
use crate::rules::backlog::{self, ReplaySample, SAMPLE_INTERVAL_MS, recorded_backlog};
use crate::rules::stall::{self, SenderFacts};
use crate::rules::sync::is_same_name;
use futures::stream::StreamExt;
use hathi_dcs::{MemberName, Unfit};
use hathi_model::fast_failover::{ROUNDS, longest_round_trip_ms, round_length_ms};
use hathi_model::numbers::size_text;
use hathi_model::observation::ServerStatus;
use hathi_model::peers::{PeerStatus, Probe};
use hathi_model::rule::Rule;
use std::collections::BTreeSet;

/// Time in milliseconds between two looks at the WAL sender of a silent standby. No event tells of the end of a network fault.
const SILENT_POLL_MS: u64 = 500;
/// Time limit in milliseconds for the answers of the standbys with a backlog.
const SAMPLE_LIMIT_MS: u64 = 1_000;

/// Looks at the WAL senders of the standbys that do not answer, and returns the silent ones.
pub fn find_silent(cycle: &mut Cycle<'_>) -> Vec<MemberName> {
    let ServerStatus::Primary { lsn: end, .. } = cycle.pg.server else { return Vec::new() };
    let round_trip_ms = longest_round_trip_ms(&cycle.view, None);
    let round_ms = round_length_ms(cycle.settings.fast_failover_timeout_ms, round_trip_ms);
    let (at, timeout_ms) = (cycle.observed_at.postgres, ROUNDS * round_ms);
    let tracking = &mut cycle.loop_state.sync;
    let before = std::mem::take(&mut tracking.stalls);
    let names: BTreeSet<&MemberName> = before.keys().chain(tracking.missed_rounds.keys()).collect();
    // Standbys that fell silent together are given up together: only so does a cut of this primary differ from a death.
    let fewest_rounds = tracking.missed_rounds.values().copied().min().unwrap_or(0);
    for name in names {
        let senders = cycle.pg.replication.senders.iter();
        let senders = senders.filter(|it| it.streaming && is_same_name(&it.name, name));
        let Some(flushed) = senders.map(|sender| sender.flushed).max() else { continue };
        let missed_rounds =
            if tracking.missed_rounds.contains_key(name) { fewest_rounds } else { 0 };
        let facts = SenderFacts { at, flushed, end, missed_rounds };
        if let Some(stall) = stall::next(before.get(name).copied(), facts, timeout_ms) {
            tracking.stalls.insert(name.clone(), stall);
        }
    }
    let mut silent = tracking.silent_standbys();
    // A member without a record is no candidate anyway, and its next record starts a cycle.
    silent.retain(|name| cycle.view.member(name).is_some());
    for name in &silent {
        let why = format!("fast failover: the standby {name} went silent, and has not caught up");
        cycle.add_warning(Rule::SilentStandby, why);
        cycle.wake_at(cycle.now().plus(SILENT_POLL_MS));
    }
    silent
}

/// Names the standbys whose backlog keeps a primary without a synchronous standby.
pub fn report_backlogs(cycle: &mut Cycle<'_>) {
    let view = cycle.view.clone();
    for member in &view.members {
        let (name, data) = (&member.name, &member.data);
        let Some(bytes) = recorded_backlog(data) else { continue };
        let streams = data.is_streaming();
        if name != cycle.my_name() && !streams && !data.fitness().has(Unfit::Nosync) {
            let size = size_text(bytes);
            let why = format!("{name} has {size} of WAL to replay before it can confirm commits");
            cycle.add_warning(Rule::StandbyBacklog, why);
        }
    }
}

/// True if none of these members will connect in a moment, by the rates of their replay. No member is asked unless each
/// record shows a backlog or a paused replay, so an ordinary promotion pays nothing for this.
pub async fn are_all_late(cycle: &mut Cycle<'_>, expected: &[MemberName]) -> bool {
    let (mut addresses, mut paused) = (Vec::new(), Vec::new());
    for name in expected {
        let Some(data) = cycle.view.member(name).map(|it| &it.data) else { return false };
        match &data.api_url {
            Some(url) if recorded_backlog(data).is_some() => {
                addresses.push((name.clone(), url.clone()));
            }
            _ if data.replay_paused => paused.push(name),
            _ => return false,
        }
    }
    let samples = &cycle.loop_state.sync.replay_samples;
    let due = samples.values().map(|sample| sample.at.plus(SAMPLE_INTERVAL_MS)).max();
    if let Some(due) = due.filter(|due| cycle.now() < *due) {
        cycle.wake_at(due);
        return false;
    }
    let first_samples = std::mem::take(&mut cycle.loop_state.sync.replay_samples);
    let by = cycle.deadline(SAMPLE_LIMIT_MS);
    let mut answers = peers::probe_members(cycle.ports, &cycle.view, addresses, by);
    let mut late = Vec::new();
    while let Some((name, probe)) = answers.next().await {
        let Probe::Answered(PeerStatus { lsn, replayed: Some(replayed), .. }) = probe else {
            continue;
        };
        let Some(bytes) = backlog::behind(Some(replayed), Some(lsn)) else { continue };
        let sample = ReplaySample { replayed, at: cycle.now() };
        cycle.loop_state.sync.replay_samples.insert(name.clone(), sample);
        match first_samples.get(&name) {
            Some(first) if backlog::is_late(bytes, *first, sample) => late.push((name, bytes)),
            Some(_) => {}
            None => cycle.wake_at(sample.at.plus(SAMPLE_INTERVAL_MS)),
        }
    }
    if late.len() + paused.len() < expected.len() {
        return false;
    }
    for name in paused {
        let why = format!("commits do not wait for {name}, whose replay is paused");
        cycle.add_warning(Rule::ReplayPaused, why);
    }
    for (name, bytes) in late {
        let size = size_text(bytes);
        let why = format!("commits do not wait for {name}, which has {size} of WAL to replay");
        cycle.add_warning(Rule::BacklogEndsWait, why);
    }
    true
}

//! The gate: what a member shows before it becomes a primary, on whatever way.
//!
//! ```text
//!  an election ─────────────────────► own data, timelines of all members ──┐   positions and votes: election
//!  the lock is found, server runs ──► own data, answers of all members ────┼─► primary
//!  a stopped primary starts ────────► own data, answers of all members ────┘
//! ```
//! A leader lock in this member's name proves nothing by itself: the disk may come from a snapshot, and the DCS from a
//! backup. A member that fails the gate releases the lock. A failover to that member by name overrules the gate.

use crate::context::Cycle;
use crate::cycle::slow_promotion;
use crate::decision::{Decision, DemotionCause, ReleaseCause};
use crate::loop_state::gate::WalLoss;
use crate::peers;
use crate::rules::{eligibility, lineage, sync, timeline_origin};
use crate::switchover::request::is_manual_failover;
use futures::stream::StreamExt;
use hathi_dcs::{ClusterView, MemberName, Role, Timeline};
use hathi_model::decision::Lock;
use hathi_model::observation::{
    ControlData, ControlState, DataDirContent, DivergedData, ServerStatus, WalEnd,
};
use hathi_model::operation::OperationStep;
use hathi_model::peers::Probe;
use hathi_model::restore::Restore;
use hathi_model::rule::Rule;
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// Time until a member that the gate keeps down looks again.
const KEEP_DOWN_POLL_MS: u64 = 1_000;

/// True if an operator has asked for a failover to this member, and no other member leads.
pub fn is_overruled(cycle: &Cycle<'_>) -> bool {
    let names_me = cycle.view.pending_failover().is_some_and(|request| {
        is_manual_failover(&request.value)
            && request.value.candidate.as_ref() == Some(cycle.my_name())
    });
    names_me && cycle.view.leader_name().is_none_or(|leader| leader == cycle.my_name())
}

/// Judges this member's own data at the beginning of a cycle. The other members learn the result with its position.
pub fn judge_own_data(cycle: &mut Cycle<'_>) {
    let end = cycle.pg.wal_end();
    let is_leader = cycle.holds_lock() && matches!(cycle.pg.server, ServerStatus::Primary { .. });
    let gate = &mut cycle.loop_state.gate;
    gate.was_ineligible = gate.ineligible.is_some();
    let is_other =
        |checked_end: WalEnd| Some(checked_end) != end && !cycle.pg.storage.has_timed_out;
    gate.lost_wal.take_if(|loss| cycle.pg.alive || is_other(loss.end));
    // During a task the server may be the one that is being stopped, or that of a restore.
    let settled_end = end.filter(|_| cycle.loop_state.task.is_none());
    if cycle.pg.data_dir != DataDirContent::Present && cycle.pg.alive {
        gate.hidden_wal = settled_end.or(gate.hidden_wal);
    } else if let Some(end) = settled_end {
        gate.hidden_wal.take_if(|hidden| {
            is_leader || (end.timeline, end.max_sent_lsn) >= (hidden.timeline, hidden.lsn)
        });
    }
    let own_timeline = end.filter(|_| is_leader).map(|end| end.timeline);
    gate.cluster_timeline =
        gate.cluster_timeline.max(cycle.view.history.cluster_timeline()).max(own_timeline);
    let stored_note = cycle.pg.storage.kept_data.as_ref();
    if cycle.pg.data_dir == DataDirContent::Present
        && !std::mem::replace(&mut gate.has_read_note, true)
    {
        gate.diverged = stored_note.cloned();
    }
    if is_leader {
        gate.diverged = None;
    }
    let preserved = gate.diverged.as_ref().filter(|data| data.is_kept);
    // A task may be removing the data directory.
    if preserved != stored_note
        && cycle.loop_state.task.is_none()
        && cycle.pg.data_dir == DataDirContent::Present
    {
        cycle.ports.postgres.note_kept_data(preserved);
    }
    cycle.loop_state.gate.ineligible = own_ineligibility(cycle);
}

fn own_ineligibility(cycle: &Cycle<'_>) -> Option<String> {
    let gate = &cycle.loop_state.gate;
    if let Some(path) = &cycle.pg.storage.missing_tablespace {
        return Some(format!("the directory {path} of a tablespace is missing or empty"));
    }
    // A new leader writes `/status` before `/history`, so its position can look like WAL that this member has lost.
    // While another member leads, a `WalLoss` is therefore only a reason to ask that leader for its history.
    let loss =
        gate.lost_wal.as_ref().filter(|_| !is_led_by_another(cycle)).map(|loss| &loss.evidence);
    let diverged = gate.diverged.as_ref().filter(|_| !is_last_leader_of_records(cycle));
    if let Some(why) = loss.or(diverged.map(|data| &data.why)) {
        return Some(why.clone());
    }
    if let Some(why) = hidden_wal_reason(cycle) {
        return Some(why);
    }
    // The position of a server that writes or streams may be older than the view.
    let is_at_rest = match &cycle.pg.server {
        ServerStatus::Standby(standby) => !standby.streaming,
        ServerStatus::Down | ServerStatus::Starting => true,
        ServerStatus::Primary { .. } | ServerStatus::Unresponsive(_) => false,
    };
    let end = cycle.pg.wal_end().filter(|_| is_at_rest && is_in_force(cycle))?;
    let (view, me) = (&*cycle.view, cycle.my_name());
    let later = view.history.cluster_timeline().filter(|cluster| end.timeline < *cluster);
    if let Some(cluster) = later.filter(|_| last_leader(view) == Some(me)) {
        let mine = end.timeline;
        return Some(format!(
            "I began timeline {cluster}, and my data are back on timeline {mine}"
        ));
    }
    // The slot of a synchronous standby stands at the position that the standby has confirmed to the leader.
    let is_voter = sync::active_record(&cycle.settings, view).is_some_and(|record| {
        record.value.voters.iter().any(|voter| sync::is_same_name(voter, me))
    });
    let confirmed = view
        .status
        .slots
        .get(&me.slot_name())
        .filter(|lsn| is_voter && **lsn > end.max_sent_lsn)?;
    Some(format!("I have confirmed WAL up to {confirmed}, and my WAL ends at {}", end.lsn))
}

/// Returns the evidence that no leader of this cluster has begun the timeline of the data here, unless another member
/// leads. Such data stay ineligible, and are kept: an operator may have promoted the server in an outage, and clients
/// may have written to it.
pub async fn check_lineage(cycle: &mut Cycle<'_>) -> Option<String> {
    if !is_in_force(cycle) || is_led_by_another(cycle) {
        return None;
    }
    let timeline = cycle.pg.wal_end()?.timeline;
    let led = cycle.loop_state.records.note.as_ref()?.led_timeline;
    // The operator has chosen the result of a restore, whatever the records say of the old data.
    let is_restored =
        |it: Restore| it.step == OperationStep::Starting && it.member == *cycle.my_name();
    if lineage::is_led(timeline, led) || Restore::last(&cycle.view).is_some_and(is_restored) {
        return None;
    }
    let ends = cycle.ports.postgres.local_history(timeline, cycle.deadline(1_000)).await;
    // Standbys that have all WAL of a dead primary end at one position, so two promotions may leave equal files.
    let is_twin = led.is_some()
        && timeline_origin::is_own_twin(
            &cycle.loop_state.origin,
            &cycle.view,
            cycle.my_name(),
            timeline,
        );
    let why = lineage::check_timeline(&cycle.view, led, timeline, ends.as_deref())
        .err()
        .or_else(|| is_twin.then(|| lineage::describe_foreign(timeline)))?;
    let data = DivergedData { leader: cycle.my_name().clone(), why: why.clone(), is_kept: true };
    cycle.loop_state.gate.keep(data);
    Some(why)
}

/// Returns the evidence that the data here are older than those in which the last server ran.
fn hidden_wal_reason(cycle: &Cycle<'_>) -> Option<String> {
    let hidden = cycle.loop_state.gate.hidden_wal.filter(|_| is_in_force(cycle))?;
    (cycle.pg.data_dir == DataDirContent::Present).then(|| {
        format!(
            "my server had timeline {} up to {}, in a directory that data_dir does not name any more",
            hidden.timeline, hidden.lsn
        )
    })
}

/// Returns the evidence that the control file of a stopped primary is older than its WAL. A crash recovery stays on the
/// timeline of the control file. A promotion that was cut short leaves the same, on a timeline beyond `served`.
fn old_control_file_reason(control: &ControlData, end: WalEnd, served: Timeline) -> Option<String> {
    let recovered = control.checkpoint_timeline.max_known(control.min_recovery_timeline);
    (recovered < end.timeline.min(served)).then(|| {
        format!(
            "my WAL is on timeline {}, and my control file is back on {recovered}",
            end.timeline
        )
    })
}

/// True if no other member leads, and `/history` and `/sync` both show this member as the last leader. Then the member
/// from which it has diverged was a deposed primary that held the lock again for a moment.
fn is_last_leader_of_records(cycle: &Cycle<'_>) -> bool {
    let (view, me) = (&*cycle.view, Some(cycle.my_name()));
    let record = sync::active_record(&cycle.settings, view);
    !is_led_by_another(cycle)
        && last_leader(view) == me
        && record.is_some_and(|record| record.value.leader.as_ref() == me)
        && cycle
            .pg
            .wal_end()
            .is_some_and(|end| Some(end.timeline) == view.history.cluster_timeline())
}

fn is_led_by_another(cycle: &Cycle<'_>) -> bool {
    matches!(cycle.lock, Lock::Other { .. } | Lock::Lost { holder: Some(_) })
}

/// False in a standby cluster, whose leader never becomes a primary.
fn is_in_force(cycle: &Cycle<'_>) -> bool {
    cycle.settings.standby_cluster.is_none() && !is_mutated(Mutation::GateIsOpen)
}

/// The member that began the last timeline of `/history`.
fn last_leader(view: &ClusterView) -> Option<&MemberName> {
    view.history.entries.last()?.new_leader.as_ref()
}

/// Returns the evidence of the DCS that the primary `me`, whose WAL has this end, once had more.
fn wal_loss_in_dcs(view: &ClusterView, me: &MemberName, end: WalEnd) -> Option<String> {
    // A cluster has no `/history` before its first promotion.
    let cluster = view.history.cluster_timeline().unwrap_or(Timeline(1));
    let wrote_status = match last_leader(view) {
        Some(leader) => leader == me && end.timeline >= cluster,
        None => end.timeline == cluster,
    };
    let row = view.history.promotions().iter().find(|row| row.timeline == end.timeline);
    let dcs_lsn = if wrote_status { view.status.optime } else { row?.switch_lsn };
    (dcs_lsn > end.max_sent_lsn).then(|| {
        format!(
            "the store knows my timeline {} up to {dcs_lsn}, and my WAL ends at {}",
            end.timeline, end.lsn
        )
    })
}

/// What the members say against a primary here.
#[derive(Default)]
struct PeerEvidence {
    /// A member has more WAL of this member's timeline.
    lost_wal: Option<WalLoss>,
    /// A member is a primary, or on a newer timeline.
    newer_primary: Option<String>,
}

async fn probe_members(cycle: &mut Cycle<'_>) -> PeerEvidence {
    let by = cycle.probe_deadline();
    let answers: Vec<(MemberName, Probe)> =
        peers::probe_members(cycle.ports, &cycle.view, peers::known_members(cycle), by)
            .collect()
            .await;
    let is_primary = cycle.pg.is_primary;
    let evaluate = |end: WalEnd| {
        let ahead = answers.iter().find_map(|(peer, probe)| {
            // Two members may have begun timelines of one number. The position of a former primary therefore proves
            // nothing, and a standby that cannot tell whose timeline it has is no reason to stop a primary.
            let status = if is_primary { probe.running().ok() } else { probe.status() };
            let status = status.filter(|status| !status.is_diverged && status.in_recovery)?;
            (status.timeline == Some(end.timeline) && status.lsn > end.max_sent_lsn).then(|| {
                let evidence = format!(
                    "{peer} has timeline {} up to {}, and my WAL ends at {}",
                    end.timeline, status.lsn, end.lsn
                );
                WalLoss { end, evidence, standby: Some(peer.clone()) }
            })
        });
        let newer_primary = answers.iter().find_map(|(peer, probe)| {
            eligibility::check_no_newer_leader(end.timeline, peer, probe).err()
        });
        PeerEvidence { lost_wal: ahead, newer_primary: newer_primary.map(|why| why.to_string()) }
    };
    let Some(end) = cycle.pg.wal_end() else { return PeerEvidence::default() };
    let evidence = evaluate(end);
    if evidence.lost_wal.is_none() || !cycle.pg.alive {
        return evidence;
    }
    // The answers are younger than the position of a running server.
    cycle.observe_again().await;
    match cycle.pg.wal_end() {
        Some(end) => evaluate(end),
        None => PeerEvidence { lost_wal: None, ..evidence },
    }
}

/// Returns what speaks against this running server as the primary, if it has not been compared in an election.
pub async fn check_running_server(cycle: &mut Cycle<'_>) -> Option<String> {
    if let Some(why) = check_lineage(cycle).await {
        return Some(why);
    }
    let evidence = probe_members(cycle).await;
    // A tablespace that is missing is no reason to stop a primary that serves the others.
    let own = if cycle.pg.is_primary {
        cycle.pg.wal_end().and_then(|end| wal_loss_in_dcs(&cycle.view, cycle.my_name(), end))
    } else {
        cycle.loop_state.gate.ineligible.clone()
    };
    let loss = own.or(evidence.lost_wal.map(|loss| loss.evidence));
    evidence.newer_primary.or(loss.filter(|_| is_in_force(cycle)))
}

/// Forgets a loss of WAL if the standby that showed it has since found that its timeline has only the number of this
/// one. A standby that has gone on to a later timeline may still have the lost WAL.
async fn recheck_wal_loss(cycle: &mut Cycle<'_>, timeline: Timeline) {
    let standby = cycle.loop_state.gate.lost_wal.as_ref().and_then(|loss| loss.standby.as_ref());
    let address = standby.and_then(|name| peers::known_members(cycle).remove_entry(name));
    if address.is_none() || is_led_by_another(cycle) {
        return;
    }
    let by = cycle.probe_deadline();
    let answer = peers::probe_members(cycle.ports, &cycle.view, address, by).next().await;
    let status = answer.as_ref().and_then(|(_, probe)| probe.status());
    // A standby that knows whose timeline it has reports the one before. (`shared_timeline`)
    if status.is_some_and(|it| it.is_diverged && it.timeline.is_some_and(|its| its <= timeline)) {
        cycle.loop_state.gate.lost_wal = None;
    }
}

/// Checks a member whose PostgreSQL runs, and that has found the leader lock in its name without an election. `None`:
/// it may lead.
pub async fn confirm_claim(cycle: &mut Cycle<'_>) -> Option<Decision> {
    let is_answering =
        matches!(cycle.pg.server, ServerStatus::Primary { .. } | ServerStatus::Standby(_));
    if cycle.loop_state.gate.is_admitted || !is_answering {
        return None;
    }
    // In a pause the operator chooses the primary. A promotion that was requested cannot be taken back.
    let is_exempt = cycle.settings.pause || cycle.pg.role == Role::Promoted || is_overruled(cycle);
    let mut why = None;
    if is_in_force(cycle) && !is_exempt {
        why = check_running_server(cycle).await.or_else(|| outdated_timeline_reason(cycle));
    }
    let Some(why) = why else {
        cycle.loop_state.gate.is_admitted = true;
        return None;
    };
    if !cycle.pg.is_primary {
        return Some(give_up_lock(cycle, &why, ReleaseCause::FailedGate));
    }
    cycle.add_reason(Rule::ClaimRefused, format!("the leader lock has my name, but {why}"));
    Some(Decision::demote(format!("demoting self: {why}"), DemotionCause::FailedGate))
}

/// Returns the evidence that the cluster has had a later timeline than this member. An election may still choose it, if
/// `check_timeline` is off.
fn outdated_timeline_reason(cycle: &Cycle<'_>) -> Option<String> {
    let (mine, cluster) = (cycle.pg.wal_end()?.timeline, cycle.view.history.cluster_timeline()?);
    (mine < cluster).then(|| format!("my timeline {mine} is behind the cluster's {cluster}"))
}

/// Checks a member whose PostgreSQL is down, before anything writes to its data. `None`: it may go on.
///
/// A primary that has lost WAL stays down until another member leads. Its crash recovery would write new WAL at the
/// positions of the lost one: it could win the election with that, and it could never stream the rest.
pub async fn check_before_start(
    cycle: &mut Cycle<'_>,
    control: Option<&ControlData>,
) -> Option<Decision> {
    if is_overruled(cycle) {
        return None;
    }
    // The replay would create the tablespace again in the empty mount point.
    if cycle.pg.storage.missing_tablespace.is_some() {
        return Some(keep_server_down(cycle));
    }
    if cycle.pg.storage.has_timed_out {
        if cycle.holds_lock() && slow_promotion::is_overdue(cycle).await {
            let why = "my disk does not answer";
            return Some(give_up_lock(cycle, why, ReleaseCause::DiskUnresponsive));
        }
        let line =
            "not starting PostgreSQL: the disk of its WAL or of a tablespace does not answer";
        return Some(Decision::line(line).again_at(cycle.now().plus(KEEP_DOWN_POLL_MS)));
    }
    if let Some(why) = check_lineage(cycle).await.filter(|_| cycle.holds_lock()) {
        return Some(give_up_lock(cycle, &why, ReleaseCause::FailedGate));
    }
    let was_primary = control.is_some_and(|it| !it.has_standby_signal && !it.has_backup_label);
    if !was_primary || !is_in_force(cycle) {
        return None;
    }
    let end = cycle.pg.storage.wal_end?;
    let mut evidence = PeerEvidence::default();
    recheck_wal_loss(cycle, end.timeline).await;
    let served = cycle.loop_state.gate.cluster_timeline;
    let mut loss = cycle.loop_state.gate.lost_wal.take().or_else(|| {
        let evidence = wal_loss_in_dcs(&cycle.view, cycle.my_name(), end)
            .or_else(|| hidden_wal_reason(cycle))
            .or_else(|| old_control_file_reason(control?, end, served?))?;
        Some(WalLoss { end, evidence, standby: None })
    });
    // After the crash recovery the members are asked again at the promotion.
    let is_needless = cycle.loop_state.recovery.ran_single_user || has_kept_lock(cycle, control);
    if loss.is_none() && !is_led_by_another(cycle) && !is_needless {
        evidence = probe_members(cycle).await;
        loss = evidence.lost_wal;
    }
    if let Some(loss) = loss {
        let why = loss.evidence.clone();
        cycle.loop_state.gate.lost_wal = Some(WalLoss { end, ..loss });
        if is_led_by_another(cycle) {
            return None;
        }
        cycle.loop_state.gate.ineligible = Some(why);
        return Some(keep_server_down(cycle));
    }
    if !cycle.holds_lock() || cycle.loop_state.gate.is_admitted {
        return None;
    }
    let why = evidence.newer_primary.or_else(|| outdated_timeline_reason(cycle))?;
    Some(give_up_lock(cycle, &why, ReleaseCause::FailedGate))
}

/// True if this leader has just stopped its server cleanly for a handover that failed. It has lost no WAL, and would
/// only wait for the answer of its dead candidate.
fn has_kept_lock(cycle: &Cycle<'_>, control: Option<&ControlData>) -> bool {
    let preparation = cycle.loop_state.switchover.preparation(cycle.now());
    cycle.holds_lock()
        && cycle.loop_state.gate.is_admitted
        && cycle.pg.role == Role::Demoted
        && control.is_some_and(|it| it.state == ControlState::ShutDown)
        && preparation.is_some_and(|it| it.refusal.is_some())
}

/// Keeps PostgreSQL down, without the leader lock.
fn keep_server_down(cycle: &mut Cycle<'_>) -> Decision {
    let why = cycle.loop_state.gate.ineligible.clone().unwrap_or_default();
    if cycle.holds_lock() {
        return give_up_lock(cycle, &why, ReleaseCause::FailedGate);
    }
    cycle.add_reason(Rule::KeptDown, why.clone());
    cycle.ports.watchdog.disable();
    Decision::line(format!("not starting PostgreSQL: {why}"))
        .again_at(cycle.now().plus(KEEP_DOWN_POLL_MS))
}

/// Gives up the lock of a member that accepts no writes. An election follows.
fn give_up_lock(cycle: &mut Cycle<'_>, why: &str, cause: ReleaseCause) -> Decision {
    cycle.add_reason(Rule::ClaimRefused, format!("the leader lock has my name, but {why}"));
    Decision::release(format!("released leader key: {why}"), cause)
}

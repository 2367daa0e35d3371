//! The choice of synchronous standbys.

use crate::rules::sites::{self, StandbyPlace};
use crate::rules::sync::is_same_name;
use crate::sync::unknown_standbys;
use hathi_dcs::{ClusterView, Lsn, Member, MemberName, State};
use hathi_model::ha_settings::HaSettings;
use hathi_model::observation::{Observation, ServerStatus, WalSender};
use hathi_model::settings::SynchronousMode;
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// A member that could be a synchronous standby.
struct Candidate<'a> {
    member: &'a Member,
    lsn: Lsn,
    rank: (i64, &'a str, Lsn),
}

/// The number of confirmations that a commit should wait for.
pub fn wanted_count(settings: &HaSettings) -> u32 {
    settings.synchronous.node_count.max(1)
}

/// Chooses the synchronous standbys, the preferred ones first. The `silent` ones are left out, but the voters among them stay
/// where a wait is better than no standby.
pub fn choose(
    settings: &HaSettings,
    view: &ClusterView,
    pg: &Observation,
    silent: &[MemberName],
) -> Vec<MemberName> {
    let chosen = choose_without(settings, view, pg, silent);
    // If several standbys are silent at once, the fault is more likely here. Commits that this machine alone has would be in
    // danger, and no other member could be elected after its death.
    let may_be_cut_off = silent.len() > 1 && !is_mutated(Mutation::CutPrimaryGoesOnAlone);
    if !chosen.is_empty() || !(may_be_cut_off || settings.synchronous.strict) {
        return chosen;
    }
    let mut left_out = silent.to_vec();
    left_out.retain(|name| !view.sync.as_ref().is_some_and(|record| record.value.names(name)));
    choose_without(settings, view, pg, &left_out)
}

fn choose_without(
    settings: &HaSettings,
    view: &ClusterView,
    pg: &Observation,
    left_out: &[MemberName],
) -> Vec<MemberName> {
    let mut candidates: Vec<Candidate<'_>> = Vec::new();
    let senders = pg
        .replication
        .senders
        .iter()
        .filter(|sender| unknown_standbys::counts_for_member(pg, sender));
    for sender in senders.filter(|sender| sender.streaming) {
        let Some(member) =
            view.members.iter().find(|member| is_same_name(&member.name, &sender.name))
        else {
            continue;
        };
        let priority = member.data.sync_priority();
        let running = member.data.state == Some(State::Running);
        if is_same_name(&member.name, &settings.me)
            || !running
            || left_out.contains(&member.name)
            || member.data.fitness().to_confirm().is_err()
            || is_left_over(view, member, sender)
            || cascades(member, &pg.replication.senders)
            || !unknown_standbys::foreign_senders(pg, &member.name).is_empty()
            || unknown_standbys::name_defect(view, &member.name).is_some()
            || candidates.iter().any(|other| other.member.name == member.name)
        {
            continue;
        }
        let lsn = sender.position(pg.replication.commit);
        candidates.push(Candidate { member, lsn, rank: (priority, &sender.sync_state, lsn) });
    }
    candidates.sort_by(|one, other| other.rank.cmp(&one.rank));
    // A synchronous standby is the likely successor, so one that is not fit to take over comes after the others.
    candidates.sort_by_key(|candidate| {
        let fitness = candidate.member.data.fitness();
        (fitness.to_lead().is_err(), fitness.to_take_over().is_err())
    });
    drop_laggards(settings, pg, &mut candidates);
    let wanted = usize::try_from(wanted_count(settings)).unwrap_or(usize::MAX);
    let with_sites = candidates.iter().map(|it| (it.member, it.member.data.site.as_deref()));
    let (mode, site) = (settings.synchronous.cross_site, settings.site.as_deref());
    let site = site.filter(|_| !is_mutated(Mutation::StandbysOfAnySite));
    let mut ordered = sites::order_standbys(mode, site, with_sites.collect());
    if settings.synchronous.mode == SynchronousMode::Quorum {
        // Sites take no turns in a quorum, so a member that may not lead is needed only at the end.
        ordered.sort_by_key(|(member, place)| (*place, member.data.nofailover()));
    }
    let mut chosen = Vec::new();
    for (member, place) in ordered {
        let is_reserve = member.data.nofailover() || place != StandbyPlace::Preferred;
        let is_chosen = match settings.synchronous.mode {
            SynchronousMode::Quorum => !is_reserve || chosen.len() < wanted,
            SynchronousMode::Priority => chosen.len() < wanted,
            SynchronousMode::Off => false,
        };
        if is_chosen {
            chosen.push(member.name.clone());
        }
    }
    chosen
}

/// False if a voter that is no candidate may come to lack a confirmed commit: it replaces its data, or another standby
/// may confirm commits in its name.
pub fn may_stay_voter(view: &ClusterView, pg: &Observation, voter: &MemberName) -> bool {
    let is_copying = |member: &Member| {
        is_same_name(&member.name, voter) && member.data.state == Some(State::CreatingReplica)
    };
    let may_be_stranger = |sender: &WalSender| {
        let is_known = sender.alias || sender.slot == Some(voter.slot_name());
        sender.streaming && is_same_name(&sender.name, voter) && !is_known
    };
    !view.members.iter().any(is_copying) && !pg.replication.senders.iter().any(may_be_stranger)
}

/// Returns the members that must not stay in `/sync` while others catch up: they replace their data, another standby confirms
/// commits in their name, or they may run Patroni, which ignores a quorum in priority mode.
pub fn unfit_members(
    settings: &HaSettings,
    view: &ClusterView,
    pg: &Observation,
) -> Vec<MemberName> {
    let Some(record) = view.sync.as_ref().map(|stored| &stored.value) else { return Vec::new() };
    let has_old_quorum =
        settings.synchronous.mode == SynchronousMode::Priority && record.quorum > 0;
    let by_record = view.members.iter().filter(|member| {
        let data = &member.data;
        let is_hathi = data.fast_failover.is_some() || data.short_ttl || member.name == settings.me;
        data.state == Some(State::CreatingReplica) || (has_old_quorum && !is_hathi)
    });
    let has_duplicate_name =
        |voter: &&MemberName| !unknown_standbys::foreign_senders(pg, voter).is_empty();
    let by_senders = record.voters.iter().filter(has_duplicate_name);
    by_record.map(|member| &member.name).chain(by_senders).cloned().collect()
}

/// True if this WAL sender probably dates from before the member's machine died. It ends only with `wal_sender_timeout`, and
/// keeps the member from its slot until then, so commits must not begin to wait for it.
fn is_left_over(view: &ClusterView, member: &Member, sender: &WalSender) -> bool {
    // Older versions of Patroni publish neither of the two.
    member.data.replay_lsn.is_some()
        && !member.data.is_streaming()
        && sender.flushed < view.status.optime
        && !view.sync.as_ref().is_some_and(|record| record.value.names(&member.name))
}

/// True if it should stream from another member that is connected, and soon will.
fn cascades(member: &Member, senders: &[WalSender]) -> bool {
    member.data.replicatefrom().is_some_and(|from| {
        senders.iter().any(|sender| {
            sender.streaming
                && is_same_name(&sender.name, &from)
                && !is_same_name(&from, &member.name)
        })
    })
}

/// Removes standbys that are further behind than `maximum_lag_on_syncnode` allows.
fn drop_laggards(settings: &HaSettings, pg: &Observation, candidates: &mut Vec<Candidate<'_>>) {
    let Ok(max_lag) = u64::try_from(settings.synchronous.maximum_lag) else { return };
    if max_lag == 0 {
        return;
    }
    let mine = match &pg.server {
        ServerStatus::Primary { lsn, .. } => *lsn,
        ServerStatus::Down
        | ServerStatus::Starting
        | ServerStatus::Standby(_)
        | ServerStatus::Unresponsive(_) => Lsn(0),
    };
    let best = match candidates.as_slice() {
        [_] => mine,
        all => all.iter().map(|candidate| candidate.lsn).max().unwrap_or_default(),
    };
    candidates.retain(|candidate| best.0.saturating_sub(candidate.lsn.0) <= max_lag);
}

/// The standbys that have all WAL from before the current names were in force.
pub fn confirmed_standbys(pg: &Observation, mark: Lsn) -> Vec<MemberName> {
    let counts = |sender: &&WalSender| {
        sender.streaming
            && unknown_standbys::counts_for_member(pg, sender)
            && matches!(sender.sync_state.as_str(), "sync" | "quorum")
            && sender.position(pg.replication.commit) >= mark
    };
    pg.replication.senders.iter().filter(counts).map(|sender| sender.name.clone()).collect()
}

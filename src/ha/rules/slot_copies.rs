//! The turns of the standbys that copy logical slots: each copy is a restart, and one standby at a
//! time restarts.
//!
//! ```text
//!  member record:  copies_slots ──► read the DCS ──► no other member has it: copy, then take it back
//!                                               └──► another member has it: the first by name goes on
//! ```
//! A member copies only after it has read the DCS with its own record in it. So of two members at
//! least one sees the other.

use crate::rules::sync;
use hathi_dcs::{ClusterView, Member, MemberName, Millis, State, Unfit};
use hathi_model::ha_settings::HaSettings;

/// Longest time in milliseconds for which a standby waits for one other member. That member may have
/// died, and some stores keep its record.
const WAIT_LIMIT_MS: u64 = 300_000;

/// What a standby does that lacks logical slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CopyTurn {
    /// Publish that it is about to copy, and read the DCS again.
    Announce,
    /// Publish nothing, or take it back, because this member comes first.
    Wait(MemberName),
    /// Keep the announcement: this member is copying, or will see it and take its own back.
    KeepAnnouncement(MemberName),
    Copy,
}

/// The member that a standby waits for, and since when.
pub type AwaitedMember = Option<(MemberName, Millis)>;

/// Decides whether this standby may copy now. `announced`: the record with `copies_slots` was
/// written before `view` was read.
pub fn decide_turn(
    settings: &HaSettings,
    view: &ClusterView,
    announced: bool,
    awaited_member: &mut AwaitedMember,
    now: Millis,
) -> CopyTurn {
    let others = view.members.iter().filter(|member| member.name != settings.me);
    let copying = others.filter(|member| member.data.copies_slots).map(|member| &member.name);
    let copying = copying.min();
    // A switchover waits only a few seconds for the slots of its candidate.
    let request = view.pending_failover().filter(|it| it.value.scheduled_at.is_none());
    let candidate = request.and_then(|it| it.value.candidate.as_ref());
    let candidate = candidate.filter(|name| **name != settings.me);
    let Some(first) = copying.or(candidate).or_else(|| successor_in_sync(settings, view)) else {
        *awaited_member = None;
        return if announced { CopyTurn::Copy } else { CopyTurn::Announce };
    };
    let since =
        awaited_member.as_ref().filter(|(name, _)| name == first).map_or(now, |(_, at)| *at);
    *awaited_member = Some((first.clone(), since));
    if now.since(since) > WAIT_LIMIT_MS {
        return if announced { CopyTurn::Copy } else { CopyTurn::Announce };
    }
    if announced && copying.is_some_and(|other| settings.me < *other) {
        CopyTurn::KeepAnnouncement(first.clone())
    } else {
        CopyTurn::Wait(first.clone())
    }
}

/// Returns a member that will soon be able to replace this one as the only synchronous standby.
/// Commits would wait for the restart, or be confirmed without a second copy. If there is no such
/// member, the restart cannot be avoided.
fn successor_in_sync<'a>(settings: &HaSettings, view: &'a ClusterView) -> Option<&'a MemberName> {
    let record = &sync::active_record(settings, view)?.value;
    if record.voters != [settings.me.clone()] {
        return None;
    }
    let leader = view.leader_name();
    let can_replace = |member: &&Member| {
        member.name != settings.me
            && Some(&member.name) != leader
            && !member.data.fitness().has(Unfit::Nosync)
            // These need an operator, and until the copy a failover loses the slots.
            && member.data.waits_for.is_none()
            && !matches!(member.data.state, Some(State::Stopped | State::StartFailed))
    };
    let streams = |member: &Member| {
        member.data.state == Some(State::Running)
            && member.data.fitness().to_confirm().is_ok()
            && member.data.is_streaming()
    };
    let mut others = view.members.iter().filter(can_replace);
    if others.clone().any(streams) { None } else { others.next().map(|member| &member.name) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::harness::{Scenario, member, running};
    use hathi_dcs::{Stored, SyncState, Version};
    use hathi_model::settings::{SynchronousMode, SynchronousSettings};

    fn turn_of(
        view: &ClusterView,
        settings: &HaSettings,
        announced: bool,
        awaited_member: &mut AwaitedMember,
        now: u64,
    ) -> CopyTurn {
        decide_turn(settings, view, announced, awaited_member, Millis(now))
    }

    /// Of two that announce at the same time, the first by name copies.
    #[test]
    fn one_standby_copies_after_the_other() {
        let scene = Scenario::replica();
        let ((mut settings, _), mut view) = (scene.facts(), scene.view());
        let awaited_member = &mut None;
        assert_eq!(turn_of(&view, &settings, false, awaited_member, 0), CopyTurn::Announce);
        assert_eq!(turn_of(&view, &settings, true, awaited_member, 0), CopyTurn::Copy);
        view.members[2].data.copies_slots = true;
        assert_eq!(turn_of(&view, &settings, false, awaited_member, 1), CopyTurn::Wait("c".into()));
        assert_eq!(
            turn_of(&view, &settings, true, awaited_member, 1),
            CopyTurn::KeepAnnouncement("c".into())
        );
        settings.me = "d".into();
        assert_eq!(turn_of(&view, &settings, true, awaited_member, 1), CopyTurn::Wait("c".into()));
        let late = WAIT_LIMIT_MS + 2;
        assert_eq!(
            turn_of(&view, &settings, true, awaited_member, late),
            CopyTurn::Copy,
            "c is dead"
        );
        view.members[2].data.copies_slots = false;
        assert_eq!(turn_of(&view, &settings, true, awaited_member, late), CopyTurn::Copy);
        assert_eq!(*awaited_member, None);
    }

    #[test]
    fn the_candidate_of_a_switchover_copies_first() {
        let scene = Scenario::replica();
        let ((settings, _), mut view) = (scene.facts(), scene.view());
        for (candidate, turn) in [("c", CopyTurn::Wait("c".into())), ("a", CopyTurn::Announce)] {
            let value =
                hathi_dcs::Failover { candidate: Some(candidate.into()), ..Default::default() };
            view.failover = Some(Stored { value, version: Version(1) });
            assert_eq!(turn_of(&view, &settings, false, &mut None, 0), turn);
        }
    }

    /// It waits for a member that will be able to replace it.
    #[test]
    fn the_only_synchronous_standby_copies_last() {
        let scene = Scenario::replica();
        let ((mut settings, _), mut view) = (scene.facts(), scene.view());
        settings.synchronous =
            SynchronousSettings { mode: SynchronousMode::Priority, ..Default::default() };
        let named = |voters: &[&str]| {
            let voters = voters.iter().map(|name| (*name).into()).collect();
            let value = SyncState { leader: Some("b".into()), voters, quorum: 0 };
            Some(Stored { value, version: Version(1) })
        };
        view.sync = named(&["a"]);
        let turn = |view: &ClusterView| turn_of(view, &settings, false, &mut None, 0);
        assert_eq!(turn(&view), CopyTurn::Wait("c".into()), "c does not stream yet");
        view.members[2] =
            member("c", r#"{"state":"running","role":"replica","replication_state":"streaming"}"#);
        assert_eq!(turn(&view), CopyTurn::Announce, "c can replace it");
        for stuck in [r#"{"state":"stopped"}"#, r#"{"state":"running","waits_for":"WAL"}"#] {
            view.members[2] = member("c", stuck);
            assert_eq!(turn(&view), CopyTurn::Announce, "{stuck} will not stream");
        }
        view.members[2] = running("c", "replica");
        view.sync = named(&["a", "c"]);
        assert_eq!(turn(&view), CopyTurn::Announce, "it is not the only one");
        view.sync = named(&["a"]);
        view.members.pop();
        assert_eq!(turn(&view), CopyTurn::Announce, "there is no other one");
    }
}

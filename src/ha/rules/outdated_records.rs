//! Detects that the DCS has gone back in time, and says who may lead then. Pure functions.
//!
//! A timeline that is higher than that of `/history` proves nothing, because a standby that was promoted by mistake has one,
//! too. So each member notes which timeline the DCS has once shown as the cluster's, and compares the DCS with that.

use crate::rules::election_refusal::ElectionRefusal;
use crate::rules::timeline_history;
use hathi_dcs::{
    ClusterView, HistoryEntry, Lsn, Member, MemberName, SyncState, Timeline, Version, timestamp,
};
use hathi_model::cluster_notes::RecordsNote;
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::peers::{PeerStatus, Probe};
use hathi_model::settings::SynchronousMode;
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// The timeline of `/history`. A cluster has no such record before its first promotion.
fn history_timeline(view: &ClusterView) -> Timeline {
    view.history.cluster_timeline().unwrap_or(Timeline(1))
}

/// `/sync` and its version, if it has a leader.
pub fn sync_record(view: &ClusterView) -> Option<(&SyncState, Version)> {
    let record = view.sync.as_ref().filter(|record| record.value.leader.is_some())?;
    Some((&record.value, record.version))
}

/// True if the DCS has no position of a leader, as a new one.
pub fn is_empty(view: &ClusterView) -> bool {
    view.status.optime == Lsn(0)
}

/// True if `/history` ends with a promotion after the noted one. A leader that an operator has chosen, or one without
/// `check_timeline`, may be on a lower timeline, so a shorter `/history` need not be an older one. The times are those of the
/// two leaders' wall clocks.
fn has_later_promotion(note: &RecordsNote, view: &ClusterView) -> bool {
    let time = |row: Option<&HistoryEntry>| timestamp::epoch(row?.at.as_deref()?);
    let times = time(view.history.entries.last()).zip(time(note.beginning.as_ref()));
    times.is_some_and(|(shown, noted)| shown > noted)
}

/// Returns what shows that the records are older than the note. `was_outdated`: the last view was.
pub fn detect(note: &RecordsNote, view: &ClusterView, was_outdated: bool) -> Option<String> {
    let (history, optime) = (history_timeline(view), view.status.optime);
    if is_empty(view) && note.optime > Lsn(0) {
        return Some("the store has lost the records of the leader".to_owned());
    }
    if Some(history) < note.history && !has_later_promotion(note, view) {
        return Some(format!(
            "the store knows the cluster only up to timeline {history}, and it has reached timeline {}",
            Timeline::to_wire(note.timeline)
        ));
    }
    // No leader deletes `/sync` while the mode is on, and without it any standby could be elected.
    if let Some((noted, _)) = &note.sync
        && sync_record(view).is_none()
        && ClusterSettings::stored(view).synchronous.mode != SynchronousMode::Off
        && !is_mutated(Mutation::MissesVanishedSync)
    {
        return Some(format!("the store has lost /sync, which was {}", noted.to_wire()));
    }
    let (noted, noted_version) = note.sync.as_ref().filter(|_| Some(history) == note.history)?;
    let is_older = match sync_record(view) {
        // Another leader writes `/sync` and `/status` before `/history`.
        Some((record, _)) if record == noted || record.leader != noted.leader => false,
        Some((_, version)) if version.0 < noted_version.0 => optime <= note.optime,
        // A leader that releases its lock writes the beginning of its last record, which may be a lower position.
        Some(_) | None => {
            optime < note.optime && (was_outdated || view.leader_name() == noted.leader.as_ref())
        }
    };
    is_older.then(|| format!("the store has a /sync from before {}", noted.to_wire()))
}

/// True if a leader was elected that the noted `/sync` would have prevented: it has left the cluster's history before the
/// noted position. This shows a member that was away that the DCS has gone back meanwhile.
pub fn has_forked(note: &RecordsNote, view: &ClusterView) -> bool {
    let Some((record, _)) = &note.sync else { return false };
    let rows = view.history.promotions().iter();
    let mut rows = rows.filter(|row| !row.reason.starts_with(timeline_history::BY_OPERATOR));
    rows.any(|row| {
        let is_unnamed = row.new_leader.as_ref().is_some_and(|leader| !record.names(leader));
        let is_other_beginning = note.beginning.as_ref().is_some_and(|noted| {
            let leaders = noted.new_leader.as_ref().zip(row.new_leader.as_ref());
            row.timeline == noted.timeline
                && (row.switch_lsn < noted.switch_lsn || leaders.is_some_and(|(a, b)| a != b))
        });
        // Without a quorum, each member that the record names has every commit.
        is_other_beginning && (is_unnamed || record.quorum > 0 || row.new_leader.is_none())
            || Some(row.timeline) == note.timeline && row.switch_lsn < note.optime && is_unnamed
    })
}

/// Brings the note up to date with records that are not outdated. `leader_timeline`: that of the owner of the leader lock,
/// if it is known to be a primary.
pub fn learn(
    note: &mut RecordsNote,
    view: &ClusterView,
    me: &MemberName,
    leader_timeline: Option<Timeline>,
) {
    // A leader that an operator has chosen may be on an earlier timeline than `/history`, which it is about to replace.
    let shown = history_timeline(view);
    let history = Some(leader_timeline.map_or(shown, |it| it.min(shown)));
    if leader_timeline.is_none() && history == note.history {
        return;
    }
    let sync = sync_record(view).map(|(record, version)| (record.clone(), version));
    // A standby that stops leaves `/sync` while it still streams, so only a later position shows what it has missed.
    let has_lost_member =
        leader_timeline.is_some() && note.members.iter().any(|name| view.member(name).is_none());
    // The record of a lost member may also stay, as on Kubernetes.
    let is_left_behind = |member: &Member| {
        sync.as_ref().is_some_and(|(record, _)| !record.names(&member.name))
            && !member.data.is_streaming()
    };
    let has_lost_member =
        has_lost_member || leader_timeline.is_some() && view.members.iter().any(is_left_behind);
    if (history, &sync) != (note.history, &note.sync) || note.optime == Lsn(0) || has_lost_member {
        (note.history, note.sync, note.optime) = (history, sync, view.status.optime);
    }
    note.beginning = view.history.promotions().last().cloned();
    note.timeline = leader_timeline.or(history);
    note.was_leader = leader_timeline.is_some() && view.leader_name() == Some(me);
    if leader_timeline.is_some() {
        note.members.clear();
    }
    note.members.extend(view.members.iter().map(|member| member.name.clone()));
}

/// A standby that would lead without the records of the DCS.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    pub timeline: Timeline,
    pub lsn: Lsn,
    pub failover_priority: i64,
    pub is_synchronous: bool,
    pub is_strict: bool,
    /// A lease from before the DCS went back may still be running.
    pub is_early: bool,
}

/// Checks that the members show that this one has every confirmed commit. `answers` has all other members that are known.
///
/// In strict mode each commit is on two members, so one may be silent. Without it the primary may have confirmed commits
/// alone, and only the lost `/sync` knew that. An asynchronous cluster accepts the loss of one member's last commits.
///
/// # Errors
/// Why this member must not lead.
pub fn check_candidate(
    me: Candidate,
    note: &RecordsNote,
    answers: &[(MemberName, Probe)],
) -> Result<(), ElectionRefusal> {
    let is_synchronous = me.is_synchronous || note.sync.is_some();
    if is_synchronous && Some(me.timeline) > note.timeline {
        return Err(ElectionRefusal::UnledTimeline(me.timeline));
    }
    let mut silent = Vec::new();
    for (peer, probe) in answers {
        if probe.running().is_ok_and(|status| !status.in_recovery) {
            return Err(ElectionRefusal::PrimaryAlive(peer.clone()));
        }
        let Some(status @ &PeerStatus { timeline: Some(timeline), .. }) = probe.status() else {
            silent.push(peer);
            continue;
        };
        let is_ineligible = status.ineligible.is_some();
        if status.is_diverged && (is_ineligible || status.timeline > note.timeline) {
            continue;
        }
        let (theirs, mine) = ((timeline, status.lsn), (me.timeline, me.lsn));
        let may_be_passed = !is_synchronous && status.abstains() && timeline == me.timeline;
        if theirs > mine && !may_be_passed {
            let (peer, lsn) = (peer.clone(), status.lsn);
            return Err(ElectionRefusal::FurtherPeer { peer, timeline, lsn });
        }
        let may_win = probe.running().is_ok() && !status.abstains() && !note.was_leader;
        if theirs == mine && may_win && status.failover_priority > me.failover_priority {
            return Err(ElectionRefusal::LowerPriority(peer.clone()));
        }
        // An ineligible peer has lost WAL, so its position says nothing about what it has confirmed.
        silent.extend(is_ineligible.then_some(peer));
    }
    let Some(&first) = silent.first() else { return Ok(()) };
    let tolerated = usize::from(!is_synchronous || me.is_strict);
    // The last leader has every commit itself. Data from before the noted timeline lack some, which any silent member
    // may have.
    if Some(me.timeline) < note.timeline || !note.was_leader && silent.len() > tolerated {
        return Err(ElectionRefusal::SilentPeers(silent.into_iter().cloned().collect()));
    }
    if me.is_early {
        return Err(ElectionRefusal::MayBePrimary(first.clone()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::ViewBuilder;

    /// A view with this lock, timeline, position, and `/sync` as leader, voter and version.
    fn view(lock: &str, timeline: u32, optime: u64, sync: (&str, &str, u64)) -> ClusterView {
        let mut builder = ViewBuilder::default();
        if !lock.is_empty() {
            builder.put("leader", lock, Version(1));
        }
        if timeline > 1 {
            builder.put(
                "history",
                &format!(r#"[[{},10,"why","at","b"]]"#, timeline - 1),
                Version(1),
            );
        }
        builder.put("status", &format!(r#"{{"optime":{optime}}}"#), Version(1));
        let record = format!(r#"{{"leader":"{}","sync_standby":"{}"}}"#, sync.0, sync.1);
        builder.put("sync", &record, Version(sync.2));
        builder.build()
    }

    fn note_of(view: &ClusterView) -> RecordsNote {
        let mut note = RecordsNote::default();
        learn(&mut note, view, &"a".into(), Some(history_timeline(view)));
        note
    }

    #[test]
    fn records_are_outdated_only_if_they_have_gone_back() {
        let note = note_of(&view("b", 3, 500, ("b", "c", 7)));
        for (case, view, is_outdated) in [
            ("the same", view("b", 3, 500, ("b", "c", 7)), false),
            ("more WAL, other standbys", view("b", 3, 600, ("b", "a", 8)), false),
            ("other standbys of an idle leader", view("b", 3, 500, ("b", "a", 8)), false),
            ("a clean stop", view("", 3, 480, ("b", "a", 8)), false),
            ("a successor before its /history", view("c", 3, 450, ("c", "", 8)), false),
            ("a later timeline with less WAL", view("c", 4, 450, ("c", "a", 2)), false),
            ("synchronous mode is off", view("b", 3, 500, ("", "", 8)), false),
            ("/sync was created again", view("b", 3, 600, ("b", "a", 0)), false),
            ("empty", ClusterView::default(), true),
            ("only a later /history", view("", 4, 0, ("", "", 0)), true),
            ("an earlier timeline with more WAL", view("a", 2, 900, ("a", "b", 9)), true),
            ("the first timeline", view("", 1, 5, ("a", "b", 1)), true),
            ("an earlier /sync of an idle leader", view("", 3, 500, ("b", "a", 6)), true),
            ("an earlier /sync, written again", view("b", 3, 400, ("b", "a", 9)), true),
            ("before synchronous mode", view("b", 3, 400, ("", "", 0)), true),
        ] {
            assert_eq!(detect(&note, &view, false).is_some(), is_outdated, "{case}");
        }
        let expired = view("", 3, 400, ("b", "a", 9));
        assert!(detect(&note, &expired, true).is_some(), "the end of the old lock changes nothing");
        assert_eq!(detect(&RecordsNote::default(), &ClusterView::default(), false), None);
    }

    #[test]
    fn a_sync_that_has_vanished_while_the_mode_is_on_shows_outdated_records() {
        let note = note_of(&view("b", 3, 500, ("b", "c", 7)));
        for (config, is_outdated) in [
            (r#"{"synchronous_mode": "quorum"}"#, true),
            (r#"{"synchronous_mode": false}"#, false),
            (r#"{"synchronous_mode": true, "standby_cluster": {"host": "x"}}"#, false),
        ] {
            let mut builder = ViewBuilder::default();
            builder.put("config", config, Version(1));
            let config = builder.build().config;
            let view = ClusterView { config, sync: None, ..view("", 3, 600, ("", "", 0)) };
            assert_eq!(detect(&note, &view, false).is_some(), is_outdated, "{:?}", view.config);
        }
    }

    #[test]
    fn a_shorter_history_with_a_later_promotion_is_not_outdated() {
        let promoted = |timeline: u32, minute: u32| {
            let rows =
                format!(r#"[[{},10,"why","2026-01-01T00:{minute}:00+00:00","b"]]"#, timeline - 1);
            ClusterView {
                history: hathi_dcs::History::parse(&rows),
                ..view("b", timeline, 500, ("b", "c", 7))
            }
        };
        let note = note_of(&promoted(5, 30));
        assert!(detect(&note, &promoted(3, 29), false).is_some());
        assert_eq!(detect(&note, &promoted(3, 31), false), None);
    }

    #[test]
    fn a_leader_that_the_note_would_have_prevented_shows_a_fork() {
        let note = note_of(&view("b", 2, 500, ("b", "c", 7)));
        for (case, rows, is_fork) in [
            ("as before", r#"[1,10,"why"]"#, false),
            ("a voter", r#"[1,10,"why"],[2,400,"why","at","c"]"#, false),
            ("a later voter", r#"[1,10,"why"],[2,500,"why","at","a"]"#, false),
            (
                "an operator",
                r#"[1,10,"why"],[2,400,"failover by an operator (x)","at","a"]"#,
                false,
            ),
            ("a former voter", r#"[1,10,"why"],[2,400,"why","at","a"]"#, true),
            ("a former leader", r#"[1,9,"why","at","a"]"#, true),
            ("a voter that has missed the promotion", r#"[1,9,"why","at","c"]"#, false),
            ("the same after a clean stop", r#"[1,10,"why","at","a"]"#, true),
        ] {
            let history = hathi_dcs::History::parse(&format!("[{rows}]"));
            assert_eq!(
                has_forked(&note, &ClusterView { history, ..ClusterView::default() }),
                is_fork,
                "{case}"
            );
        }
    }

    #[test]
    fn the_note_changes_with_the_leader_and_not_with_its_writes() {
        let (me, first) = ("a".into(), note_of(&view("a", 2, 500, ("a", "c", 7))));
        assert!(first.was_leader);
        let mut note = first.clone();
        learn(&mut note, &view("a", 2, 900, ("a", "c", 7)), &me, Some(Timeline(2)));
        learn(&mut note, &view("c", 2, 900, ("c", "", 8)), &me, None);
        assert_eq!(note, first);
        note.members.extend([MemberName::from("gone")]);
        learn(&mut note, &view("a", 2, 700, ("a", "c", 7)), &me, Some(Timeline(2)));
        assert_eq!((note.optime, &note.members), (Lsn(700), &first.members));
        learn(&mut note, &view("c", 3, 800, ("c", "", 8)), &me, Some(Timeline(5)));
        let learned = (note.history, note.timeline, note.optime, note.was_leader);
        assert_eq!(learned, (Some(Timeline(3)), Some(Timeline(5)), Lsn(800), false));
    }

    /// B has left `/sync` at 500, its record stays, and an old store elects it later.
    #[test]
    fn the_note_follows_the_writes_that_a_former_voter_misses() {
        let elected = hathi_dcs::History::parse(r#"[[1,10,"why"],[2,600,"why","at","b"]]"#);
        let elected = ClusterView { history: elected, ..ClusterView::default() };
        for (name, record, is_fork) in [
            ("b", r#"{"state":"stopped"}"#, true),
            ("b", r#"{"replication_state":"streaming"}"#, false),
            ("c", r#"{"state":"stopped"}"#, false),
        ] {
            let members =
                vec![Member { name: name.into(), data: hathi_dcs::MemberData::parse(record) }];
            let at = |optime| ClusterView {
                members: members.clone(),
                ..view("a", 2, optime, ("a", "c", 7))
            };
            let mut note = note_of(&at(500));
            learn(&mut note, &at(900), &"a".into(), Some(Timeline(2)));
            assert_eq!(has_forked(&note, &elected), is_fork, "{name} {record}");
        }
    }

    #[test]
    fn the_members_must_show_that_the_candidate_has_every_commit() {
        let status = |timeline, lsn| PeerStatus {
            in_recovery: true,
            timeline: Timeline::from_wire(timeline),
            lsn: Lsn(lsn),
            ..PeerStatus::default()
        };
        let at = |timeline, lsn| Probe::Answered(status(timeline, lsn));
        let gone = || Probe::Unreachable(String::new());
        let follower = note_of(&view("b", 2, 50, ("b", "c", 7)));
        let leader = note_of(&view("a", 2, 50, ("a", "c", 7)));
        let asynchronous = note_of(&view("b", 2, 50, ("", "", 0)));
        let me = Candidate {
            timeline: Timeline(2),
            lsn: Lsn(100),
            failover_priority: 0,
            is_synchronous: false,
            is_strict: true,
            is_early: false,
        };
        let early = Candidate { is_early: true, ..me };
        let lax = Candidate { is_strict: false, ..me };
        let on = |timeline| Candidate { timeline: Timeline(timeline), ..me };
        let primary = Probe::Answered(PeerStatus { in_recovery: false, ..status(1, 1) });
        let barred = || {
            Probe::Answered(PeerStatus {
                fitness: hathi_dcs::Unfit::Nofailover.into(),
                ..status(2, 101)
            })
        };
        let stray = Probe::Answered(PeerStatus { is_diverged: true, ..status(3, 1) });
        let lost = Probe::Answered(PeerStatus { ineligible: Some("why".into()), ..status(2, 1) });
        let first = Probe::Answered(PeerStatus { failover_priority: 1, ..status(2, 100) });
        for (case, me, note, [b, c], may_lead) in [
            ("all answer", early, &follower, [at(2, 100), at(1, 900)], true),
            ("one is ahead", me, &follower, [at(2, 1), at(2, 101)], false),
            ("one has a later timeline", me, &leader, [at(2, 1), at(3, 1)], false),
            (
                "a stopped one is ahead",
                me,
                &follower,
                [Probe::Stopped(status(2, 101)), at(2, 1)],
                false,
            ),
            ("a primary", me, &leader, [primary, at(2, 1)], false),
            ("a higher priority", me, &follower, [first, at(2, 1)], false),
            ("one is silent", me, &follower, [gone(), at(2, 1)], true),
            ("and may have a lease", early, &follower, [gone(), at(2, 1)], false),
            ("and may have confirmed alone", lax, &follower, [gone(), at(2, 1)], false),
            ("but not the last leader", lax, &leader, [gone(), at(2, 1)], true),
            ("and nothing was promised", lax, &asynchronous, [gone(), at(2, 1)], true),
            ("and another has lost WAL", me, &follower, [gone(), lost], false),
            ("two are silent", me, &follower, [gone(), gone()], false),
            ("beside the last leader", me, &leader, [gone(), gone()], true),
            ("my timeline is old", on(1), &follower, [gone(), at(1, 1)], false),
            ("I was promoted by mistake", on(3), &follower, [at(2, 1), at(2, 1)], false),
            ("another one was", me, &follower, [stray, at(2, 1)], true),
            ("nofailover may have confirmed more", me, &follower, [barred(), at(2, 1)], false),
            ("but not asynchronously", me, &asynchronous, [barred(), at(2, 1)], true),
        ] {
            let verdict = check_candidate(me, note, &[("b".into(), b), ("c".into(), c)]);
            assert_eq!(verdict.is_ok(), may_lead, "{case}: {verdict:?}");
        }
    }
}

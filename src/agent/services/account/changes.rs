//! The entries that are no interruptions. The leader compares each view with the last one, and each member tells of its own
//! problems, its standby and its discarded WAL.

use super::interruptions::{Alarm, is_led_by_other};
use chrono::{DateTime, SubsecRound, TimeDelta, Utc};
use hathi_api::Snapshot;
use hathi_dcs::{ClusterView, MemberName, Role, State};
use hathi_model::backup::{BackupResult, Backups};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::event_log::{ClusterEvent, EventKind, events_of};
use hathi_model::operation::OperationStep;
use hathi_model::problem::{Problem, ProblemKind};
use hathi_model::restore::Restore;
use hathi_model::task::RESTART;
use hathi_model::upgrade::Upgrade;
use serde_json::{Map, Value};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A problem that returns within this time is the same one.
const RELAPSE: TimeDelta = TimeDelta::seconds(60);
/// The longest reason, in characters.
const MAX_WHY: usize = 300;
const REMOVED: &str = "was removed";

/// What the last snapshot has shown.
#[derive(Debug, Default)]
pub struct Changes {
    /// The last view whose changes a leader has told. Those of a time without a leader are left to the next one.
    view: Option<Arc<ClusterView>>,
    /// Whether this member led, and its problems.
    problems: Option<(bool, Vec<ProblemKind>)>,
    kept_data: Vec<String>,
    activity: (State, Option<&'static str>),
}

/// The problems that one member had at one moment.
#[derive(Clone, Debug)]
pub struct Problems {
    at: DateTime<Utc>,
    me: MemberName,
    /// Every member has the problems of the cluster, and only the leader tells of them.
    leads: bool,
    all: Vec<Problem>,
}

impl Problems {
    /// Begins and ends entries, also those of an earlier agent or leader.
    pub fn apply(&self, events: &mut Vec<ClusterEvent>) {
        let at = self.at.trunc_subsecs(3);
        let is_mine = |it: &ClusterEvent| {
            it.kind == EventKind::Problem
                && it.member.as_ref().map_or(self.leads, |name| *name == self.me)
        };
        for entry in events.iter_mut().filter(|it| is_mine(it) && it.ended_at.is_none()) {
            entry.ended_at = Some(at.max(entry.at));
        }
        for Problem { kind, what: why, .. } in &self.all {
            let member = (!ProblemKind::is_of_cluster(kind.as_str())).then(|| self.me.clone());
            let whose = member.as_ref().map_or("the cluster", MemberName::as_str);
            let entry = ClusterEvent::new(
                at,
                EventKind::Problem,
                format!("problem {} of {whose}", kind.as_str()),
            );
            let entry = ClusterEvent { member, why: Some(shorten(why)), ..entry };
            let is_recent = |it: &ClusterEvent| it.ended_at.is_some_and(|end| at - end < RELAPSE);
            match events.iter_mut().rfind(|it| it.what == entry.what && is_recent(it)) {
                _ if !is_mine(&entry) => {}
                Some(earlier) => earlier.ended_at = None,
                None => events.push(entry),
            }
        }
    }
}

/// A member that is removed cannot tell the end of its problems.
pub fn end_problems_of_removed(events: &mut [ClusterEvent]) {
    let removals = Vec::from_iter(events.iter().filter(|it| it.what.ends_with(REMOVED)).cloned());
    for entry in
        events.iter_mut().filter(|it| it.kind == EventKind::Problem && it.ended_at.is_none())
    {
        let removal = removals.iter().find(|it| it.member == entry.member && it.at > entry.at);
        entry.ended_at = removal.map(|it| it.at);
    }
}

fn shorten(text: &str) -> String {
    text.chars().take(MAX_WHY).collect()
}

fn about(member: &MemberName, at: DateTime<Utc>, kind: EventKind, what: String) -> ClusterEvent {
    ClusterEvent { member: Some(member.clone()), ..ClusterEvent::new(at, kind, what) }
}

impl Changes {
    /// Takes a snapshot. Returns the new entries, and the problems if their kinds have changed.
    pub fn observe(
        &mut self,
        snapshot: &Snapshot,
        alarm: Option<Alarm>,
        now: DateTime<Utc>,
    ) -> (Vec<ClusterEvent>, Option<Problems>) {
        let me = &snapshot.settings.me;
        let mut entries = Vec::from_iter(self.of_standby(snapshot, alarm, now));
        if self.kept_data != snapshot.kept_data {
            let new = snapshot.kept_data.iter().filter(|line| !self.kept_data.contains(line));
            entries.extend(new.filter_map(|line| of_kept_wal(line, me, now)));
            self.kept_data.clone_from(&snapshot.kept_data);
        }
        let Some(view) = &snapshot.last_view else { return (entries, None) };
        let leads = view.leader_name() == Some(me);
        if leads || self.view.is_none() || is_led_by_other(view, me) {
            let before = self.view.replace(view.clone());
            if let Some(before) = before.filter(|before| leads && !Arc::ptr_eq(before, view)) {
                entries.extend(of_cluster(&before, view, now));
            }
        }
        // A member that is gone has entries of its own.
        let is_told = |kind| {
            kind == ProblemKind::MemberGone
                || kind == ProblemKind::DcsVoters && view.store.is_some()
        };
        let problems = snapshot.problems.iter().filter(|it| !is_told(it.kind));
        let kinds = Some((leads, Vec::from_iter(problems.clone().map(|it| it.kind))));
        let is_new = std::mem::replace(&mut self.problems, kinds) != self.problems;
        let all = || Problems { at: now, me: me.clone(), leads, all: problems.cloned().collect() };
        (entries, is_new.then(all))
    }

    /// Returns what has just ended the sessions of this member, if it is a standby.
    fn of_standby(
        &mut self,
        snapshot: &Snapshot,
        alarm: Option<Alarm>,
        now: DateTime<Utc>,
    ) -> Option<ClusterEvent> {
        let (me, pg, task) = (&snapshot.settings.me, &snapshot.postgres, snapshot.status.task);
        let before = std::mem::replace(&mut self.activity, (pg.state, task));
        let has_crashed =
            pg.state == State::Crashed && before.0 == State::Running && !snapshot.settings.pause
                || alarm == Some(Alarm::Crash) && task.is_none() && pg.alive;
        let (kind, what) = match task.filter(|_| task != before.1) {
            Some("reinitialize") => {
                (EventKind::Member, format!("{me} began a new copy of the data"))
            }
            _ if !matches!(pg.role, Role::Replica | Role::StandbyLeader) => return None,
            Some(RESTART) => (EventKind::Restart, format!("PostgreSQL was restarted on {me}")),
            _ if has_crashed => (EventKind::Crash, format!("PostgreSQL crashed on {me}")),
            Some(_) | None => return None,
        };
        Some(about(me, now, kind, what))
    }
}

/// Reads the summary of the WAL that a rewind or a copy has kept; `None`: the line is about something else.
fn of_kept_wal(line: &str, me: &MemberName, now: DateTime<Utc>) -> Option<ClusterEvent> {
    let (why, rest) = line.split_once("; kept until ")?;
    let (place, _) = rest.split_once(" in ")?.1.rsplit_once(": ")?;
    let entry = about(me, now, EventKind::Discard, format!("{me} discarded WAL"));
    Some(ClusterEvent { why: Some(why.to_owned()), kept_wal: Some(place.to_owned()), ..entry })
}

fn of_cluster(before: &ClusterView, view: &ClusterView, now: DateTime<Utc>) -> Vec<ClusterEvent> {
    let mut entries = of_members(before, view, now);
    // A store that was emptied gets the list back, as it does the other records.
    if view.events.is_none() {
        entries.extend(events_of(before));
    }
    if let (Some(old), Some(new)) = (&before.config, &view.config)
        && old.value != new.value
    {
        // The values may be secrets.
        let keys = changed_keys(&old.value, &new.value);
        let follows = |view| ClusterSettings::stored(view).standby_cluster.is_some();
        let what = match (keys == ["pause"], ClusterSettings::stored(view).pause) {
            _ if follows(before) && !follows(view) => "the standby cluster was promoted".to_owned(),
            (true, true) => "the cluster was paused".to_owned(),
            (true, false) => "the cluster was resumed".to_owned(),
            (false, _) => shorten(&format!("the configuration was changed: {}", keys.join(", "))),
        };
        // The leader sets and removes these two together. An operator who sets the mode removes only the first.
        let pair = ["automatic_strict_mode", "synchronous_mode_strict"];
        let is_automatic =
            keys == pair && new.value.contains_key(pair[0]) == new.value.contains_key(pair[1]);
        let why = is_automatic.then(|| "strict mode follows the number of standbys".to_owned());
        entries
            .push(ClusterEvent { why, ..ClusterEvent::new(now, EventKind::Configuration, what) });
    }
    // A standby cluster has no writes to stop.
    if let Some(old) = before.leader_name().filter(|old| Some(*old) != view.leader_name())
        && ClusterSettings::stored(view).standby_cluster.is_some()
    {
        let kind = if before.pending_failover().is_some() {
            EventKind::Switchover
        } else {
            EventKind::Failover
        };
        let entry = about(old, now, kind, format!("{old} ceased to be the standby leader"));
        entries.push(ClusterEvent { new_leader: view.leader_name().cloned(), ..entry });
    }
    // A key that has been put back into an empty DCS tells nothing new.
    if before.has_operation_key() && before.operation != view.operation {
        let known = ended_work(before, now);
        entries.extend(
            ended_work(view, now)
                .into_iter()
                .filter(|it| !known.contains(it))
                .map(|(_, entry)| entry),
        );
    }
    entries
}

fn changed_keys(old: &Map<String, Value>, new: &Map<String, Value>) -> Vec<String> {
    let (mut keys, none) = (Vec::new(), Map::new());
    for key in BTreeSet::from_iter(old.keys().chain(new.keys()))
        .into_iter()
        .filter(|it| old.get(*it) != new.get(*it))
    {
        let [old, new] =
            [old, new].map(|it| it.get(key).and_then(Value::as_object).unwrap_or(&none));
        let inner = changed_keys(old, new);
        keys.extend(inner.is_empty().then(|| key.clone()));
        keys.extend(inner.iter().map(|inner| format!("{key}.{inner}")));
    }
    keys
}

/// Returns the members and witnesses that are not known to be gone.
fn present(view: &ClusterView) -> BTreeSet<MemberName> {
    let witnesses = view.store.iter().flat_map(|store| &store.servers).filter(|it| it.is_witness);
    let names = view.members.iter().map(|it| it.name.clone());
    names
        .chain(witnesses.map(|it| it.name.as_str().into()))
        .filter(|it| !view.is_gone(it))
        // After an outage of the store, the lock may come before the record.
        .chain(view.leader_name().cloned())
        .collect()
}

fn of_members(before: &ClusterView, view: &ClusterView, now: DateTime<Utc>) -> Vec<ClusterEvent> {
    let entry =
        |name: &MemberName, what| about(name, now, EventKind::Member, format!("{name} {what}"));
    let (old, new) = (present(before), present(view));
    let (was_removed, removed) = (before.removed_members(), view.removed_members());
    let removals = removed.iter().filter(|name| !was_removed.contains(name));
    let mut entries = Vec::from_iter(removals.map(|name| entry(name, REMOVED)));
    for name in old.difference(&new).filter(|name| !removed.contains(name)) {
        let was_stopped =
            before.member(name).is_some_and(|it| it.data.state == Some(State::Stopped));
        let why = if was_stopped { "it was stopped" } else { "it does not answer" };
        let since = view.store.as_ref().and_then(|it| it.server(name.as_str())?.gone_since);
        let at = since.and_then(DateTime::from_timestamp_secs).unwrap_or(now);
        entries.push(ClusterEvent { at, why: Some(why.to_owned()), ..entry(name, "is gone") });
    }
    for name in new.difference(&old) {
        let events = events_of(view);
        let last = events
            .iter()
            .rfind(|it| it.member.as_ref() == Some(name) && it.kind == EventKind::Member);
        let is_back = last.is_some_and(|it| !it.what.ends_with(REMOVED));
        entries.push(entry(name, if is_back { "is back" } else { "joined" }));
    }
    entries
}

fn of_backup(result: &BackupResult) -> ClusterEvent {
    let BackupResult { run, failure, seconds, .. } = result;
    let name = result.backup.as_ref().map(|name| format!(" ({name})")).unwrap_or_default();
    let end = if failure.is_some() { "failed" } else { "succeeded" };
    let what = format!("a {}{name} on {} {end}", run.noun(), run.member);
    let (kind, reason) = if run.is_verification() {
        (EventKind::Verification, None)
    } else {
        (EventKind::Backup, Some(run.reason.as_str().to_owned()))
    };
    ClusterEvent {
        why: failure.as_deref().map(shorten).or(reason),
        // No operator's request may be taken for the cause.
        asked_by: run.request.is_none().then(|| "the agents".to_owned()),
        ended_at: seconds.and_then(|it| {
            run.started.checked_add_signed(TimeDelta::try_seconds(it.try_into().ok()?)?)
        }),
        ..about(&run.member, run.started, kind, what)
    }
}

/// Returns the backups, restores and upgrades that have ended, each with an id. The reason why an operation has failed may
/// quote a command, so its own command shows it.
fn ended_work(view: &ClusterView, now: DateTime<Utc>) -> Vec<(String, ClusterEvent)> {
    let backups = Backups::of(view);
    let results = backups.results.iter().chain(&backups.verification);
    let mut work = Vec::from_iter(results.map(|it| (String::new(), of_backup(it))));
    for restore in Restore::pending(view).into_iter().chain(Restore::last(view)) {
        let target = restore
            .target
            .time_text()
            .unwrap_or_else(|| "the end of its backup or archive".to_owned());
        let what = match restore.step {
            OperationStep::Failed => format!("a restore to {target} failed, and was undone"),
            step if step.is_decided() => format!("the cluster was restored to {target}"),
            _ => continue,
        };
        let entry = about(&restore.member, now, EventKind::Restore, what);
        let commits_lost = restore.step.is_decided().then_some(true);
        work.push((restore.id, ClusterEvent { commits_lost, ..entry }));
    }
    for upgrade in Upgrade::pending(view).into_iter().chain(Upgrade::last(view)) {
        let end = match upgrade.step {
            OperationStep::Failed => "failed, and was undone",
            _ if upgrade.is_rolled_back => "was rolled back",
            step if step.is_decided() => "was made",
            _ => continue,
        };
        let what = format!("an upgrade to PostgreSQL {} {end}", upgrade.request.to);
        let commits_lost = upgrade.is_rolled_back.then_some(true);
        work.push((
            upgrade.id,
            ClusterEvent { commits_lost, ..ClusterEvent::new(now, EventKind::Upgrade, what) },
        ));
    }
    work
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Version, ViewBuilder};
    use serde_json::json;

    fn view(keys: &[(&str, Value)]) -> ClusterView {
        let mut builder = ViewBuilder::default();
        for (key, value) in keys {
            builder.put(key, &value.to_string(), Version(1));
        }
        builder.build()
    }

    fn told(before: &[(&str, Value)], after: &[(&str, Value)]) -> Vec<String> {
        of_cluster(&view(before), &view(after), Utc::now()).iter().map(ClusterEvent::text).collect()
    }

    #[test]
    fn a_change_of_the_configuration_names_keys_and_no_values() {
        let old = [("config", json!({"ttl": 30, "loop_wait": 10}))];
        let new = json!({"ttl": 30, "postgresql": {"parameters": {"archive_command": "secret"}}});
        let expected =
            "the configuration was changed: loop_wait, postgresql.parameters.archive_command";
        assert_eq!(told(&old, &[("config", new)]), [expected]);
        let paused = [("config", json!({"ttl": 30, "loop_wait": 10, "pause": true}))];
        assert_eq!(told(&old, &paused), ["the cluster was paused"]);
        assert_eq!(told(&paused, &old), ["the cluster was resumed"]);
        assert_eq!(told(&[], &old), [""; 0]);
    }

    #[test]
    fn strict_mode_that_an_operator_sets_is_not_told_as_automatic() {
        let strict = json!({"automatic_strict_mode": true, "synchronous_mode_strict": true});
        let is_automatic = |old: &Value, new: &Value| {
            let [old, new] = [old, new].map(|it| view(&[("config", it.clone())]));
            of_cluster(&old, &new, Utc::now())[0].why.is_some()
        };
        assert!(is_automatic(&json!({}), &strict));
        assert!(is_automatic(&strict, &json!({})));
        for mode in [true, false] {
            assert!(!is_automatic(&strict, &json!({"synchronous_mode_strict": mode})));
        }
    }

    #[test]
    fn members_come_and_go() {
        let (b, removed) =
            (("members/b", json!({})), json!({"removed_members": {"b": {"at": ""}}}));
        let gone =
            json!([{"at": Utc::now(), "kind": "member", "member": "b", "what": "b is gone"}]);
        let only_b = std::slice::from_ref(&b);
        assert_eq!(told(&[], only_b), ["b joined"]);
        assert_eq!(told(only_b, &[]), ["b is gone"]);
        assert_eq!(told(&[], &[b.clone(), ("events", gone)]), ["b is back"]);
        assert_eq!(told(only_b, &[("operation", removed)]), ["b was removed"]);
    }

    #[test]
    fn an_emptied_store_gets_the_list_back() {
        let events =
            [("events", json!([{"at": Utc::now(), "kind": "member", "what": "b joined"}]))];
        assert_eq!(told(&events, &[]), ["b joined"]);
        assert_eq!(told(&events, &events), [""; 0]);
    }

    #[test]
    fn each_backup_and_restore_is_told_once_and_without_output() {
        let backups = json!({"results": [{
            "member": "b", "reason": "schedule", "started": "2027-01-08T10:00:00Z", "data": "", "seconds": 9,
            "failure": "it exited with 1", "output": "secret",
        }]});
        let backup = [("operation", json!({"backups": backups}))];
        let claim = [("operation", json!({"backups": {}}))];
        assert_eq!(told(&[], &backup), [""; 0]);
        assert_eq!(told(&claim, &backup), ["a backup on b failed; ended after 9 s"]);
        assert!(
            !json!(of_cluster(&view(&claim), &view(&backup), Utc::now()))
                .to_string()
                .contains("secret")
        );
        let restored = |step| {
            let restore = json!({"id": "1", "step": step, "member": "b", "system_id": "7711467298858918990", "time": "2027-01-08T09:00:00Z"});
            [("operation", json!({"backups": backups, "restored": restore}))]
        };
        let expected =
            "the cluster was restored to 2027-01-08 09:00:00+00; confirmed commits may be lost";
        assert_eq!(told(&backup, &restored("starting")), [expected]);
        assert_eq!(told(&restored("starting"), &restored("done")), [""; 0]);
    }

    #[test]
    fn a_problem_has_one_entry_with_its_end() {
        let (mut events, began) = (Vec::new(), Utc::now());
        let mut see = |second, leads, kinds: &[ProblemKind]| {
            let all = kinds.iter().map(|kind| Problem::new(*kind, "why")).collect();
            Problems { at: began + TimeDelta::seconds(second), me: "a".into(), leads, all }
                .apply(&mut events);
            Vec::from_iter(events.iter().map(ClusterEvent::text))
        };
        let (both, lasts) = (
            [ProblemKind::DiskSpace, ProblemKind::Backup],
            "problem disk_space of a; not over yet",
        );
        assert_eq!(see(0, false, &both), [lasts]);
        assert_eq!(see(10, false, &[]), ["problem disk_space of a; ended after 10 s"]);
        assert_eq!(see(20, true, &both), [lasts, "problem backup of the cluster; not over yet"]);
        let ended = [
            "problem disk_space of a; ended after 30 s",
            "problem backup of the cluster; not over yet",
        ];
        assert_eq!(see(30, false, &[]), ended);
        assert_eq!(see(100, false, &both)[2], lasts);
    }
}

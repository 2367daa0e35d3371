//! Names the processes that delay a stop, and ends them if nothing is lost by that.
//!
//! ```text
//! signal ──► clients end ──► the checkpointer waits for the   ──► shutdown ──► archiver and ──► gone
//!            (Clients)       senders, then writes (Senders)       checkpoint   senders (Rest)
//! ```
//!
//! After the signal no client can log in, so the server is asked for the users of its processes before.

use crate::supervisor::Supervisor;
use hathi_dcs::{Deadline, Lsn, MemberName, Millis, boottime};
use hathi_model::effects::{AbandonedReceivers, WalReceivers};
use hathi_model::observation::ALIAS_PREFIX;
use hathi_process::{ProcessId, is_auxiliary, is_one_of};
use rustix::process::Signal;
use std::collections::{BTreeMap, BTreeSet};

/// Time in milliseconds after which a process that delays the stop is named, and perhaps ended.
pub const TOLERATED_DELAY_MS: u64 = 2_000;
/// Time in milliseconds that a switchover waits for receivers that are no standbys. They continue on the next leader.
const HANDOVER_DELAY_MS: u64 = 100;
/// Time in milliseconds for which the WAL sender of a silent member must have stood still. It may stream over another path.
const STANDSTILL_MS: u64 = 300;
/// Time in milliseconds that a restart waits for the archiver.
const ARCHIVER_LIMIT_MS: u64 = 10_000;
/// Time in milliseconds to wait for a client that ignores its signal, if an immediate stop would lose
/// nothing.
const CLIENT_LIMIT_MS: u64 = 15_000;
/// Interval in milliseconds between two checks, and between two signals to one process.
const CHECK_INTERVAL_MS: u64 = 100;
/// Interval in milliseconds at which the log repeats the cause of a delay.
const LOG_INTERVAL_MS: u64 = 10_000;

/// The user of a server process, according to `pg_stat_activity`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ServerClient {
    /// `"app" (user joe, database shop, 10.0.0.7:4711)`
    text: String,
    application: String,
    is_client: bool,
    /// A standby. Readers of logical changes and base backups are none: a switchover does not depend on
    /// them.
    is_replica: bool,
}

/// Progress of a stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopPhase {
    /// Clients are being ended.
    Clients,
    /// The shutdown checkpoint is not written yet.
    Senders,
    /// The shutdown checkpoint is written.
    Rest,
}

/// A child process of the postmaster that has not ended yet.
#[derive(Clone, Debug, PartialEq, Eq)]
struct RemainingProcess {
    id: ProcessId,
    title: String,
    /// Milliseconds since its title last changed. The title of a WAL sender contains its position.
    unchanged_ms: u64,
}

pub struct StopWatcher {
    clients_by_pid: BTreeMap<i32, ServerClient>,
    /// The end of the WAL when the stop began.
    end: Lsn,
    receivers: WalReceivers,
    pub abandoned: AbandonedReceivers,
    /// The server starts again at once, and archives then what is not archived yet.
    restarts: bool,
    phase: StopPhase,
    since: Millis,
    next: Millis,
    titles: BTreeMap<i32, (String, Millis)>,
    last_logged: Option<(String, Millis)>,
    /// A client does not end in spite of its signal, and an immediate stop would lose nothing: stop
    /// immediately.
    pub is_stuck: bool,
}

/// Reads the users of all server processes, and the end of the WAL. Temporary slots are included.
const USERS_QUERY: &str = "\
SELECT a.pid, a.backend_type, a.application_name, a.usename, a.datname, a.client_port,
 host(a.client_addr) AS address, s.slot_type, w.state,
 CASE WHEN pg_is_in_recovery() THEN NULL ELSE pg_current_wal_flush_lsn() END AS flushed
FROM pg_stat_activity a LEFT JOIN pg_replication_slots s ON s.active_pid = a.pid
 LEFT JOIN pg_stat_replication w ON w.pid = a.pid";

impl StopWatcher {
    /// Asks the server for its clients. If the server does not answer, processes are named by their titles.
    pub async fn of(
        supervisor: &Supervisor,
        receivers: WalReceivers,
        restarts: bool,
        by: Deadline,
    ) -> Self {
        let known = query_clients(supervisor, by).await.unwrap_or_default();
        Self::new(known, receivers, restarts, boottime())
    }

    fn new(
        (clients_by_pid, end): (BTreeMap<i32, ServerClient>, Lsn),
        receivers: WalReceivers,
        restarts: bool,
        now: Millis,
    ) -> Self {
        Self {
            clients_by_pid,
            end,
            receivers,
            abandoned: AbandonedReceivers::default(),
            restarts,
            phase: StopPhase::Clients,
            since: now,
            next: now.plus(TOLERATED_DELAY_MS),
            titles: BTreeMap::new(),
            last_logged: None,
            is_stuck: false,
        }
    }

    /// Returns the pids of the clients when the stop began. Titles are not reliable, because a user may be
    /// called `writer`.
    pub fn clients(&self) -> BTreeSet<i32> {
        let clients = self.clients_by_pid.iter().filter(|(_, user)| user.is_client);
        clients.map(|(pid, _)| *pid).collect()
    }

    /// True if it is time for [`StopWatcher::check`].
    pub fn is_due(&mut self, phase: StopPhase, now: Millis) -> bool {
        if self.phase != phase {
            self.phase = phase;
            self.since = now;
            self.titles.clear();
            self.next = now;
        }
        now >= self.next
    }

    /// Checks the remaining processes, ends those that need not be waited for, and returns what the stop
    /// waits for. Blocks: it reads `/proc`.
    pub fn check(&mut self, postmaster: i32, now: Millis) -> Option<String> {
        self.next = now.plus(CHECK_INTERVAL_MS);
        let mut remaining = Vec::new();
        for id in hathi_process::children(postmaster) {
            let title = hathi_process::title(id.pid);
            let known = self.titles.entry(id.pid).or_insert_with(|| (title.clone(), now));
            if known.0 != title {
                *known = (title.clone(), now);
            }
            remaining.push(RemainingProcess { id, title, unchanged_ms: now.since(known.1) });
        }
        let waited_ms = now.since(self.since);
        let mut blockers = self.blockers(&remaining);
        if waited_ms < TOLERATED_DELAY_MS {
            blockers.retain(|it| self.is_ended_early(it, waited_ms) || self.is_abandoned(it));
            if blockers.is_empty() {
                return None;
            }
        }
        for process in &blockers {
            if !self.may_be_ended(process, &remaining, waited_ms) {
                continue;
            }
            if is_archiver(&process.title) {
                // The archiver ends with its command, which runs again after the start.
                let mut commands = hathi_process::descendants(process.id.pid);
                commands.push(process.id);
                commands.into_iter().for_each(|id| hathi_process::kill(id, Signal::TERM));
            } else {
                // One signal is not enough: a WAL sender reports its end to its client, and waits if the
                // client does not read. The second signal ends this wait.
                hathi_process::kill(process.id, Signal::TERM);
            }
        }
        self.is_stuck = !blockers.is_empty() && self.may_turn_immediate(&remaining, waited_ms);
        let names: Vec<_> = blockers.iter().map(|process| self.describe_process(process)).collect();
        let text = match (names.is_empty(), self.phase) {
            (false, _) => names.join(", "),
            (true, StopPhase::Clients) => return None,
            (true, StopPhase::Senders) => "the shutdown checkpoint".to_owned(),
            (true, StopPhase::Rest) => "the postmaster".to_owned(),
        };
        self.log_delay(&text, waited_ms, now);
        Some(text)
    }

    fn log_delay(&mut self, text: &str, waited_ms: u64, now: Millis) {
        let again = self.last_logged.as_ref().is_none_or(|(last_logged, at)| {
            last_logged != text || now.since(*at) >= LOG_INTERVAL_MS
        });
        if again {
            let seconds = std::time::Duration::from_millis(waited_ms).as_secs_f32();
            tracing::warn!("the stop has waited {seconds:.1} s for {text}");
            self.last_logged = Some((text.to_owned(), now));
        }
    }

    /// True if a switchover does not grant this process the usual delay: all clients of the cluster would wait for it.
    fn is_ended_early(&self, process: &RemainingProcess, waited_ms: u64) -> bool {
        waited_ms >= HANDOVER_DELAY_MS
            && self.phase == StopPhase::Senders
            && matches!(self.receivers, WalReceivers::Successors(_) | WalReceivers::AllStandbys)
            && self.clients_by_pid.get(&process.id.pid).is_some_and(|user| !user.is_replica)
    }

    /// True for the WAL sender of a receiver that the demotion has given up.
    fn is_abandoned(&self, process: &RemainingProcess) -> bool {
        let user = self.clients_by_pid.get(&process.id.pid);
        let is_silent = user.is_some_and(|user| is_among(&self.abandoned.silent, user))
            && process.unchanged_ms >= STANDSTILL_MS;
        is_sender(&process.title) && (is_silent || self.abandoned.all)
    }

    /// Returns the processes that this phase waits for.
    fn blockers<'a>(&self, remaining: &'a [RemainingProcess]) -> Vec<&'a RemainingProcess> {
        let holds = |process: &&RemainingProcess| match self.phase {
            StopPhase::Clients => {
                let title = &process.title;
                let user = self.clients_by_pid.get(&process.id.pid);
                let is_client = user.is_some_and(|user| user.is_client);
                !title.is_empty() && (is_client || !is_auxiliary(title))
            }
            // A standby that has all WAL is not waited for, and its sender stays until the end.
            StopPhase::Senders => {
                is_sender(&process.title) && !self.has_sent_all_wal(process, remaining)
            }
            StopPhase::Rest => is_sender(&process.title) || is_archiver(&process.title),
        };
        remaining.iter().filter(|process| holds(process) || is_stalled_login(process)).collect()
    }

    /// True if this sender, according to its title, has sent all WAL that existed when the stop began, and
    /// no other sender is ahead of it.
    fn has_sent_all_wal(&self, process: &RemainingProcess, remaining: &[RemainingProcess]) -> bool {
        let furthest = remaining.iter().filter_map(|other| sent_lsn(&other.title)).max();
        sent_lsn(&process.title).is_some_and(|sent| sent >= self.end && Some(sent) >= furthest)
    }

    fn may_be_ended(
        &self,
        process: &RemainingProcess,
        remaining: &[RemainingProcess],
        waited_ms: u64,
    ) -> bool {
        if self.phase == StopPhase::Clients {
            return true; // The stop has already signalled it.
        }
        if is_stalled_login(process) {
            return true; // The server would refuse it.
        }
        if is_archiver(&process.title) {
            return self.restarts && waited_ms >= ARCHIVER_LIMIT_MS;
        }
        let user = self.clients_by_pid.get(&process.id.pid);
        // The client is no standby: a logical consumer continues from its position, and a base backup starts again.
        if user.is_some_and(|user| !user.is_replica) || self.is_abandoned(process) {
            return true;
        }
        if process.unchanged_ms < TOLERATED_DELAY_MS {
            return false;
        }
        match (&self.receivers, user) {
            (WalReceivers::None, _) => true,
            (WalReceivers::Successors(successors), Some(user)) => {
                let is_successor = |user: &ServerClient| is_among(successors, user);
                let another_has_everything = remaining.iter().any(|other| {
                    other.id != process.id
                        && self.clients_by_pid.get(&other.id.pid).is_some_and(is_successor)
                        && self.has_sent_all_wal(other, remaining)
                });
                !self.has_sent_all_wal(process, remaining)
                    && (!is_successor(user) || another_has_everything)
            }
            (WalReceivers::Successors(_), None)
            | (WalReceivers::All | WalReceivers::AllStandbys, _) => false,
        }
    }

    /// True if an immediate stop loses nothing. By now no other client is left that could commit. What an
    /// immediate stop does not write is not needed: the server starts again and recovers, or a possible
    /// successor has had all WAL for a while.
    fn may_turn_immediate(&self, remaining: &[RemainingProcess], waited_ms: u64) -> bool {
        if self.phase != StopPhase::Clients || waited_ms < CLIENT_LIMIT_MS {
            return false;
        }
        match &self.receivers {
            WalReceivers::All | WalReceivers::AllStandbys => false,
            WalReceivers::None => self.restarts,
            WalReceivers::Successors(successors) => remaining.iter().any(|process| {
                let user = self.clients_by_pid.get(&process.id.pid);
                user.is_some_and(|user| is_among(successors, user))
                    && process.unchanged_ms >= TOLERATED_DELAY_MS
                    && self.has_sent_all_wal(process, remaining)
            }),
        }
    }

    fn describe_process(&self, process: &RemainingProcess) -> String {
        let pid = process.id.pid;
        let title = process.title.strip_prefix("postgres: ").unwrap_or(&process.title);
        match self.clients_by_pid.get(&pid).filter(|user| !user.text.is_empty()) {
            Some(user) if is_sender(&process.title) => {
                format!("the sender to {} (pid {pid})", user.text)
            }
            Some(user) => format!("the client {} (pid {pid})", user.text),
            None if is_archiver(&process.title) => format!("the archiver: {title} (pid {pid})"),
            None if is_stalled_login(process) => format!("an unfinished login (pid {pid})"),
            None => format!("{title} (pid {pid})"),
        }
    }
}

fn is_among(members: &[MemberName], user: &ServerClient) -> bool {
    let name = user.application.strip_prefix(ALIAS_PREFIX).unwrap_or(&user.application);
    members.iter().any(|member| member.as_str().eq_ignore_ascii_case(name))
}

fn is_sender(title: &str) -> bool {
    is_one_of(title, &["walsender", "wal sender process"])
}

fn is_archiver(title: &str) -> bool {
    is_one_of(title, &["archiver"])
}

/// True for a process that has kept the postmaster's command line, because its client has not named a user yet. That
/// client is gone if it came through a floating address that has moved since.
fn is_stalled_login(process: &RemainingProcess) -> bool {
    // A process that has exited has no command line.
    let is_untitled = !process.title.is_empty() && !process.title.starts_with("postgres: ");
    is_untitled && process.unchanged_ms >= TOLERATED_DELAY_MS
}

/// Returns the position of a standby's WAL sender from its title: `… streaming 0/4079158`.
fn sent_lsn(title: &str) -> Option<Lsn> {
    let (_, position) = title.split_once(" streaming ")?;
    Lsn::parse(position.trim())
}

/// Formats a row of `pg_stat_activity`: `"app" (user joe, database shop, 10.0.0.7:4711)`.
pub(crate) fn client_text(row: &tokio_postgres::SimpleQueryRow) -> String {
    let text = |name: &str| row.try_get(name).ok().flatten().unwrap_or_default();
    let mut parts = Vec::new();
    for (what, value) in [("user", text("usename")), ("database", text("datname"))] {
        if !value.is_empty() {
            parts.push(format!("{what} {value}"));
        }
    }
    match (text("address"), text("client_port")) {
        ("", _) => parts.push("local".to_owned()),
        (address, port) => parts.push(format!("{address}:{port}")),
    }
    format!("\"{}\" ({})", text("application_name"), parts.join(", "))
}

async fn query_clients(
    supervisor: &Supervisor,
    by: Deadline,
) -> Option<(BTreeMap<i32, ServerClient>, Lsn)> {
    let session = supervisor.connect(2_000, by).await.ok()?;
    let rows = session.rows(USERS_QUERY, by).await.ok()?;
    let user = |row: &tokio_postgres::SimpleQueryRow| {
        let text = |name: &str| row.try_get(name).ok().flatten().unwrap_or_default();
        let kind = text("backend_type");
        let is_sender = kind == "walsender";
        let application = text("application_name").to_owned();
        let is_client = kind == "client backend";
        let is_named = is_client || is_sender;
        let user = ServerClient {
            text: if is_named { client_text(row) } else { String::new() },
            application,
            is_client,
            is_replica: is_sender && text("slot_type") != "logical" && text("state") != "backup",
        };
        Some((text("pid").parse().ok()?, user))
    };
    let flushed = rows.first().and_then(|row| row.try_get("flushed").ok().flatten());
    let end = flushed.and_then(Lsn::parse).unwrap_or_default();
    Some((rows.iter().filter_map(user).collect(), end))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remaining_process(pid: i32, title: &str, unchanged_ms: u64) -> RemainingProcess {
        let id = ProcessId { pid, start_time: 1 };
        RemainingProcess { id, title: format!("postgres: demo: {title}"), unchanged_ms }
    }

    fn user(application: &str, is_client: bool, is_replica: bool) -> ServerClient {
        let text = format!("\"{application}\" (user u, 10.0.0.7:4711)");
        ServerClient { text, application: application.into(), is_client, is_replica }
    }

    fn stop(receivers: WalReceivers, restarts: bool, phase: StopPhase) -> StopWatcher {
        let clients_by_pid = [
            (1, user("node2", false, true)),
            (2, user("node3", false, true)),
            (3, user("debezium", false, false)),
            (4, user("psql", true, false)),
        ];
        let mut stop = StopWatcher::new(
            (clients_by_pid.into(), Lsn(0x500_0000)),
            receivers,
            restarts,
            Millis(0),
        );
        stop.phase = phase;
        stop
    }

    fn ended(stop: &StopWatcher, remaining: &[RemainingProcess], waited_ms: u64) -> Vec<i32> {
        let held = stop.blockers(remaining);
        let ended =
            held.into_iter().filter(|process| stop.may_be_ended(process, remaining, waited_ms));
        ended.map(|process| process.id.pid).collect()
    }

    /// Which senders a stop does not wait for.
    #[test]
    fn senders_that_a_stop_ends() {
        let far = "walsender s 10.0.0.2(1) streaming 0/5000000";
        let near = "walsender s 10.0.0.3(1) streaming 0/4000000";
        let reader = remaining_process(3, "walsender s 10.0.0.7(4711) START_REPLICATION", 0);
        let successors = |names: &[&str]| {
            WalReceivers::Successors(names.iter().map(|name| MemberName::from(*name)).collect())
        };
        let stuck = |far_pid, near_pid, unchanged_ms| {
            vec![
                remaining_process(far_pid, far, 9_000),
                remaining_process(near_pid, near, unchanged_ms),
                reader.clone(),
            ]
        };
        for (name, receivers, remaining, expected) in [
            (
                "the other one has everything",
                successors(&["node2", "node3"]),
                stuck(1, 2, 2_000),
                vec![2, 3],
            ),
            ("it goes on reading", successors(&["node2", "node3"]), stuck(1, 2, 1_000), vec![3]),
            ("it was named", successors(&["node3"]), stuck(1, 2, 9_000), vec![3]),
            ("the other one was named", successors(&["NODE2"]), stuck(1, 2, 9_000), vec![2, 3]),
            ("votes are needed", WalReceivers::All, stuck(1, 2, 9_000), vec![3]),
            ("it starts again", WalReceivers::None, stuck(1, 2, 9_000), vec![2, 3]),
        ] {
            let stop = stop(receivers, false, StopPhase::Senders);
            assert_eq!(ended(&stop, &remaining, 9_000), expected, "{name}");
        }
        let alone = [remaining_process(1, near, 9_000)];
        let stop = stop(successors(&["node2"]), false, StopPhase::Senders);
        assert!(ended(&stop, &alone, 9_000).is_empty(), "the last one that may lead");
    }

    /// A switchover hardly waits for a reader of changes.
    #[test]
    fn only_a_switchover_ends_a_reader_early() {
        let switchover = || WalReceivers::Successors(vec!["node2".into()]);
        for (receivers, pid, waited_ms, expected) in [
            (switchover(), 3, 100, true),
            (switchover(), 3, 99, false),
            (switchover(), 2, 1_000, false),
            (switchover(), 77, 1_000, false),
            (WalReceivers::None, 3, 1_000, false),
            (WalReceivers::All, 3, 1_000, false),
            (WalReceivers::AllStandbys, 3, 100, true),
            (WalReceivers::AllStandbys, 2, 1_000, false),
        ] {
            let stop = stop(receivers, false, StopPhase::Senders);
            let is_ended = stop.is_ended_early(&remaining_process(pid, "walsender", 0), waited_ms);
            assert_eq!(is_ended, expected, "{pid} after {waited_ms} ms");
        }
    }

    /// A client that ignores its signal delays a stop by fifteen seconds, if a possible successor has had all WAL for a
    /// while.
    #[test]
    fn when_a_stop_turns_immediate() {
        let successor = |position: &str, unchanged_ms| {
            let title = format!("walsender s 10.0.0.2(1) streaming {position}");
            [
                remaining_process(1, &title, unchanged_ms),
                remaining_process(4, "u shop 10.0.0.7(4711) SELECT", 60_000),
            ]
        };
        let node2 = || WalReceivers::Successors(vec!["node2".into()]);
        for (name, receivers, remaining, waited_ms, expected) in [
            ("it has everything", node2(), successor("0/5000000", 2_000), 15_000, true),
            ("not yet", node2(), successor("0/5000000", 2_000), 14_999, false),
            ("the log goes on", node2(), successor("0/5000000", 1_000), 15_000, false),
            ("it lacks something", node2(), successor("0/4FFFFFF", 60_000), 60_000, false),
            (
                "it is no heir",
                WalReceivers::Successors(vec![]),
                successor("0/5000000", 60_000),
                60_000,
                false,
            ),
            ("votes are needed", WalReceivers::All, successor("0/5000000", 60_000), 60_000, false),
            ("it starts again", WalReceivers::None, successor("0/1000000", 0), 15_000, true),
        ] {
            let restarts = receivers == WalReceivers::None;
            let mut stop = stop(receivers, restarts, StopPhase::Clients);
            assert_eq!(stop.may_turn_immediate(&remaining, waited_ms), expected, "{name}");
            stop.phase = StopPhase::Senders;
            assert!(!stop.may_turn_immediate(&remaining, waited_ms), "{name}");
        }
    }

    /// An archiver is waited for, unless the server starts again at once. A client gets the signal again.
    #[test]
    fn archivers_and_clients_that_a_stop_ends() {
        let archiver = remaining_process(9, "archiver archiving 000000010000000000000004", 60_000);
        for (restarts, waited_ms, expected) in
            [(false, 60_000, vec![]), (true, 5_000, vec![]), (true, 10_000, vec![9])]
        {
            let stop = stop(WalReceivers::All, restarts, StopPhase::Rest);
            assert_eq!(ended(&stop, std::slice::from_ref(&archiver), waited_ms), expected);
        }
        let clients = [remaining_process(4, "writer shop 10.0.0.7(4711) idle", 0), archiver];
        let stop = stop(WalReceivers::All, false, StopPhase::Clients);
        assert_eq!(ended(&stop, &clients, 3_000), [4], "although the user is called writer");
        assert_eq!(
            stop.describe_process(&clients[0]),
            "the client \"psql\" (user u, 10.0.0.7:4711) (pid 4)"
        );
        let archiver = "the archiver: demo: archiver archiving 000000010000000000000004 (pid 9)";
        assert_eq!(stop.describe_process(&clients[1]), archiver);
    }

    /// A login that does not finish is named and ended, and no other process with it.
    #[test]
    fn a_stop_ends_a_stalled_login() {
        let login = "/usr/lib/postgresql/15/bin/postgres -D /var/lib/postgresql/demo";
        let remaining =
            [(login, 2_000), (login, 1_999), ("", 9_000), ("postgres: demo: logger", 9_000)];
        let remaining = Vec::from_iter((5..).zip(remaining).map(|(pid, (title, unchanged_ms))| {
            RemainingProcess { title: title.into(), ..remaining_process(pid, "", unchanged_ms) }
        }));
        // A standby writes no shutdown checkpoint, so its stop ends in the phase `Senders`.
        for (receivers, phase) in [
            (WalReceivers::Successors(vec!["node2".into()]), StopPhase::Rest),
            (WalReceivers::All, StopPhase::Rest),
            (WalReceivers::None, StopPhase::Senders),
        ] {
            let stop = stop(receivers, false, phase);
            assert_eq!(ended(&stop, &remaining, 9_000), [5]);
            assert_eq!(stop.describe_process(&remaining[0]), "an unfinished login (pid 5)");
        }
    }

    #[test]
    fn the_senders_of_abandoned_receivers_are_ended() {
        for (silent, all, unchanged_ms, expected) in [
            ("node2", false, 300, vec![1]),
            ("node2", false, 200, vec![]),
            ("node3", false, 300, vec![2]),
            ("node4", false, 9_000, vec![]),
            ("node4", true, 0, vec![1, 2]),
        ] {
            let mut stop = stop(WalReceivers::AllStandbys, false, StopPhase::Rest);
            stop.clients_by_pid.insert(2, user("/node3", false, true));
            stop.abandoned = AbandonedReceivers { silent: vec![silent.into()], all };
            let remaining = [(1, "walsender s"), (2, "walsender s"), (9, "archiver")]
                .map(|(pid, title)| remaining_process(pid, title, unchanged_ms));
            assert_eq!(ended(&stop, &remaining, 0), expected, "{silent} {all} {unchanged_ms}");
        }
    }
}

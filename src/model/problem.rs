//! Problems of a member that last until an operator removes their cause. The HA loop learns only their effect on the
//! fitness of the member.

use crate::advice::Command::{
    AcceptSlotLoss, FailoverToBestMember, FailoverToThisMember, Reinit, RemoveMember,
};
use crate::advice::Part::{Run, UnknownLoss};
use crate::advice::{Advice, Part};
use hathi_dcs::Unfit;
use serde::Serialize;

/// Declares the kinds of problem. A row has the variant, its name, its effect and its usual advice.
macro_rules! problem_kinds {
    ($($(#[$doc:meta])* $variant:ident = $name:literal, $effect:literal => $advice:expr,)+) => {
        /// What a problem is about. A member reports at most one problem of each kind.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
        pub enum ProblemKind { $($(#[$doc])* #[serde(rename = $name)] $variant,)+ }

        impl ProblemKind {
            const NAMES: &[&str] = &[$($name),+];

            /// Returns the name in `GET /patroni`, in the metrics and in the log.
            pub fn as_str(self) -> &'static str {
                Self::NAMES[self as usize]
            }

            /// Returns what follows from such a problem, as a clause.
            pub fn effect(self) -> &'static str {
                [$($effect),+][self as usize]
            }

            /// Returns the kind of this name; `None`: only another version knows it.
            pub fn parse(name: &str) -> Option<Self> {
                [$(Self::$variant),+].into_iter().find(|kind| kind.as_str() == name)
            }

            /// Returns what the operator should do. [`crate::advice::complete`] puts the names into the commands.
            pub fn advice(self) -> Advice {
                match self { $(Self::$variant => Advice::from($advice),)+ }
            }
        }
    };
}

fn gone_advice() -> [Part; 2] {
    ["start its agent, or if it is permanently lost, run ".into(), Run(RemoveMember)]
}

problem_kinds! {
    /// The file system of the data or of the WAL is almost full.
    DiskSpace = "disk_space", "PostgreSQL stops when it cannot write WAL" =>
        "free space or enlarge the disk",
    /// The data directory cannot be read, or a directory of the server cannot be written.
    DataDirectory = "data_directory", "PostgreSQL cannot work in that directory" =>
        "check its mount, its owner and its mode",
    /// PostgreSQL has met a page with a wrong checksum.
    DamagedPage = "damaged_page", "queries that need the page fail on this member" =>
        ["check its disk; if it leads, switch over to an intact member; then ".into(), Run(Reinit),
         " replaces its data".into()],
    /// pg_rewind or pg_basebackup would fail at a file in the data directory.
    StrayFile = "stray_file", "a rewind or a copy may fail, as after a failover" =>
        "move it out of the data directory, or give it to the server's user",
    /// PostgreSQL's configuration files cannot be written.
    Configuration = "configuration", "PostgreSQL keeps its old settings" =>
        "remove the cause; the agent tries again in each cycle",
    /// The last start of PostgreSQL failed.
    Start = "start", "this member serves no clients" =>
        "see PostgreSQL's log",
    /// PostgreSQL refuses a configured value or access rule, or did not start with it.
    Parameters = "parameters", "a configured value is not in force" =>
        "the logs of the agent and of PostgreSQL have the reason; correct the configuration, or remove the cause and \
         restart this member",
    /// PostgreSQL runs and does not answer.
    Unresponsive = "unresponsive", "clients of this member may wait" =>
        "look at its processes, its disk and its log",
    /// New sessions fail.
    Sessions = "sessions", "clients may not get in either" =>
        "remove the cause, and see in PostgreSQL's log whether clients fail too; a restart is unlikely to help",
    /// Only the connections that are reserved for superusers are left.
    Connections = "connections", "new clients are refused" =>
        "end the sessions that the application has leaked, which pg_stat_activity shows, or use a pooler, or raise \
         max_connections; a failover does not help",
    /// A command has made the sessions of the primary read-only.
    ReadOnly = "read_only", "new sessions cannot write" =>
        "reset the parameter with the same command, and reload; if this is intended, set it in \
         postgresql.parameters instead",
    /// The file system of the data or of the WAL is read-only.
    ReadOnlyDisk = "read_only_disk", "PostgreSQL stops at its next write" =>
        "if this is the primary, run `hathi ctl failover`; the kernel's log shows the error of the disk",
    /// WAL of the primary waits for the archive, or the archive has a gap.
    Archive = "archive", "a restore cannot pass the WAL that is not archived" =>
        "PostgreSQL's log shows why archive_command fails; until it works, WAL fills the disk",
    /// A script of the user does not end.
    Script = "script", "a promotion or a stop may wait for it" =>
        "end its process; postgresql.script_timeout limits pre_promote and before_stop",
    /// A callback could not be started, or has ended with an error.
    Callback = "callback", "its work may not be done" =>
        "correct the script, which prints to the agent's output, and do its work by hand; the problem ends when a \
         later callback succeeds",
    /// This member cannot be registered in Consul's catalogue.
    Registration = "registration", "clients may find no member, or one with an old role" =>
        "check the Consul agent of this machine and the rights of the token, or on Kubernetes the Role",
    /// A slot has no reader and keeps much WAL, or a standby has a failover slot that the leader lacks.
    Slot = "slot", "WAL piles up on this member" =>
        "call pg_drop_replication_slot here, unless this member shall lead again",
    /// A declared logical slot is lost, and the operator has not accepted that.
    SlotLost = "slot_lost", "the consumer would miss changes" =>
        ["stop the consumer, run ".into(), Run(AcceptSlotLoss),
         ", and give the consumer a new copy of the data; or remove the slot from the configuration".into()],
    /// A standby that may become the leader has long lacked a declared logical slot.
    SlotCopy = "slot_copy", "a failover to this member loses the slot" =>
        "the log of this agent shows why the copy fails, and a failover slot is copied only while its consumer \
         reads; give a member that shall never lead the tag nofailover",
    /// The creation of a declared logical slot has long waited for a transaction.
    SlotCreation = "slot_creation", "no consumer can use the slot yet" =>
        "let that transaction end; only its transaction manager knows whether a prepared one must be committed \
         or rolled back",
    /// Two agents have one name.
    Namesake = "namesake", "one of the two stays out of the cluster" =>
        "give one of the two another name; if the other agent is gone for good, restart the one that stays out",
    /// This member cannot use the REST API of another one that has a record.
    Unreachable = "unreachable", "a failover may not work" =>
        "correct the certificate, the login or the network before a failover needs them, and reload the agent \
         after a change of its files",
    /// A certificate expires soon, or has expired.
    Certificate = "certificate", "connections fail once it has expired" =>
        "replace it and reload the agent; `hathi renew-certificate FILE` with the file of this node does both for a \
         certificate of `hathi init`",
    /// A fault of this machine or of this agent keeps the member from leading.
    CannotLead = "cannot_lead", "no failover can go to this member" =>
        "remove the cause before a failover needs this member",
    /// This standby differs from the leader in a way that would do harm after its promotion.
    Difference = "difference", "the cluster cannot count on it as a successor" =>
        "`hathi ctl diff` shows the values; make them equal, or add the name to intended_differences",
    /// The data here lack something that a leader must have.
    Ineligible = "ineligible", "this member is not promoted unasked" =>
        ["start a member that has the missing WAL, so that it can lead; if there is none, ".into(),
         Run(FailoverToThisMember), " accepts the loss".into()],
    /// The cluster has had no leader for long.
    Election = "election", "the cluster accepts no writes" =>
        ["start the member that has the newest data; if no PostgreSQL runs as a primary, ".into(),
         Run(FailoverToBestMember), " overrules the election, and ".into(), UnknownLoss],
    /// This member has owned the leader lock for long, and accepts no writes.
    Promotion = "promotion", "the cluster accepts no writes" =>
        "remove the cause; after primary_start_timeout another member takes over, if one can",
    /// This member has not streamed for long.
    Replication = "replication", "this member falls behind" =>
        ["remove the cause, the agent tries again; ".into(), Run(Reinit),
         " replaces these data by a copy of the leader".into()],
    /// Commits do not wait for the standbys that the agent has named, or may not.
    Synchronous = "synchronous", "commits may be on no standby" =>
        "see whether a checkpoint is slow or the disk hangs, and remove a value that ALTER SYSTEM has set",
    /// A stored setting lets commits return before a standby has them.
    AsynchronousCommit = "asynchronous_commit", "a failover may lose those commits" =>
        "sessions keep the value of a role or a database until they connect again",
    /// A commit has waited long for a standby.
    CommitWait = "commit_wait", "clients that write have to wait" =>
        "start the standby, or look at its disk and its network; a commit that is cancelled is not undone",
    /// This standby should get its WAL from an archive, and gets none.
    ArchiveRecovery = "archive_recovery", "this member falls behind" =>
        "check restore_command, its access to the archive, and the archiver of the source",
    /// The primary's transaction IDs or multixact IDs are almost used up.
    Wraparound = "wraparound", "PostgreSQL refuses writes when the IDs run out" =>
        "end the transaction, or advance or drop the slot, if one is named; then run VACUUM in that database; \
         a failover does not help",
    /// The wall clock was set back, which stops PostgreSQL's timers.
    Clock = "clock", "timed checkpoints, archiving and autovacuum wait" =>
        "if the clock is wrong, correct it and run SELECT pg_reload_conf(); otherwise wait, or restart this \
         member",
    /// The agent gets too little processor time or memory.
    Starved = "starved", "its answers are late, and some of its checks wait" =>
        "lower the load of this machine, raise the agent's limit of processor time, or give its unit LimitNICE=-10",
    /// A background task of the agent has ended.
    AgentTask = "agent_task", "the agent works without that task" =>
        "restart the agent, and report this fault of hathi with the agent's log",
    /// The DCS does not answer, or refuses writes.
    Dcs = "dcs", "this member cannot be elected, and a leader may have to stop" =>
        "repair the store, and restart no agent until then: a leader that cannot get a new lease stops PostgreSQL",
    /// The files with the credentials for the DCS have changed, and cannot be used.
    DcsCredentials = "dcs_credentials", "the agent uses the old ones while they last" =>
        "correct the file, which is then used without a reload; do not restart the agent before that",
    /// The DCS is older than the members, or empty.
    DcsOutdated = "dcs_outdated", "elections may wait, and the configuration may be old" =>
        ["start all members, above all the last primary, which writes the records again; then check `hathi ctl \
          show-config`; ".into(),
         Run(FailoverToBestMember),
         " chooses a leader, and the old records cannot show whether that loses commits".into()],
    /// Neither this member nor the DCS has anything of the cluster, and no new one was asked for.
    NoData = "no_data", "this member creates no database" =>
        "mount the volume and restart the agent, or start a member that has the data",
    /// A member of the embedded store does not answer.
    DcsVoters = "dcs_voters", "the store survives fewer failures" =>
        gone_advice(),
    /// Another member has lost its record.
    MemberGone = "member_gone", "the leader keeps WAL for it, and it cannot take over" =>
        gone_advice(),
    /// The last backup has failed, or one is overdue.
    Backup = "backup", "a restore may be slow or impossible" =>
        "`hathi ctl backup --list` shows the errors; remove the cause, and run `hathi ctl backup`",
    /// Clients do not find the primary at the floating address, or would not after a failover.
    FloatingAddress = "floating_address", "clients may not find the primary" =>
        "see the log of `hathi route` on this node",
    /// Citus's table `pg_dist_node` differs from the DCS, or cannot be checked.
    CitusNodes = "citus_nodes", "distributed queries may fail" =>
        "bring up the primary of every group, open its port, and remove the cause of an error; the agent tries again",
    /// Citus has not copied its metadata to a worker.
    CitusMetadata = "citus_metadata", "changes of the schema fail" =>
        "bring up the primary of that group; PostgreSQL's log on the coordinator shows why the copy fails",
    /// A transaction in the Citus database has been prepared for long.
    CitusPrepared = "citus_prepared", "it keeps its locks, and holds VACUUM back" =>
        "bring up the primary of every group, and run SELECT recover_prepared_transactions() on each; do not \
         commit or roll back a transaction of Citus by hand",
    /// A worker has gone on with its old data after the other groups were restored.
    CitusRestore = "citus_restore", "distributed transactions may be half committed" =>
        "stop the applications, and run `hathi ctl restore --again --time TIME` with that time; it removes all later \
         commits",
    /// Citus's coordinator commits without a synchronous standby.
    CitusSynchronous = "citus_synchronous", "the groups may disagree after a failover" =>
        "start a standby in group 0, set synchronous_mode there, and leave synchronous_commit on; \
         synchronous_mode_strict makes commits wait while the standby is away",
}

impl ProblemKind {
    /// True if the problem of this name is one of the cluster, so that every member reports it.
    pub fn is_of_cluster(name: &str) -> bool {
        [Self::DcsVoters, Self::MemberGone, Self::Backup].map(Self::as_str).contains(&name)
    }

    /// True if this problem of a member explains that other one of the same member.
    pub fn explains(self, other: Self) -> bool {
        use ProblemKind::*;
        matches!(
            (self, other),
            (DataDirectory | ReadOnlyDisk | DiskSpace, Configuration)
                | (ReadOnlyDisk, DataDirectory)
                | (DataDirectory | Start | Ineligible | NoData, Replication | SlotCopy)
                | (DataDirectory | Start, Promotion)
                | (Replication, SlotCopy)
                | (Unresponsive, Sessions | Replication)
                | (Dcs, Registration | Election)
                | (Parameters, Difference)
        )
    }

    /// Returns what the operator should do about these members, which are gone.
    pub fn advice_for(self, names: &[&str]) -> Advice {
        self.advice().for_each(names, " or ")
    }
}

/// One problem, as `GET /patroni` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Problem {
    pub kind: ProblemKind,
    /// One line. Its numbers may change while the problem lasts.
    pub what: String,
    /// What the operator should do, and the page of the book that says more.
    pub advice: String,
    /// The parts of which `advice` is made.
    #[serde(skip)]
    pub advice_parts: Advice,
    /// Its effect on the fitness of the member, unless the HA loop finds that itself.
    #[serde(skip)]
    pub unfit: Option<Unfit>,
}

impl Problem {
    /// Keeps only the first line of `what`: the output of a program may follow, and belongs into the log.
    pub fn new(kind: ProblemKind, what: &str) -> Self {
        Self::with_advice(kind, what, kind.advice())
    }

    /// Makes a problem whose advice is not the usual one of its kind.
    pub fn with_advice(kind: ProblemKind, what: &str, advice: impl Into<Advice>) -> Self {
        let (what, advice_parts) =
            (what.lines().next().unwrap_or_default().to_owned(), advice.into());
        Self { kind, what, advice: with_runbook(kind, &advice_parts), advice_parts, unfit: None }
    }

    /// Puts words in the place of parts of the advice; see [`Advice::fill`].
    pub fn fill_advice(&mut self, words: impl Fn(&Part) -> Option<String>) {
        self.advice_parts = self.advice_parts.clone().fill(words);
        self.advice = with_runbook(self.kind, &self.advice_parts);
    }

    /// The problem that these members are gone.
    pub fn gone(kind: ProblemKind, what: &str, names: &[&str]) -> Self {
        Self::with_advice(kind, what, kind.advice_for(names))
    }

    /// The problem that these declared logical slots are lost.
    pub fn lost_slots(names: &[String]) -> Self {
        let what = format!(
            "the logical slots {} are lost, and their consumers cannot continue without missing changes",
            names.join(", ")
        );
        let kind = ProblemKind::SlotLost;
        Self::with_advice(kind, &what, kind.advice().for_each(names, " and "))
    }

    /// The problem of a member that the gate excludes for this reason.
    pub fn ineligible(why: &str, lacks_tablespace: bool, is_diverged: bool) -> Self {
        let advice = if lacks_tablespace {
            Advice::from([
                "mount its volume; if that is lost, ".into(),
                Run(Reinit),
                " copies the leader, and without a leader ".into(),
                Run(FailoverToThisMember),
                " goes on without the tablespace".into(),
            ])
        } else if is_diverged {
            Advice::from([
                "this may be the only copy of some commits, so save its data first; then ".into(),
                Run(Reinit),
                " discards them, or ".into(),
                Run(FailoverToThisMember),
                " discards those of the leader".into(),
            ])
        } else {
            ProblemKind::Ineligible.advice()
        };
        Self::with_advice(ProblemKind::Ineligible, why, advice)
    }
}

fn with_runbook(kind: ProblemKind, advice: &Advice) -> String {
    format!("{advice} (runbook: docs/problems.md#{})", kind.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_repeated_for_each_name() {
        let gone = Problem::gone(ProblemKind::MemberGone, "", &["a", "b"]).advice;
        assert!(
            gone.contains("run `hathi ctl dcs remove a` or `hathi ctl dcs remove b` ("),
            "{gone}"
        );
        let lost = Problem::lost_slots(&["x".into(), "y".into()]).advice;
        assert!(
            lost.contains("--slot x` and `hathi ctl accept-loss --slot y`, and give"),
            "{lost}"
        );
    }

    /// A problem names a runbook, and the book has one for each kind.
    #[test]
    fn each_problem_names_its_runbook() {
        let runbook =
            |problem: Problem| problem.advice.split_once("(runbook: ").unwrap().1.to_owned();
        assert_eq!(
            runbook(Problem::new(ProblemKind::DiskSpace, "")),
            "docs/problems.md#disk_space)"
        );
        assert_eq!(runbook(Problem::ineligible("", true, false)), "docs/problems.md#ineligible)");

        let page = include_str!("../../docs/problems.md").lines();
        let sections = page.filter_map(|line| line.strip_prefix("## `")?.strip_suffix('`'));
        assert_eq!(sections.collect::<Vec<_>>(), ProblemKind::NAMES);
    }
}

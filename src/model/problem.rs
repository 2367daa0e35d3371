//! Problems of a member that last until an operator removes their cause. The HA loop decides nothing by them. (PG-620)

use serde::Serialize;

/// What a problem is about. A member reports at most one problem of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(into = "&'static str")]
pub enum ProblemKind {
    /// The file system of the data or of the WAL is almost full.
    DiskSpace,
    /// The data directory cannot be read.
    DataDirectory,
    /// PostgreSQL's configuration files cannot be written.
    Configuration,
    /// The last start of PostgreSQL failed.
    Start,
    /// PostgreSQL did not start with the configured parameters, and runs with earlier values.
    Parameters,
    /// PostgreSQL runs and does not answer.
    Unresponsive,
    /// New sessions fail.
    Sessions,
    /// A command has made the sessions of the primary read-only.
    ReadOnly,
    /// The file system of the data or of the WAL is read-only.
    ReadOnlyDisk,
    /// WAL of the primary waits for the archive, or the archive has a gap.
    Archive,
    /// A script of the user does not end.
    Script,
    /// A callback could not be started, or has ended with an error.
    Callback,
    /// This member cannot be registered in Consul's catalogue.
    Registration,
    /// A standby has a failover slot that the leader lacks.
    Slot,
    /// A declared logical slot is lost, and the operator has not accepted that.
    SlotLost,
    /// A standby that may become the leader has long lacked a declared logical slot.
    SlotCopy,
    /// The creation of a declared logical slot has long waited for a transaction.
    SlotCreation,
    /// Two agents have one name.
    Namesake,
    /// This member cannot use the REST API of another one that has a record.
    Unreachable,
    /// A certificate expires soon, or has expired.
    Certificate,
    /// The data here lack something that a leader must have.
    Ineligible,
    /// The cluster has had no leader for long.
    Election,
    /// This member has owned the leader lock for long, and accepts no writes.
    Promotion,
    /// This member has not streamed for long.
    Replication,
    /// Commits do not wait for the standbys that the agent has named, or may not.
    Synchronous,
    /// A stored setting lets commits return before a standby has them.
    AsynchronousCommit,
    /// A commit has waited long for a standby.
    CommitWait,
    /// This standby should get its WAL from an archive, and gets none.
    ArchiveRecovery,
    /// The primary's transaction IDs or multixact IDs are almost used up.
    Wraparound,
    /// The wall clock was set back, which stops PostgreSQL's timers.
    Clock,
    /// A background task of the agent has ended.
    AgentTask,
    /// The DCS does not answer, or refuses writes.
    Dcs,
    /// The files with the credentials for the DCS have changed, and cannot be used.
    DcsCredentials,
    /// The DCS is older than the members, or empty.
    DcsOutdated,
    /// Neither this member nor the DCS has anything of the cluster, and no new one was asked for.
    NoData,
    /// A member of the embedded store does not answer.
    DcsVoters,
    /// Another member has lost its record.
    MemberGone,
    /// The last backup has failed, or one is overdue.
    Backup,
    /// Clients do not find the primary at the floating address, or would not after a failover.
    FloatingAddress,
    /// Citus's table `pg_dist_node` differs from the DCS, or cannot be checked.
    CitusNodes,
    /// Citus has not copied its metadata to a worker.
    CitusMetadata,
    /// A transaction in the Citus database has been prepared for long.
    CitusPrepared,
    /// Citus's coordinator commits without a synchronous standby.
    CitusSynchronous,
}

impl ProblemKind {
    /// Returns the name in `GET /patroni`, in the metrics and in the log.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::DiskSpace => "disk_space",
            Self::DataDirectory => "data_directory",
            Self::Configuration => "configuration",
            Self::Start => "start",
            Self::Parameters => "parameters",
            Self::Unresponsive => "unresponsive",
            Self::Sessions => "sessions",
            Self::ReadOnly => "read_only",
            Self::ReadOnlyDisk => "read_only_disk",
            Self::Archive => "archive",
            Self::Script => "script",
            Self::Callback => "callback",
            Self::Registration => "registration",
            Self::Slot => "slot",
            Self::SlotLost => "slot_lost",
            Self::SlotCopy => "slot_copy",
            Self::SlotCreation => "slot_creation",
            Self::Namesake => "namesake",
            Self::Unreachable => "unreachable",
            Self::Certificate => "certificate",
            Self::Ineligible => "ineligible",
            Self::Election => "election",
            Self::Promotion => "promotion",
            Self::Replication => "replication",
            Self::Synchronous => "synchronous",
            Self::AsynchronousCommit => "asynchronous_commit",
            Self::CommitWait => "commit_wait",
            Self::ArchiveRecovery => "archive_recovery",
            Self::Wraparound => "wraparound",
            Self::Clock => "clock",
            Self::AgentTask => "agent_task",
            Self::Dcs => "dcs",
            Self::DcsCredentials => "dcs_credentials",
            Self::DcsOutdated => "dcs_outdated",
            Self::NoData => "no_data",
            Self::DcsVoters => "dcs_voters",
            Self::MemberGone => "member_gone",
            Self::Backup => "backup",
            Self::FloatingAddress => "floating_address",
            Self::CitusNodes => "citus_nodes",
            Self::CitusMetadata => "citus_metadata",
            Self::CitusPrepared => "citus_prepared",
            Self::CitusSynchronous => "citus_synchronous",
        }
    }

    /// True if the problem of this name is one of the cluster, so that every member reports it.
    pub fn is_of_cluster(name: &str) -> bool {
        [Self::DcsVoters, Self::MemberGone, Self::Backup].map(Self::as_str).contains(&name)
    }

    /// Returns what the operator should do about these members, which are gone. (CTL-723)
    pub fn advice_for(self, names: &[&str]) -> String {
        self.advice().replace("NAME", &names.join("` or `hathi ctl dcs remove "))
    }

    /// Returns what the operator should do. [`crate::advice::complete`] puts the names into the commands.
    pub fn advice(self) -> &'static str {
        match self {
            Self::DiskSpace => {
                "free space or enlarge the disk: PostgreSQL stops when it cannot write WAL"
            }
            Self::DataDirectory => "check its mount, its owner and its mode",
            Self::Configuration => "remove the cause; the agent tries again in each cycle",
            Self::Start => "see PostgreSQL's log",
            Self::Parameters => {
                "the agent's log has the reason; correct the configuration, or remove the cause and restart this member"
            }
            Self::Slot => "call pg_drop_replication_slot here, unless this member shall lead again",
            Self::SlotLost => {
                "stop the consumer, run `hathi ctl accept-loss --slot NAME`, and give the consumer a new copy of the \
                 data; or remove the slot from the configuration"
            }
            Self::SlotCopy => {
                "the log of this agent shows why the copy fails, and a failover slot is copied only while its consumer \
                 reads; give a member that shall never lead the tag nofailover"
            }
            Self::SlotCreation => {
                "let that transaction end; only its transaction manager knows whether a prepared one must be committed \
                 or rolled back"
            }
            Self::Unresponsive => "look at its processes, its disk and its log",
            Self::Sessions => {
                "remove the cause, and see in PostgreSQL's log whether clients fail too; a restart is unlikely to help"
            }
            Self::ReadOnly => {
                "reset the parameter with the same command, and reload; if this is intended, set it in \
                 postgresql.parameters instead"
            }
            Self::ReadOnlyDisk => {
                "if this is the primary, run `hathi ctl failover`; the kernel's log shows the error of the disk"
            }
            Self::Archive => {
                "PostgreSQL's log shows why archive_command fails; until it works, WAL fills the disk"
            }
            Self::Script => {
                "end its process; postgresql.script_timeout limits pre_promote and before_stop"
            }
            Self::Callback => {
                "correct the script, which prints to the agent's output, and do its work by hand; the problem ends when a \
                 later callback succeeds"
            }
            Self::Registration => {
                "check the Consul agent of this machine and the rights of the token, or on Kubernetes the Role; until then \
                 clients may not find this member, or find a member with an old role"
            }
            Self::Namesake => {
                "give one of the two another name; if the other agent is gone for good, restart the one that stays out"
            }
            Self::Unreachable => {
                "correct the certificate, the login or the network before a failover needs them, and reload the agent \
                 after a change of its files"
            }
            Self::Certificate => {
                "replace it and reload the agent; `hathi renew-certificate` with the file of this node does both for a \
                 certificate of `hathi init`"
            }
            Self::Ineligible => {
                "start a member that has the missing WAL, so that it can lead; if there is none, `hathi ctl failover \
                 --candidate MEMBER` accepts the loss"
            }
            Self::Election => {
                "start the member that has the newest data; if no PostgreSQL runs as a primary, `hathi ctl failover \
                 --candidate NAME` overrules the election, and whether that loses commits cannot be known"
            }
            Self::Promotion => {
                "remove the cause; after primary_start_timeout another member takes over, if one can"
            }
            Self::Replication => {
                "remove the cause, the agent tries again; `hathi ctl reinit` replaces these data by a copy of the leader"
            }
            Self::Synchronous => {
                "see whether a checkpoint is slow or the disk hangs, and remove a value that ALTER SYSTEM has set"
            }
            Self::AsynchronousCommit => {
                "sessions keep the value of a role or a database until they connect again"
            }
            Self::CommitWait => {
                "start the standby, or look at its disk and its network; a commit that is cancelled is not undone"
            }
            Self::ArchiveRecovery => {
                "check restore_command, its access to the archive, and the archiver of the source"
            }
            Self::Wraparound => {
                "end the transaction, or advance or drop the slot, if one is named; then run VACUUM in that database; \
                 a failover does not help"
            }
            Self::Clock => {
                "if the clock is wrong, correct it and run SELECT pg_reload_conf(); otherwise wait, or restart this \
                 member"
            }
            Self::AgentTask => {
                "restart the agent, and report this fault of hathi with the agent's log"
            }
            Self::DcsCredentials => {
                "correct the file, which is then used without a reload; do not restart the agent before that"
            }
            Self::DcsOutdated => {
                "start all members, above all the last primary, which writes the records again; then check `hathi ctl \
                 show-config`; `hathi ctl failover --candidate NAME` chooses a leader, and the old records cannot show \
                 whether that loses commits"
            }
            Self::NoData => {
                "mount the volume and restart the agent, or start a member that has the data"
            }
            Self::DcsVoters | Self::MemberGone => {
                "start its agent, or if it is permanently lost, run `hathi ctl dcs remove NAME`"
            }
            Self::Backup => {
                "`hathi ctl backup --list` shows the errors; remove the cause, and run `hathi ctl backup`"
            }
            Self::FloatingAddress => "see the log of `hathi route` on this node",
            Self::CitusNodes => {
                "bring up the primary of every group, and remove the cause of an error; the agent tries again"
            }
            Self::CitusMetadata => {
                "bring up the primary of that group; PostgreSQL's log on the coordinator shows why the copy fails"
            }
            Self::CitusPrepared => {
                "bring up the primary of every group, and run SELECT recover_prepared_transactions() on each; do not \
                 commit or roll back a transaction of Citus by hand"
            }
            Self::CitusSynchronous => {
                "start a standby in group 0, set synchronous_mode there, and leave synchronous_commit on; \
                 synchronous_mode_strict makes commits wait while the standby is away"
            }
            Self::Dcs => {
                "repair the DCS, and restart no agent until then: a leader that cannot get a new lease stops PostgreSQL"
            }
        }
    }
}

impl From<ProblemKind> for &'static str {
    fn from(kind: ProblemKind) -> Self {
        kind.as_str()
    }
}

/// One problem, as `GET /patroni` shows it. (REST-521)
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Problem {
    pub kind: ProblemKind,
    /// One line. Its numbers may change while the problem lasts.
    pub what: String,
    /// What the operator should do, and the page of the book that says more.
    pub advice: String,
}

impl Problem {
    /// Keeps only the first line of `what`: the output of a program may follow, and belongs into the log.
    pub fn new(kind: ProblemKind, what: &str) -> Self {
        Self::with_advice(kind, what, kind.advice())
    }

    /// Makes a problem whose advice is not the usual one of its kind.
    pub fn with_advice(kind: ProblemKind, what: &str, advice: &str) -> Self {
        let what = what.lines().next().unwrap_or_default().to_owned();
        Self {
            kind,
            what,
            advice: format!("{advice} (runbook: docs/problems.md#{})", kind.as_str()),
        }
    }

    /// The problem that these members are gone. (HA-391)
    pub fn gone(kind: ProblemKind, what: &str, names: &[&str]) -> Self {
        Self::with_advice(kind, what, &kind.advice_for(names))
    }

    /// The problem that these declared logical slots are lost. (HA-731)
    pub fn lost_slots(names: &[String]) -> Self {
        let what = format!(
            "the logical slots {} are lost, and their consumers cannot continue without missing changes",
            names.join(", ")
        );
        let commands = names.join("` and `hathi ctl accept-loss --slot ");
        let advice = ProblemKind::SlotLost.advice().replace("NAME", &commands);
        Self::with_advice(ProblemKind::SlotLost, &what, &advice)
    }

    /// The problem of a member that the gate excludes for this reason. (HA-371)
    pub fn ineligible(why: &str, lacks_tablespace: bool, is_diverged: bool) -> Self {
        let advice = if lacks_tablespace {
            "mount its volume; if that is lost, `hathi ctl reinit` copies the leader, and without a leader `hathi ctl \
             failover --candidate MEMBER` goes on without the tablespace"
        } else if is_diverged {
            "this may be the only copy of some commits, so save its data first; then `hathi ctl reinit` discards them, \
             or `hathi ctl failover --candidate MEMBER` discards those of the leader"
        } else {
            ProblemKind::Ineligible.advice()
        };
        Self::with_advice(ProblemKind::Ineligible, why, advice)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves PG-620: a problem names a runbook, and the book has one for each kind.
    #[test]
    fn each_problem_names_its_runbook() {
        let runbook =
            |problem: Problem| problem.advice.split_once("(runbook: ").unwrap().1.to_owned();
        assert_eq!(
            runbook(Problem::new(ProblemKind::DiskSpace, "")),
            "docs/problems.md#disk_space)"
        );
        assert_eq!(runbook(Problem::ineligible("", true, false)), "docs/problems.md#ineligible)");

        // The arms of `as_str` are the only list of the kinds, and the compiler keeps it complete.
        let (_, arms) = include_str!("problem.rs").split_once("pub fn as_str").unwrap();
        let arms = arms.lines().skip(2).map_while(|arm| arm.split('"').nth(1));
        let page = include_str!("../../docs/problems.md").lines();
        let sections = page.filter_map(|line| line.strip_prefix("## `")?.strip_suffix('`'));
        assert_eq!(sections.collect::<Vec<_>>(), arms.collect::<Vec<_>>());
    }
}

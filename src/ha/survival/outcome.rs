//! The results, and their words for the operator.

use crate::rules::unmanaged_primary::UnmanagedPrimary;
use hathi_dcs::{MemberName, Unfit, Voters};
use std::fmt;

/// The number of names, and of reasons, that one line spells out.
const MAX_NAMES: usize = 6;
const MAX_REASONS: usize = 3;

/// What follows from a loss of machines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Forecast {
    /// The leader goes on. `commits_wait`: only after it has given up a lost synchronous standby.
    LeaderStays { leader: MemberName, commits_wait: bool },
    /// One of `candidates`, which are sorted and not empty, is elected. `at_once`: by fast failover, and otherwise
    /// after the lease.
    Failover { candidates: Vec<MemberName>, may_lose_commits: bool, at_once: bool },
    /// There are no writes without an operator, or it depends on chance whether there are any.
    Outage(Cause),
}

/// The cause of an outage. It is displayed as a clause about the present.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    /// Too few voters of the store are left. `gone`: the machines of those that do not answer even now.
    NoMajority { voters: Voters, gone: Vec<MemberName>, is_external: bool },
    /// The voters that are left do not reach each other. The first member cannot connect to the second.
    ClosedStorePort([MemberName; 2]),
    /// No member is promoted in a pause.
    Paused,
    /// The cluster is paused and has no leader, but its primary may well accept writes.
    UnmanagedPrimary(UnmanagedPrimary),
    /// `/sync` vouches for no standby.
    NoVoters,
    /// Fewer than `needed` of the `voters` of `/sync` are left. `down`: those that do not run even now.
    TooFewVotes { needed: u64, voters: Vec<MemberName>, down: Vec<MemberName> },
    /// No standby would be elected, each for its reason. Empty: no running standby is left.
    NoCandidate(Vec<(MemberName, String)>),
    /// In strict mode this leader or candidate has no standby that it can choose.
    NoSynchronousStandby(MemberName),
    /// This leader is not fit to serve.
    UnfitLeader(MemberName, Unfit),
    /// This standby could be elected, and is not fit to take over.
    UnfitCandidate(MemberName, Unfit),
    /// The search has ended before this case, so the cluster may survive more. It is the cause of no forecast.
    NotExamined,
}

/// The failures that a cluster survives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survival {
    /// The cluster goes on accepting writes, unattended, after the loss of any set of this many machines.
    pub failures: usize,
    /// A failover among those cases may lose confirmed commits.
    pub may_lose_commits: bool,
    /// An operator should act.
    pub is_at_risk: bool,
    /// Such a cluster never accepts writes, and needs only a leader.
    pub is_standby_cluster: bool,
    /// The first smallest case that is not survived.
    pub limit: Limit,
    /// The loss of each site; empty unless there are two sites or more.
    pub sites: Vec<(String, Forecast)>,
}

/// A loss that a cluster does not survive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limit {
    /// Sorted. Empty if the cluster accepts no writes even now, and no election will change that.
    pub lost: Vec<MemberName>,
    /// There is no other loss of this size.
    pub is_every_machine: bool,
    pub cause: Cause,
}

/// Returns "a, b and c", with this conjunction. The end of a long list is only counted.
pub fn enumerate(names: &[MemberName], conjunction: &str) -> String {
    let mut words: Vec<String> = names.iter().map(MemberName::to_string).collect();
    if words.len() > MAX_NAMES {
        words.truncate(MAX_NAMES - 1);
        words.push(format!("{} others", names.len() - words.len()));
    }
    let last = words.pop().unwrap_or_default();
    if words.is_empty() { last } else { format!("{} {conjunction} {last}", words.join(", ")) }
}

impl Cause {
    /// Returns what would raise the figure, as an instruction without a full stop.
    pub fn advice(&self) -> String {
        match self {
            Self::NoMajority { gone, is_external: true, .. } if !gone.is_empty() => {
                format!(
                    "repair the store on {}; see `hathi ctl dcs status`",
                    enumerate(gone, "and")
                )
            }
            Self::NoMajority { gone: absent, .. } | Self::TooFewVotes { down: absent, .. }
                if !absent.is_empty() =>
            {
                format!("repair or replace {}", enumerate(absent, "and"))
            }
            Self::NoMajority { voters, is_external, .. } => {
                let total = 2 * voters.total.saturating_sub(voters.answering) + 1;
                if *is_external {
                    format!("give the store {total} voters, each on another machine")
                } else {
                    format!("add nodes or witnesses until the store has {total} voters")
                }
            }
            Self::Paused => {
                "when no PostgreSQL runs without its agent, end the pause with `hathi ctl resume`"
                    .to_owned()
            }
            Self::ClosedStorePort([from, to]) => {
                format!("open the store's port on {to} for {from}")
            }
            Self::UnmanagedPrimary(primary) => primary.advice(),
            Self::NoVoters => {
                "let a standby catch up that may be synchronous by its tags and its site".to_owned()
            }
            Self::TooFewVotes { needed, voters, .. } => {
                // Each commit waits for all voters but `needed` - 1.
                let count = (voters.len() as u64 + 2).saturating_sub(*needed);
                format!("raise synchronous_node_count to {count}")
            }
            Self::NoCandidate(reasons) if reasons.is_empty() => {
                "add a standby, or start one that is down".to_owned()
            }
            Self::NoCandidate(reasons) => {
                let names: Vec<MemberName> = reasons.iter().map(|(name, _)| name.clone()).collect();
                format!(
                    "remove what keeps {} from leading, or add a standby",
                    enumerate(&names, "or")
                )
            }
            Self::NoSynchronousStandby(primary) => format!(
                "start a standby that is down, or add a standby that may be synchronous for {primary}; as a last \
                 resort, turn synchronous_mode_strict off"
            ),
            Self::UnfitLeader(member, _) | Self::UnfitCandidate(member, _) => {
                format!("follow the advice of the problems of {member}")
            }
            Self::NotExamined => {
                "ask for a single case with `hathi ctl explain --if-lost NAME,...`".to_owned()
            }
        }
    }

    /// Returns the cause as a clause. `is_supposed`: it would follow from a loss that has not happened.
    pub fn describe(&self, is_supposed: bool) -> String {
        let verb = |present: &'static str, supposed: &'static str| {
            if is_supposed { supposed } else { present }
        };
        match self {
            Self::NoMajority { voters: Voters { total, answering }, gone, is_external } => {
                let names = enumerate(gone, "and");
                let gone = match gone.len() {
                    0 => String::new(),
                    _ if *is_external => format!(" (it is down on {names} already)"),
                    1 => format!(" ({names} is gone already)"),
                    _ => format!(" ({names} are gone already)"),
                };
                let has = verb("has", "would have");
                format!("the store {has} no majority with {answering} of {total} voters{gone}")
            }
            Self::Paused => {
                format!("the cluster is paused, so no member {} promoted", verb("is", "would be"))
            }
            Self::UnmanagedPrimary(primary) => format!("it is paused, and {primary}"),
            Self::ClosedStorePort([from, to]) => {
                format!("the store would have no majority, because {from} cannot connect to {to}")
            }
            Self::NoVoters => "no standby is known to have every confirmed commit".to_owned(),
            Self::TooFewVotes { voters, .. } if voters.len() == 1 => {
                let voter = enumerate(voters, "and");
                format!("an election needs the only synchronous standby, {voter}")
            }
            Self::TooFewVotes { needed, voters, .. } => {
                let voters = enumerate(voters, "and");
                format!("an election needs {needed} of the synchronous standbys {voters}")
            }
            Self::NoCandidate(reasons) if reasons.is_empty() => {
                format!("no running standby {} left", verb("is", "would be"))
            }
            Self::NoCandidate(reasons) => {
                let shown = reasons.iter().take(MAX_REASONS);
                let mut shown: Vec<String> =
                    shown.map(|(name, why)| format!("{name}: {why}")).collect();
                if reasons.len() > MAX_REASONS {
                    shown.push(format!("and {} more", reasons.len() - MAX_REASONS));
                }
                format!("no standby {} be elected ({})", verb("can", "could"), shown.join("; "))
            }
            Self::NoSynchronousStandby(primary) => {
                let (wait, can) = (verb("wait", "would wait"), verb("can", "could"));
                format!(
                    "commits on {primary} {wait} in strict mode, and no standby {can} confirm them"
                )
            }
            Self::UnfitCandidate(member, why) => {
                format!("{member} {}, and could be elected", why.describe())
            }
            Self::UnfitLeader(member, why) => format!("{member} {}", why.describe()),
            Self::NotExamined => "there are too many such cases to examine them all".to_owned(),
        }
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(false))
    }
}

/// Returns the clause that announces an outage. Most differences do other harm than to stop writes.
fn describe_outage(is_standby_cluster: bool, cause: &Cause) -> String {
    let verb = if *cause == Cause::NotExamined { "might" } else { "would" };
    if matches!(cause, Cause::UnfitCandidate(_, Unfit::Difference)) {
        "the failover could do harm".to_owned()
    } else if is_standby_cluster {
        format!("the cluster {verb} have no working leader")
    } else {
        format!("writes {verb} stop")
    }
}

impl Forecast {
    /// Returns one line without a full stop. A standby cluster has neither writes nor commits of its own.
    pub fn describe(&self, is_standby_cluster: bool) -> String {
        match self {
            Self::LeaderStays { leader, commits_wait: false } => {
                format!("{leader} would remain the leader")
            }
            Self::LeaderStays { leader, commits_wait: true } => format!(
                "{leader} would remain the leader, and commits would wait until it has given up the lost standbys"
            ),
            Self::Failover { candidates, may_lose_commits, at_once } => {
                let when = if *at_once { "at once" } else { "after the lease" };
                let loss = if is_standby_cluster {
                    ""
                } else if *may_lose_commits {
                    ", and commits may be lost"
                } else {
                    ", without lost commits"
                };
                format!("{} would lead {when}{loss}", enumerate(candidates, "or"))
            }
            Self::Outage(cause) => {
                format!("{}: {}", describe_outage(is_standby_cluster, cause), cause.describe(true))
            }
        }
    }
}

impl Survival {
    /// Returns the loss that is not survived, with its cause, as a clause.
    pub fn describe_limit(&self) -> String {
        let Limit { lost, is_every_machine, cause } = &self.limit;
        if lost.is_empty() {
            return cause.to_string();
        }
        let outage = describe_outage(self.is_standby_cluster, cause);
        let example = if *is_every_machine { "" } else { ", for example," };
        format!(
            "{outage} if{example} {} were lost: {}",
            enumerate(lost, "and"),
            cause.describe(true)
        )
    }
}

impl fmt::Display for Survival {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.failures {
            0 if !self.limit.lost.is_empty() => f.write_str("survives no failure"),
            0 if matches!(self.limit.cause, Cause::UnmanagedPrimary(_)) => {
                f.write_str("has no leader")
            }
            0 if self.is_standby_cluster => f.write_str("has no working leader"),
            0 => f.write_str("accepts no writes"),
            1 => f.write_str("survives 1 failure"),
            count => write!(f, "survives {count} failures"),
        }
    }
}

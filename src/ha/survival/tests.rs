//! Tables of clusters and losses. The simulator checks that the forecasts come true (tests/simulation/forecasts.rs).

use crate::survival::{
    Cause, Forecast, can_take_over, forecast, is_store_counted, machines, state_loss, survival,
};
use hathi_dcs::{
    ClusterView, ExternalVoter, Failsafe, FastFailoverRecord, Leader, Lsn, Member, MemberData,
    MemberName, Role, State, StoreRecord, StoreServer, Stored, SyncState, SynchronousCommits,
    Timeline, Unfit, Version,
};
use hathi_model::problem::{Problem, ProblemKind};
use serde_json::{Value, json};

const MB: u64 = 1 << 20;
const OPTIME: u64 = 4096 * MB;

fn names(text: &str) -> Vec<MemberName> {
    text.split_whitespace().map(MemberName::from).collect()
}

/// Builds views in which db1 leads.
#[derive(Clone)]
struct Case(ClusterView);

impl Case {
    /// A healthy cluster of db1, db2, ... on an external store.
    fn new(size: usize, config: Value) -> Self {
        let member = |number: usize| Member {
            name: MemberName(format!("db{number}")),
            data: MemberData {
                state: Some(State::Running),
                role: Some(if number == 1 { Role::Primary } else { Role::Replica }),
                replication_state: (number > 1).then(|| "streaming".to_owned()),
                xlog_location: Some(Lsn(OPTIME)),
                timeline: Some(Timeline(1)),
                fast_failover: Some(FastFailoverRecord::default()),
                ..MemberData::default()
            },
        };
        let mut view = ClusterView {
            config: Some(Stored {
                value: config.as_object().unwrap().clone().into(),
                version: Version(1),
            }),
            leader: Some(Leader { name: "db1".into(), version: Version(1) }),
            members: (1..=size).map(member).collect(),
            ..ClusterView::default()
        };
        view.members.sort_by(|one, other| one.name.cmp(&other.name));
        view.status.optime = Lsn(OPTIME);
        Self(view)
    }

    fn asynchronous(size: usize) -> Self {
        Self::new(size, json!({}))
    }

    /// Each commit waits for `count` of all standbys.
    fn quorum(size: usize, count: usize) -> Self {
        let voters: Vec<String> = (2..=size).map(|number| format!("db{number}")).collect();
        Self::new(size, json!({"synchronous_mode": "quorum", "synchronous_node_count": count}))
            .sync(&voters.join(" "), (size - 1 - count) as u64)
    }

    fn priority(size: usize) -> Self {
        Self::new(size, json!({"synchronous_mode": true})).sync("db2", 0)
    }

    fn sync(mut self, voters: &str, quorum: u64) -> Self {
        let value = SyncState { leader: Some("db1".into()), quorum, voters: names(voters) };
        self.0.sync = Some(Stored { value, version: Version(1) });
        self.commits(Some(SynchronousCommits::All))
    }

    fn commits(mut self, published: Option<SynchronousCommits>) -> Self {
        self.0.status.synchronous_commits = published;
        self
    }

    fn set(mut self, key: &str, value: impl Into<Value>) -> Self {
        std::sync::Arc::make_mut(&mut self.0.config.as_mut().unwrap().value)
            .insert(key.to_owned(), value.into());
        self
    }

    /// Makes all members and these witnesses the voters of the embedded store.
    fn embedded(mut self, witnesses: &str) -> Self {
        let server = |name: MemberName| StoreServer {
            name: name.0,
            is_voter: true,
            ..StoreServer::default()
        };
        let servers = machines(&self.0).into_iter().chain(names(witnesses)).map(server).collect();
        self.0.store = Some(StoreRecord { servers, removed: Vec::new() });
        self
    }

    /// The store misses this machine. Its record has not expired yet.
    fn gone(mut self, name: &str) -> Self {
        let servers = &mut self.0.store.as_mut().unwrap().servers;
        servers.iter_mut().find(|server| server.name == name).unwrap().gone_since = Some(1);
        self
    }

    /// The leader reports voters of an external store on these machines. Those in `down` do not answer.
    fn external(self, machines: &str, down: &str) -> Self {
        let voter = |machine: MemberName| ExternalVoter {
            is_down: names(down).contains(&machine),
            machine,
        };
        self.edit("db1", |data| {
            data.store_voters = names(machines).into_iter().map(voter).collect()
        })
    }

    fn silent(self, members: &str) -> Self {
        self.edit("db1", |data| data.silent_members = names(members))
    }

    fn unfit(self, members: &str, reason: Unfit) -> Self {
        self.edit(members, |data| data.unfit = reason.into())
    }

    fn failsafe(mut self, members: &str) -> Self {
        let map = names(members).into_iter().map(|name| (name.0, String::new())).collect();
        self.0.failsafe = Some(Failsafe(map));
        self.set("failsafe_mode", true)
    }

    fn edit(mut self, members: &str, change: impl Fn(&mut MemberData)) -> Self {
        let members = names(members);
        for member in self.0.members.iter_mut().filter(|it| members.contains(&it.name)) {
            change(&mut member.data);
        }
        self
    }

    fn tag(self, members: &str, tag: &str) -> Self {
        self.edit(members, |data| {
            data.tags.insert(tag.to_owned(), true.into());
        })
    }

    fn behind(self, members: &str, bytes: u64) -> Self {
        self.edit(members, |data| data.xlog_location = Some(Lsn(OPTIME - bytes)))
    }

    fn slot_behind(mut self, member: &str, bytes: u64) -> Self {
        self.0.status.slots.insert(member.to_owned(), Lsn(OPTIME - bytes));
        self
    }

    fn not_streaming(self, members: &str) -> Self {
        self.edit(members, |data| data.replication_state = None)
    }

    fn cannot_reach(self, members: &str, others: &str) -> Self {
        self.edit(members, |data| data.unreachable_members = names(others))
    }

    fn site(self, members: &str, site: &str) -> Self {
        self.edit(members, |data| data.site = Some(site.to_owned()))
    }

    fn leaderless(mut self) -> Self {
        self.0.leader = None;
        self.0.members.remove(0);
        self.not_streaming("db2 db3")
    }

    /// Returns the forecast in short.
    fn without(&self, lost: &str) -> String {
        match forecast(&self.0, &names(lost)) {
            Forecast::LeaderStays { commits_wait: false, .. } => "stays".to_owned(),
            Forecast::LeaderStays { commits_wait: true, .. } => "waits".to_owned(),
            Forecast::Failover { candidates, may_lose_commits, at_once } => {
                let mut words: Vec<&str> = candidates.iter().map(MemberName::as_str).collect();
                words.extend(may_lose_commits.then_some("lossy"));
                words.extend(at_once.then_some("fast"));
                words.join(" ")
            }
            Forecast::Outage(cause) => {
                format!("{cause:?}").chars().take_while(char::is_ascii_alphabetic).collect()
            }
        }
    }
}

fn assert_forecasts(table: &[(Case, &str, &str)]) {
    for (row, (case, lost, expected)) in table.iter().enumerate() {
        assert_eq!(case.without(lost), *expected, "row {row}");
    }
}

#[test]
fn the_rules_of_the_election_say_who_would_lead() {
    let fast = || Case::quorum(3, 1).set("fast_failover", "on");
    let local = || Case::quorum(3, 1).commits(Some(SynchronousCommits::Off));
    let partial = || Case::quorum(3, 1).commits(Some(SynchronousCommits::Partial));
    let configured = json!({"parameters": {"synchronous_commit": "local"}});
    assert_forecasts(&[
        (Case::asynchronous(3), "db1", "db2 db3 lossy"),
        (Case::asynchronous(3), "db2 db3 stranger", "stays"),
        (Case::asynchronous(3).tag("db2", "nofailover"), "db1", "db3 lossy"),
        (Case::asynchronous(2).tag("db2", "nofailover"), "db1", "NoCandidate"),
        (Case::asynchronous(3).failsafe("db1 db2"), "db1", "db2 lossy"),
        (Case::asynchronous(3).set("pause", true), "db1", "Paused"),
        (Case::asynchronous(3).set("standby_cluster", json!({"host": "far"})), "db1", "db2 db3"),
        (Case::priority(3), "db1", "db2"),
        (Case::priority(3), "db2", "waits"),
        (Case::priority(3), "db3", "stays"),
        (Case::priority(3), "db1 db2", "TooFewVotes"),
        (Case::priority(3).tag("db2", "nofailover"), "db1", "db3"),
        (Case::priority(3).sync("", 0), "db1", "NoVoters"),
        (Case::quorum(3, 1), "db1", "db2 db3"),
        (Case::quorum(3, 1), "db2", "stays"),
        (Case::quorum(3, 1), "db2 db3", "waits"),
        (Case::quorum(3, 1).cannot_reach("db2 db3", "db2 db3"), "db1", "NoCandidate"),
        (Case::quorum(3, 1).leaderless().behind("db2", 1), "", "db3"),
        (fast(), "db1", "db2 db3 fast"),
        (fast().edit("db3", |data| data.fast_failover = None), "db1", "db2 db3"),
        (fast().cannot_reach("db2", "db3"), "db1", "db3"),
        (local(), "db1", "db2 db3 lossy"),
        (local(), "db2 db3", "stays"),
        (local().set("synchronous_mode_strict", true), "db2 db3", "stays"),
        (Case::priority(3).set("postgresql", configured), "db1", "db2"),
        (partial(), "db1", "db2 db3 lossy"),
        (partial(), "db2 db3", "waits"),
        (partial().set("synchronous_mode_strict", true), "db2 db3", "NoSynchronousStandby"),
        (Case::priority(3).commits(None), "db1", "db2 lossy"),
        (Case::priority(3).commits(None).behind("db2", 300 * MB), "db1", "NoCandidate"),
        // If db2 is ahead, db3 waits for it indefinitely.
        (local().cannot_reach("db2", "db3"), "db1", "NoCandidate"),
    ]);
}

#[test]
fn an_old_record_is_no_lag() {
    let two = || Case::asynchronous(2);
    assert_forecasts(&[
        (two().behind("db2", 200 * MB), "db1", "db2 lossy"),
        (two().behind("db2", 300 * MB), "db1", "NoCandidate"),
        (two().behind("db2", 2000 * MB).slot_behind("db2", 10 * MB), "db1", "db2 lossy"),
        (two().behind("db2", 20 * MB).slot_behind("db2", 20 * MB), "db1", "NoCandidate"),
        (two().behind("db2", 2 * MB).not_streaming("db2"), "db1", "NoCandidate"),
        (two().not_streaming("db2"), "db1", "db2 lossy"),
        (Case::asynchronous(3).not_streaming("db2"), "db1", "db3 lossy"),
        (Case::quorum(3, 1).behind("db2", 100 * MB), "db1", "db2 db3"),
        (Case::quorum(3, 1).behind("db2", 300 * MB), "db1", "db3"),
        (Case::priority(3).behind("db2", 300 * MB), "db1", "db2"),
    ]);
}

#[test]
fn the_majority_of_the_store_counts() {
    let three = || Case::asynchronous(3).embedded("");
    let witnessed = || Case::asynchronous(2).embedded("w1 w2");
    assert_forecasts(&[
        (three(), "db2", "stays"),
        (three(), "db2 db3", "NoMajority"),
        (three(), "db1 db2", "NoMajority"),
        (three().gone("db3"), "db2", "NoMajority"),
        (three().gone("db1"), "", "db2 db3 lossy"),
        (three().set("pause", true), "db2 db3", "stays"),
        (Case::priority(3).embedded("").set("pause", true), "db2 db3", "NoMajority"),
        (witnessed(), "w1 w2", "NoMajority"),
        (witnessed().failsafe("db1 db2"), "w1 w2", "stays"),
        (witnessed().failsafe("db1 db2"), "w1 db2", "NoMajority"),
        (witnessed().failsafe("db1 db2").cannot_reach("db1", "db2"), "w1 w2", "NoMajority"),
    ]);
}

#[test]
fn a_leader_counts_only_if_a_client_can_commit() {
    let strict = |size: usize| Case::quorum(size, 1).set("synchronous_mode_strict", true);
    let refusing = |name: &str| Case::quorum(3, 1).unfit(name, Unfit::Sessions);
    let remote = || {
        let case = strict(3).set("synchronous_cross_site", "remote_only").sync("db3", 0);
        case.site("db1 db2", "east").site("db3", "west")
    };
    assert_forecasts(&[
        (strict(2), "db1", "NoSynchronousStandby"),
        (strict(2), "db2", "NoSynchronousStandby"),
        (strict(2).commits(Some(SynchronousCommits::Off)), "db1", "NoSynchronousStandby"),
        (strict(3), "db1", "db2 db3"),
        (strict(3).edit("db3", |data| data.replay_paused = true), "db1", "NoSynchronousStandby"),
        (strict(3).edit("db3", |data| data.replay_paused = true), "db2", "stays"),
        (strict(3).edit("db3", |data| data.replay_delayed = true), "db1", "NoSynchronousStandby"),
        (strict(3).sync("db2", 0).tag("db3", "nosync"), "db2", "NoSynchronousStandby"),
        (remote(), "db2", "stays"),
        (remote(), "db3", "NoSynchronousStandby"),
        (refusing("db1"), "", "UnfitLeader"),
        (refusing("db2"), "", "stays"),
        (refusing("db2"), "db1", "UnfitCandidate"),
    ]);
}

#[test]
fn the_findings_of_the_agents_lower_the_figure() {
    let three = || Case::asynchronous(3);
    for (case, figure, lost, is_at_risk) in [
        (three().silent("db3"), "survives 1 failure", "db1 db2", false),
        (Case::quorum(3, 1).silent("db3"), "survives no failure", "db1", true),
        (three().external("db1 db2 db3", ""), "survives 1 failure", "db1 db2", false),
        (three().external("db1 db2 db3", "db3"), "survives no failure", "db1", true),
        (three().external("db2 db2 db3", ""), "survives no failure", "db2", true),
        (three().external("e1 e2 e3", ""), "survives 1 failure", "e1 e2", false),
        (three().external("e1 e2 e3", "e1"), "survives no failure", "e2", true),
        (three().external("a", ""), "survives no failure", "a", false),
        (three().external("db3", ""), "survives no failure", "db3", true),
        (three().external("db3", "").silent("db3"), "survives no failure", "db3", true),
        (
            three().external("a", "").tag("db2 db3", "nofailover"),
            "survives no failure",
            "db1",
            true,
        ),
        (Case::asynchronous(1).external("e1 e2 e3", ""), "survives no failure", "db1", false),
        (three().unfit("db1", Unfit::ReadOnlyDisk), "accepts no writes", "", true),
        (three().unfit("db1", Unfit::Wraparound), "accepts no writes", "", true),
        (three().unfit("db2", Unfit::ReadOnlyDisk), "survives no failure", "db1", true),
    ] {
        let found = survival(&case.0);
        assert_eq!(found.to_string(), figure, "{found:?}");
        assert_eq!((&found.limit.lost, found.is_at_risk), (&names(lost), is_at_risk), "{found:?}");
    }
    assert_forecasts(&[
        (three().silent("db3"), "db1", "db2 lossy"),
        (three().external("e1", "").failsafe("db1 db2 db3"), "e1", "stays"),
        (three().unfit("db1", Unfit::ReadOnlyDisk), "db1", "db2 db3 lossy"),
        (three().unfit("db1", Unfit::Wraparound), "db1", "UnfitLeader"),
    ]);
    let cases = [three(), three().embedded(""), three().external("e1", "")];
    assert_eq!(cases.map(|case| is_store_counted(&case.0)), [false, true, true]);
    let cause = survival(&three().external("db1 db2 db3", "db3").0).limit.cause;
    assert!(cause.to_string().ends_with("(it is down on db3 already)"), "{cause}");
    assert!(cause.advice().starts_with("repair the store on db3"), "{cause}");
}

#[test]
fn no_standby_is_counted_on_that_could_not_take_over() {
    for &reason in Unfit::ALL {
        let is_fit = [Unfit::Nosync, Unfit::Stopping].contains(&reason);
        let found = survival(&Case::asynchronous(3).unfit("db2 db3", reason).0);
        assert_eq!(found.failures > 0, is_fit, "{reason}");
        assert!(is_fit || found.limit.cause.to_string().contains(reason.describe()), "{found:?}");
    }
    assert_forecasts(&[
        (Case::quorum(3, 1).unfit("db2", Unfit::Watchdog), "db1", "db3"),
        (Case::quorum(3, 1).unfit("db2", Unfit::Ineligible), "db1", "NoCandidate"),
        (Case::priority(3).unfit("db3", Unfit::DiskSpace), "db1", "db2"),
        (Case::asynchronous(3).unfit("db2", Unfit::DiskSpace), "db1", "UnfitCandidate"),
        (Case::asynchronous(3).unfit("db1", Unfit::DiskSpace), "", "stays"),
    ]);
}

#[test]
fn a_refused_login_costs_fast_failover_and_failsafe_mode() {
    let refused = || Some(FastFailoverRecord { obstacle: Some("ping_refused".to_owned()) });
    let fast = || Case::quorum(3, 1).set("fast_failover", "on");
    let failsafe = || Case::asynchronous(3).external("e1", "").failsafe("db1 db2 db3");
    assert_forecasts(&[
        (fast().edit("db2", |data| data.fast_failover = refused()), "db1", "db2 db3"),
        (failsafe().cannot_reach("db1", "db2"), "e1", "NoMajority"),
    ]);
    let figures = [failsafe(), failsafe().cannot_reach("db1", "db2")];
    assert_eq!(figures.map(|case| survival(&case.0).failures), [1, 0]);
}

/// The synchronous settings have no effect there, and no text speaks of writes or commits.
#[test]
fn a_standby_cluster_needs_only_a_leader() {
    let case = Case::new(3, json!({"synchronous_mode": "quorum", "synchronous_mode_strict": true}))
        .set("standby_cluster", json!({"host": "far"}))
        .edit("db1", |data| data.role = Some(Role::StandbyLeader));
    let line = |lost: &str| forecast(&case.0, &names(lost)).describe(true);
    assert_eq!(line("db2 db3"), "db1 would remain the leader");
    assert_eq!(line("db1 db2"), "db3 would lead after the lease");
    let found = survival(&case.0);
    assert_eq!((found.failures, found.may_lose_commits), (2, false));
    assert_eq!(
        found.describe_limit(),
        "the cluster would have no working leader if db1, db2 and db3 were lost: no running standby would be left"
    );
    assert_eq!(survival(&case.clone().embedded("").0).failures, 1);
    let paused = case.set("pause", true).leaderless();
    assert_eq!(survival(&paused.0).to_string(), "has no working leader");
}

#[test]
fn the_figure_ends_at_the_first_loss_that_is_not_survived() {
    let refusing = Case::quorum(3, 1).unfit("db1", Unfit::Sessions);
    for (case, figure, lost, may_lose_commits) in [
        (Case::asynchronous(0), "accepts no writes", "", false),
        (refusing, "accepts no writes", "", false),
        (Case::asynchronous(1).embedded(""), "survives no failure", "db1", false),
        (Case::priority(2).embedded(""), "survives no failure", "db1", false),
        (Case::priority(2).embedded("w"), "survives 1 failure", "db1 db2", false),
        (Case::quorum(3, 1).embedded(""), "survives 1 failure", "db1 db2", false),
        (Case::quorum(3, 1).embedded("").gone("db3"), "survives no failure", "db1", false),
        (Case::quorum(5, 1).embedded(""), "survives 1 failure", "db1 db2", false),
        (Case::quorum(5, 2).embedded(""), "survives 2 failures", "db1 db2 db3", false),
        (Case::asynchronous(3), "survives 2 failures", "db1 db2 db3", true),
        (Case::asynchronous(3).tag("db2", "nofailover"), "survives 1 failure", "db1 db3", true),
    ] {
        let found = survival(&case.0);
        assert_eq!(found.to_string(), figure, "{found:?}");
        assert_eq!(found.limit.lost, names(lost), "{found:?}");
        assert_eq!(found.may_lose_commits, may_lose_commits, "{found:?}");
    }
}

#[test]
fn a_large_cluster_is_judged_by_few_cases() {
    assert_eq!(survival(&Case::asynchronous(50).0).failures, 49);
    assert_eq!(survival(&Case::quorum(50, 3).0).failures, 3);
    // No two of these standbys are alike. Twelve machines have 794 losses of up to four.
    let mut unlike = Case::asynchronous(12);
    for number in 2..=12 {
        let name = format!("db{number}");
        unlike = unlike.not_streaming(&name).behind(&name, number);
    }
    let found = survival(&unlike.0);
    assert_eq!((found.failures, found.limit.cause), (4, Cause::NotExamined));
}

#[test]
fn the_words_have_the_real_names() {
    let five = Case::quorum(5, 1).embedded("").site("db1 db2", "east").site("db3", "west");
    let found = survival(&five.0);
    assert_eq!(
        found.describe_limit(),
        "writes would stop if, for example, db1 and db2 were lost: an election needs 4 of the synchronous standbys db2, db3, db4 and db5"
    );
    assert_eq!(found.limit.cause.advice(), "raise synchronous_node_count to 2");
    let stays = Forecast::LeaderStays { leader: "db1".into(), commits_wait: false };
    let lost = Forecast::Outage(found.limit.cause.clone());
    assert_eq!(found.sites, [("east".to_owned(), lost), ("west".to_owned(), stays)]);

    let found = survival(&Case::quorum(3, 1).embedded("").gone("db3").0);
    assert_eq!(
        found.describe_limit(),
        "writes would stop if, for example, db1 were lost: the store would have no majority with 1 of 3 voters (db3 is gone already)"
    );
    assert_eq!(found.limit.cause.advice(), "repair or replace db3");

    let fast = Case::quorum(3, 1).set("fast_failover", "on");
    let line = forecast(&fast.0, &names("db1")).describe(false);
    assert_eq!(line, "db2 or db3 would lead at once, without lost commits");
}

#[test]
fn a_member_can_take_over_only_if_it_could_be_elected() {
    let judge = |case: Case, name: &str| can_take_over(&case.0, &name.into());
    assert_eq!(judge(Case::priority(3), "db2"), Ok(()));
    assert_eq!(judge(Case::priority(3).leaderless(), "db2"), Ok(()));
    for (case, name, words) in [
        (Case::priority(3), "db1", "it is the leader"),
        (Case::priority(3), "db3", "not among the synchronous members"),
        (Case::priority(3), "db9", "it is gone"),
        (Case::priority(2).embedded(""), "db2", "would have no majority"),
        (Case::quorum(3, 1).cannot_reach("db2", "db3"), "db2", "cannot reach db3"),
    ] {
        let why = judge(case, name).unwrap_err();
        assert!(why.contains(words), "{why}");
    }
}

#[test]
fn advice_warns_of_the_loss_that_is_known() {
    let (none, unknown) = ("and loses no confirmed commit", "cannot be known");
    let quorum = || Case::quorum(3, 1).leaderless();
    let stopped = |data: &mut MemberData| *data = MemberData::default();
    let streaming = |data: &mut MemberData| data.replication_state = Some("streaming".to_owned());
    for (case, is_outdated, expected) in [
        (quorum(), false, none),
        (quorum().behind("db2 db3", 7), false, none),
        (quorum(), true, unknown),
        (quorum().edit("db2", stopped), false, unknown),
        (quorum().edit("db2", streaming), false, unknown),
        (quorum().edit("db2", stopped).behind("db3", 7), false, "7 bytes of WAL that db3 lacks"),
        (Case::priority(3).leaderless().edit("db3", stopped), false, none),
        (Case::priority(3).leaderless().edit("db2", stopped), false, unknown),
        (Case::asynchronous(3).leaderless(), false, unknown),
        (Case::asynchronous(3).leaderless().behind("db2 db3", 7), false, "at least 7 bytes"),
    ] {
        let mut problems = vec![Problem::new(ProblemKind::Election, "")];
        problems.extend(is_outdated.then(|| Problem::new(ProblemKind::DcsOutdated, "")));
        state_loss(&mut problems, &case.0);
        assert!(problems[0].advice.contains(expected), "{expected}: {problems:?}");
    }
}

#[test]
fn no_forecast_counts_on_a_closed_port() {
    let store = |size| {
        Case::asynchronous(size).embedded("").edit("db2", |it| it.closed_ports.store = names("db3"))
    };
    let server = || Case::quorum(3, 1).edit("db2", |it| it.closed_ports.postgres = names("db3"));
    assert_forecasts(&[
        (store(3), "db1", "ClosedStorePort"),
        (store(3), "db3", "stays"),
        (store(5), "db1 db5", "db2 db3 db4 lossy"),
        (server(), "db1", "db2 db3"),
        (server().set("synchronous_mode_strict", true), "db1", "NoSynchronousStandby"),
    ]);
}

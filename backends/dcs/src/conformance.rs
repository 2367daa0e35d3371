//! The suite that every backend must pass, on its real store.
//!
//! A backend provides a [`Harness`] with a [`Store`], on which each [`Fault`] can be inflicted.
//! This module holds the list of tests and runs them. If a store cannot suffer a fault, the test
//! ends with [`Unsupported`]; that is counted and printed, never ignored.
//!
//! Never in here: code for one particular store.

pub mod faults;
pub mod groups;
pub mod lock;
pub mod outage;
pub mod records;
mod strict;
pub mod table;
pub mod watching;

use crate::{Address, CitusGroup, Dcs, DcsError, Deadline, Timing, boottime, middleware};
use async_trait::async_trait;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The reason why this store cannot run a test.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsupported(pub &'static str);

impl Unsupported {
    /// The store has a single member, so none is left when a fault hits one.
    pub const SINGLE_MEMBER: Self = Self("it has one member only");
}

/// The result of a test: it passed, or the store cannot run it. A failed test panics.
pub type Outcome = Result<(), Unsupported>;

/// The faults that a test needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requirement {
    /// No faults: tests may share the servers, as long as each has a new cluster in them.
    Health,
    /// Faults of the servers: the test gets servers of its own.
    Faults,
    /// Faults of the network: the test gets servers of its own, behind proxies that can hold and
    /// cut answers.
    LostAnswers,
    /// Rights that can be withdrawn: the test gets servers of its own.
    Rights,
}

/// The store member that a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultTarget {
    /// The leader of the store.
    Leader,
    /// A member that does not lead; if possible, the one to which the handles are connected.
    Follower,
}

/// One direction between a server and its clients; in the embedded store, between a member and the
/// others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrafficDirection {
    /// From the clients to the server.
    Requests,
    /// From the server to the clients.
    Answers,
}

/// A fault of a store, or its end. Every fault is in force when the call returns.
///
/// If the store is embedded in the process of the handle, the handles belong to members that
/// `KillOne`, `PauseOne` and `KillMajority` do not hit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Every member stops answering and keeps its connections (SIGSTOP).
    PauseAll,
    /// Ends `PauseAll`.
    ResumeAll,
    /// As `PauseAll`, for one member.
    PauseOne(FaultTarget),
    /// Kills one member with SIGKILL.
    KillOne(FaultTarget),
    /// Traffic in this direction between one member and its clients is held back.
    CutOne(FaultTarget, TrafficDirection),
    /// Everything that one member sends arrives late by this many milliseconds.
    SlowOne(FaultTarget, u32),
    /// Ends the fault of one member; returns when the store is complete again.
    RestoreOne,
    /// Kills all members but a minority, so that the store has no quorum.
    KillMajority,
    /// Kills every member with SIGKILL.
    KillAll,
    /// Starts all killed members on their old data; returns when the store answers again.
    StartAll,
    /// Destroys the lease, session or record to which this member's keys are bound, without telling
    /// the member.
    LoseLease(String),
    /// Requests still reach the store and are applied; the answers are held back.
    HoldAnswers,
    /// Ends `HoldAnswers`; the held answers may still arrive, or be lost with their connection.
    ReleaseAnswers,
    /// Answers still arrive; requests do not reach the store.
    HoldRequests,
    /// Ends `HoldRequests`; the held requests may still arrive.
    ReleaseRequests,
    /// Everything that the store sends arrives late by this many milliseconds; 0 ends the fault.
    SlowAnswers(u32),
    /// Withdraws the rights to read and to write from clients without rights of their own, as all
    /// handles are.
    Forbid,
    /// Ends `Forbid`.
    Permit,
    /// Lets this many answers pass, then cuts the connection that carries the next one, before that
    /// answer. After that there is no fault any more. An answer is whatever the store sends at
    /// once.
    CutAnswer(u32),
    /// Discards the history from which a watch could resume, and cuts all connections.
    Compact,
}

/// One kind of store with a certain number of members.
#[async_trait]
pub trait Harness: Send + Sync + 'static {
    /// The name in the printed report: `etcd 3.4, three members`.
    fn label(&self) -> String;

    /// An empty store that is ready to answer. Dropping it ends all its processes.
    async fn fresh(&self, needs: Requirement) -> Box<dyn Store>;

    /// The time by which a request between these moments, both after [`Self::fresh`], may be late because of the machine.
    fn allowance(&self, from: Instant, to: Instant) -> Duration;

    /// The shortest timing that this store accepts.
    fn quick(&self) -> Timing {
        Timing { ttl: 2, loop_wait: 1, retry_timeout: 2 }
    }

    /// The ttl in seconds of the tests in which no lease may end by accident, also on a slow machine.
    fn lasting_ttl(&self) -> u32 {
        40
    }

    /// Maximum number of tests at the same time.
    fn parallel(&self) -> usize {
        4
    }
}

/// One running store with one empty cluster in it.
#[async_trait]
pub trait Store: Send + Sync {
    /// A new handle for this member, with a lease or session of its own, as after an agent restart.
    async fn open(&self, me: &str, timing: Timing) -> Arc<dyn Dcs>;

    /// As [`Store::open`], for a member of a Citus group in the same scope.
    async fn open_in_group(
        &self,
        _group: CitusGroup,
        _me: &str,
        _timing: Timing,
    ) -> Result<Arc<dyn Dcs>, Unsupported> {
        Err(Unsupported("it has no Citus groups"))
    }

    /// The number of members of the store itself.
    fn members(&self) -> usize;

    /// Longest delay in milliseconds between the ttl and the end of a dead owner's key.
    fn slack_ms(&self) -> u64;

    /// True if writing the bytes that a key already has makes a new version. If it does not, such a
    /// write changes nothing and cannot overwrite another member's change.
    fn equal_bytes_are_a_write(&self) -> bool {
        true
    }

    /// `Ok` if the member records expire with their lease; otherwise the reason why they do not.
    fn members_expire(&self) -> Outcome {
        Ok(())
    }

    /// The stored bytes under a key of the cluster: `leader`, `members/pg1`.
    async fn raw(&self, key: &str) -> Result<Option<Vec<u8>>, Unsupported>;

    /// Writes these bytes as a program other than hathi would.
    async fn put_raw(&self, key: &str, value: &str) -> Outcome;

    /// Inflicts a fault, or ends one.
    async fn inflict(&self, fault: Fault) -> Outcome;
}

/// A test and its name.
#[derive(Clone, Copy)]
pub struct Test {
    /// The module and the function: `lock::take_leader_overrides`.
    pub name: &'static str,
    /// Runs the test on a store of this harness.
    pub run: for<'a> fn(&'a dyn Harness) -> BoxFuture<'a, Outcome>,
}

macro_rules! tests {
    ($($module:ident::$name:ident),+ $(,)?) => {
        /// Every test of the suite.
        pub const TESTS: &[Test] = &[$(Test {
            name: concat!(stringify!($module), "::", stringify!($name)),
            run: |harness| Box::pin($module::$name(harness)),
        }),+];
    };
}

tests! {
    lock::one_of_32_contenders_wins,
    lock::one_of_two_namesakes_wins,
    lock::a_renewal_keeps_the_lock_and_wakes_no_member,
    lock::only_the_owner_renews_and_releases,
    lock::an_abandoned_lock_is_free_after_ttl,
    lock::a_restarted_owner_renews_on_its_new_lease,
    lock::release_shows_the_status_before_the_delete,
    lock::a_pending_acquire_wins_after_a_release,
    lock::take_leader_overrides,
    lock::a_rewrite_defeats_a_revocation,
    lock::a_lost_lease_is_replaced_if_the_lock_is_free,
    lock::a_lost_lease_loses_the_lock_to_another_member,
    lock::a_new_ttl_keeps_the_lock,
    lock::dropped_calls_leave_a_working_handle,
    records::an_empty_store_is_the_empty_view,
    records::every_record_comes_back,
    records::the_bytes_are_patronis,
    records::compare_and_set_compares,
    records::a_former_leader_replaces_no_status,
    records::initialize_is_a_race,
    records::one_of_many_writers_wins_a_version,
    records::an_operation_has_a_version_of_its_own,
    records::garbage_does_not_prevent_a_view,
    records::a_watched_view_has_my_own_writes,
    records::a_starting_watch_hides_none_of_my_writes,
    records::a_watched_view_follows_the_others,
    records::the_reason_of_a_refusal_is_in_the_next_view,
    records::delete_cluster_leaves_nothing,
    records::a_member_record_lives_on_the_lease,
    groups::every_client_reads_every_group,
    groups::namesakes_in_two_groups_share_nothing,
    groups::a_scope_without_a_group_stays_apart,
    groups::a_deletion_removes_one_group,
    watching::every_record_wakes,
    watching::an_operation_wakes_as_the_configuration_does,
    watching::equal_values_are_not_written,
    watching::every_stream_of_a_handle_wakes,
    watching::an_expired_lock_wakes,
    watching::every_member_is_woken_whichever_leads,
    watching::a_slow_reader_is_bounded,
    watching::a_watch_survives_restarts,
    watching::a_watch_survives_compaction,
    watching::a_silent_watch_is_not_trusted,
    outage::a_paused_store_is_unreachable,
    outage::a_dead_store_is_unreachable_and_returns,
    outage::a_pause_past_the_ttl_makes_no_second_owner,
    outage::without_quorum_nothing_is_promised,
    outage::a_short_deadline_is_kept,
    faults::one_killed_follower_costs_nothing,
    faults::one_killed_leader_costs_nothing,
    faults::one_paused_follower_costs_nothing,
    faults::one_paused_leader_costs_nothing,
    faults::one_half_cut_off_costs_nothing,
    faults::a_late_acquire_is_found_by_reading_again,
    faults::a_late_compare_and_set_is_found_by_reading_again,
    faults::a_write_while_paused_is_found_by_reading_again,
    faults::requests_that_do_not_arrive_change_nothing,
    faults::slow_answers_cost_time_only,
    faults::a_renewal_at_the_end_of_a_lease_counts_in_full,
    faults::withdrawn_rights_are_no_lost_lock,
    faults::a_lost_answer_is_no_lost_lock,
    faults::a_lost_answer_is_no_second_bootstrap,
    faults::a_lost_answer_costs_no_record,
    faults::a_lost_answer_is_no_half_view,
}

/// The result of a run of the suite in which no test failed.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// The stores on which the suite ran.
    pub ran_on: Vec<String>,
    /// The names of the tests that passed.
    pub passed: Vec<&'static str>,
    /// The names of the tests that the store cannot run, and the reasons.
    pub could_not: Vec<(&'static str, Unsupported)>,
}

impl Summary {
    /// The names of the tests that the store cannot run.
    pub fn impossible(&self) -> Vec<&'static str> {
        self.could_not.iter().map(|(name, _)| *name).collect()
    }
}

/// Runs all tests, a few at a time, and prints a line for each. Panics at the end if any test
/// failed.
pub async fn run_all(harness: Arc<dyn Harness>) -> Summary {
    run_some(harness, |_| true).await
}

/// Runs the tests that need no servers of their own; otherwise as [`run_all`].
pub async fn run_without_faults(harness: Arc<dyn Harness>) -> Summary {
    const FAULTS: [&str; 4] =
        ["outage::", "faults::", "watching::a_watch_survives", "watching::a_silent"];
    run_some(harness, |name| !FAULTS.iter().any(|start| name.starts_with(start))).await
}

/// Runs the tests whose name fulfils `wanted`; otherwise as [`run_all`].
pub async fn run_some(harness: Arc<dyn Harness>, wanted: fn(&str) -> bool) -> Summary {
    let label = harness.label();
    let places = Arc::new(tokio::sync::Semaphore::new(harness.parallel().max(1)));
    let running: Vec<_> = TESTS
        .iter()
        .filter(|test| wanted(test.name))
        .map(|test| {
            let (harness, places) = (harness.clone(), places.clone());
            let run = tokio::spawn(async move {
                let _place = places.acquire_owned().await;
                let began = boottime();
                ((test.run)(&*harness).await, boottime().since(began))
            });
            (test.name, run)
        })
        .collect();
    let mut summary = Summary { ran_on: vec![label.clone()], ..Summary::default() };
    let mut failed = Vec::new();
    for (name, run) in running {
        match run.await {
            Ok((Ok(()), ms)) => {
                println!("{label}: {name} passed in {ms} ms");
                summary.passed.push(name);
            }
            Ok((Err(cannot), _)) => {
                println!("{label}: {name} NOT POSSIBLE on this store: {}", cannot.0);
                summary.could_not.push((name, cannot));
            }
            Err(_) => {
                println!("{label}: {name} FAILED");
                failed.push(name);
            }
        }
    }
    println!(
        "{label}: {} passed, {} not possible, {} failed",
        summary.passed.len(),
        summary.could_not.len(),
        failed.len()
    );
    assert!(failed.is_empty(), "{label}: failed: {failed:?}");
    summary
}

/// One store and the handles that a test opens on it. Every call of a handle is checked to end by
/// its deadline.
pub struct TestStore {
    /// The store under test.
    pub store: Box<dyn Store>,
    /// The timing of the handles, unless a test asks for another one.
    pub timing: Timing,
}

impl TestStore {
    /// A healthy store with a lease so long that none ends by accident.
    pub async fn healthy(harness: &dyn Harness) -> Self {
        let timing = Timing { ttl: harness.lasting_ttl(), ..harness.quick() };
        Self { store: harness.fresh(Requirement::Health).await, timing }
    }

    /// A healthy store with the shortest timing that it accepts.
    pub async fn quick(harness: &dyn Harness) -> Self {
        Self { store: harness.fresh(Requirement::Health).await, timing: harness.quick() }
    }

    /// A store for this test alone, for faults, with a lease that outlives them.
    async fn lasting(harness: &dyn Harness, needs: Requirement) -> Self {
        let timing = Timing { ttl: harness.lasting_ttl(), loop_wait: 1, retry_timeout: 3 };
        Self { store: harness.fresh(needs).await, timing }
    }

    /// A store for this test alone, for faults of its servers.
    pub async fn faulty(harness: &dyn Harness) -> Self {
        Self::lasting(harness, Requirement::Faults).await
    }

    /// A store for this test alone, for faults of the network.
    pub async fn lossy(harness: &dyn Harness) -> Self {
        Self::lasting(harness, Requirement::LostAnswers).await
    }

    /// A store for this test alone, for withdrawn rights.
    pub async fn with_rights(harness: &dyn Harness) -> Self {
        Self::lasting(harness, Requirement::Rights).await
    }

    /// A new handle for this member, with the timing of this store.
    pub async fn member(&self, me: &str) -> Arc<dyn Dcs> {
        self.member_with(me, self.timing).await
    }

    /// Handles for the members `a` and `b`, which most tests use.
    pub async fn pair(&self) -> (Arc<dyn Dcs>, Arc<dyn Dcs>) {
        (self.member("a").await, self.member("b").await)
    }

    /// A new handle for this member, with another timing.
    pub async fn member_with(&self, me: &str, timing: Timing) -> Arc<dyn Dcs> {
        middleware::with(strict::Strict, self.store.open(me, timing).await)
    }

    /// A new handle for this member of a Citus group.
    pub async fn group_member(&self, group: u32, me: &str) -> Result<Arc<dyn Dcs>, Unsupported> {
        let handle = self.store.open_in_group(CitusGroup(group), me, self.timing).await?;
        Ok(middleware::with(strict::Strict, handle))
    }

    /// The longest time that a leader lock may exist after its last renewal, in milliseconds.
    pub fn gone_ms(&self) -> u64 {
        self.timing.ttl_ms() + self.store.slack_ms()
    }
}

/// Returns the addresses of servers that are given as `host:port`, or as URLs without a path.
pub fn addresses(servers: impl IntoIterator<Item = impl AsRef<str>>) -> Vec<Address> {
    let parse = |text: &str| Address::parse(text.rsplit('/').next()?, None);
    servers.into_iter().map(|server| parse(server.as_ref()).expect("host:port")).collect()
}

/// A deadline so generous that a healthy store on a busy machine never misses it.
pub fn soon() -> Deadline {
    Deadline::in_ms(20_000)
}

/// The time limit of a wait for a fact, in milliseconds. The fact ends the wait, so this costs time only
/// where a test fails.
pub const WAIT_TIMEOUT_MS: u64 = 120_000;

/// Repeats `check` until it returns a value, for at most [`WAIT_TIMEOUT_MS`]; then
/// panics with `what`. A test that requires a fact by some moment has to compare moments itself.
pub async fn until<T, F>(what: &str, mut check: impl FnMut() -> F) -> T
where
    F: Future<Output = Option<T>>,
{
    let end = Deadline::in_ms(WAIT_TIMEOUT_MS);
    loop {
        if let Some(found) = check().await {
            return found;
        }
        assert!(!end.left().is_zero(), "{what}: not within {WAIT_TIMEOUT_MS} ms");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Panics unless the answer is `Unreachable`, the only right one while the store cannot be asked.
pub fn assert_unreachable<T: std::fmt::Debug>(what: &str, answer: Result<T, DcsError>) {
    assert!(
        matches!(answer, Err(DcsError::Unreachable { .. })),
        "{what}: {answer:?} where the store could not be asked"
    );
}

/// Panics unless the answer is `Conflict`.
pub fn assert_conflict<T: std::fmt::Debug>(what: &str, answer: Result<T, DcsError>) {
    assert!(matches!(answer, Err(DcsError::Conflict { .. })), "{what}: {answer:?}, not a conflict");
}

/// Panics unless the answer is `NotOwner`.
pub fn assert_not_owner<T: std::fmt::Debug>(what: &str, answer: Result<T, DcsError>) {
    assert!(matches!(answer, Err(DcsError::NotOwner { .. })), "{what}: {answer:?}, not NotOwner");
}

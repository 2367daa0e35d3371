//! Reaches the other members now and then as an election would, so that a fault shows before a failover needs them.
//!
//! The published round trips give all members the same length of a round. A wrong measurement can delay a fast
//! failover, but cannot start one before the timeout.

use super::{Check, Outcome, Parts};
use crate::ports::peers::{CheckFailure, FailureKind, HttpPeers};
use futures::stream::StreamExt;
use hathi_api::Snapshot;
use hathi_dcs::{ClusterView, Deadline, Member, MemberName, Millis, Timing, boottime};
use hathi_ha::PROBE_LIMIT_MS;
use hathi_model::fast_failover::is_distant;
use hathi_model::ha_settings::HaSettings;
use hathi_model::peers::PeerFindings;
use hathi_model::ports::Peers;
use hathi_model::problem::{Problem, ProblemKind};
use hathi_model::settings::FastFailoverMode;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Number of `loop_wait`s for which an idle agent makes one check, however many members there are. A TLS handshake
/// costs about as much as a cycle.
const CYCLES_PER_CHECK: u64 = 30;
/// The same number for round trips. The pings make such an agent several times as busy anyway.
const CYCLES_PER_MEASUREMENT: u64 = 6;
/// Number of failures in a row below which nothing is reported.
const MIN_FAILURES: u64 = 3;
/// Time in milliseconds for which a refusal is tolerated, as while a password changes on one node after the other.
const REFUSAL_GRACE_PERIOD_MS: u64 = 10_000;
/// The shortest time in milliseconds for which any other failure is tolerated.
const MIN_GRACE_PERIOD_MS: u64 = 30_000;
/// Number of samples of which the shortest is the round trip, and the pause before each. A busy machine delays only
/// some of them.
const SAMPLES: usize = 5;
const SAMPLE_PAUSE: Duration = Duration::from_millis(100);
/// Number of long round trips in a row after which a member is not asked in each cycle.
const DISTANT_AFTER: u64 = 6;

#[derive(Default)]
pub(super) struct PeerReachability {
    links: Links,
    /// Each reload makes new settings, and may have brought other certificates or another login.
    settings: Option<Arc<HaSettings>>,
}

impl Check for PeerReachability {
    const NAME: &'static str = "rest_apis";
    const IS_POSTPONABLE: bool = true;

    async fn run(&mut self, parts: &Parts, snapshot: &Snapshot) -> Outcome {
        let (links, settings) = (&mut self.links, &snapshot.settings);
        if self.settings.replace(settings.clone()).is_some_and(|it| !Arc::ptr_eq(&it, settings)) {
            links.recheck();
        }
        // Without the DCS it is unknown which members should answer.
        let Some(view) = snapshot.valid_view(boottime()) else { return Some(Vec::new()) };
        // The others may admit only the addresses of members that have a record.
        view.member(&settings.me)?;
        links.follow(view, settings);
        let (others, now) = (links.0.len() as u64, boottime());
        let mut checks = Vec::new();
        for (name, link) in &mut links.0 {
            if link.is_due(others, settings.timing, now) {
                checks.push(check_link(&parts.peers, settings, name, link));
            }
        }
        hathi_tasks::join_all(checks).await;
        let findings = links.findings(view.leader_name() == Some(&settings.me));
        snapshot.check_results.change(&parts.events, |health| health.peers = findings);
        Some(Vec::from_iter(links.problem()))
    }

    async fn wait_for_event(&mut self, parts: &Parts) {
        parts.peers.wait_for_recheck().await;
        self.links.recheck();
    }
}

/// Asks one member, and measures the round trip if that took long.
async fn check_link(peers: &HttpPeers, settings: &HaSettings, name: &MemberName, link: &mut Link) {
    let began = boottime();
    let by = Deadline(began.plus(PROBE_LIMIT_MS));
    let outcome = peers.check(&settings.me, name, &link.api_url, by).await;
    let took_ms = boottime().since(began);
    if let Some(timeout_ms) = link.timeout_ms.filter(|_| outcome.is_ok()) {
        let member = (name.clone(), link.api_url.clone());
        if let Some(round_trip_ms) = measure(peers, member, took_ms, timeout_ms).await {
            link.record_round_trip(round_trip_ms, timeout_ms);
        }
    }
    link.record(outcome, settings.timing, boottime());
}

/// Returns the shortest of several requests over a kept connection, in milliseconds. It asks only while the member
/// seems distant, beginning with the time of the check. `None`: a request had no answer.
async fn measure(
    peers: &HttpPeers,
    member: (MemberName, String),
    mut shortest_ms: u64,
    timeout_ms: u64,
) -> Option<u64> {
    for _ in 0..SAMPLES {
        if !is_distant(timeout_ms, shortest_ms) {
            break;
        }
        tokio::time::sleep(SAMPLE_PAUSE).await;
        let began = boottime();
        let by = Deadline(began.plus(PROBE_LIMIT_MS));
        let mut answers = peers.heartbeats(vec![member.clone()], None, by);
        let (_, answer) = answers.next().await?;
        shortest_ms = answer.map(|_| shortest_ms.min(boottime().since(began)))?;
    }
    Some(shortest_ms)
}

/// What this member knows of its way to another one.
#[derive(Debug, Default)]
struct Link {
    api_url: String,
    /// `fast_failover_timeout` in milliseconds; `None`: one of the two members takes no part in fast failover.
    timeout_ms: Option<u64>,
    /// Both members are standbys, so no ping shows a change of the round trip.
    joins_standbys: bool,
    checked_at: Option<Millis>,
    /// Something has happened that may have changed the result.
    needs_recheck: bool,
    /// The hash of its profile, which a new agent publishes anew.
    profile: Option<u32>,
    /// The member has just written its record, as at its start, and has not answered since. So it is not simply dead.
    is_new: bool,
    /// Number of failures in a row, and the time in milliseconds over which they were seen.
    failures: u64,
    failing_ms: u64,
    /// The last reason, from the moment at which the failures have lasted too long.
    reported: Option<CheckFailure>,
    /// The round trip in milliseconds, if the member is distant.
    round_trip_ms: Option<u64>,
    /// Number of checks in a row that have found the member distant; `None`: the round trip is not measured yet.
    distant_checks: Option<u64>,
}

impl Link {
    /// `others`: the number of members that this one checks.
    fn is_due(&self, others: u64, timing: Timing, now: Millis) -> bool {
        let Some(checked_at) = self.checked_at.filter(|_| !self.needs_recheck) else { return true };
        let rare_ms = timing.loop_wait_ms() * CYCLES_PER_CHECK * others;
        let interval_ms = match (self.failures, self.timeout_ms, self.distant_checks) {
            (0, None, _) => rare_ms,
            (0, Some(_), Some(0)) if !self.joins_standbys => rare_ms,
            (0, Some(_), Some(0 | DISTANT_AFTER..)) => {
                timing.loop_wait_ms() * CYCLES_PER_MEASUREMENT * others
            }
            // The check is due with the next cycle.
            _ => timing.loop_wait_ms() / 2,
        };
        now.since(checked_at) >= interval_ms
    }

    /// Takes over the outcome of a check.
    fn record(&mut self, outcome: Result<(), CheckFailure>, timing: Timing, now: Millis) {
        match outcome {
            Ok(()) => {
                (self.failures, self.failing_ms, self.reported, self.is_new) = (0, 0, None, false);
            }
            Err(failure) => self.record_failure(failure, timing, now),
        }
        (self.checked_at, self.needs_recheck) = (Some(now), false);
    }

    /// Takes over a measurement. A small rise or fall is ignored, because each change wakes all members.
    fn record_round_trip(&mut self, measured_ms: u64, timeout_ms: u64) {
        if is_distant(timeout_ms, measured_ms) {
            let known_ms = self.round_trip_ms.filter(|ms| ms.abs_diff(measured_ms) <= *ms / 8);
            self.round_trip_ms = known_ms.or(Some(measured_ms));
            self.distant_checks = Some(self.distant_checks.unwrap_or(0) + 1);
        } else {
            (self.round_trip_ms, self.distant_checks) = (None, Some(0));
        }
    }

    fn record_failure(&mut self, failure: CheckFailure, timing: Timing, now: Millis) {
        if let Some(checked_at) = self.checked_at.filter(|_| self.failures > 0) {
            // A time without checks does not count: the DCS was away, and may have extended its leases.
            self.failing_ms += now.since(checked_at).min(2 * timing.loop_wait_ms());
        }
        self.failures += 1;
        // A member that is gone has another problem, and its record can outlive it by more than one ttl.
        let grace_period_ms = match failure.kind {
            FailureKind::NoAnswer if !self.is_new => MIN_GRACE_PERIOD_MS.max(2 * timing.ttl_ms()),
            FailureKind::NoAnswer | FailureKind::Tls | FailureKind::Access => {
                REFUSAL_GRACE_PERIOD_MS
            }
        };
        if self.reported.is_some()
            || (self.failures >= MIN_FAILURES && self.failing_ms >= grace_period_ms)
        {
            self.reported = Some(failure);
        }
    }
}

/// The links to all other members that should answer.
#[derive(Debug, Default)]
struct Links(BTreeMap<MemberName, Link>);

impl Links {
    /// Makes all checks due.
    fn recheck(&mut self) {
        self.0.values_mut().for_each(|link| link.needs_recheck = true);
    }

    /// Takes over the members of a view. One that has left, or has another address, is forgotten.
    fn follow(&mut self, view: &ClusterView, settings: &HaSettings) {
        let gone = view.store.as_ref().map(|store| store.gone_names()).unwrap_or_default();
        let is_standby = |name: &MemberName| view.leader_name().is_some_and(|it| it != name);
        let watches = settings.fast_failover != FastFailoverMode::Off;
        let mut before = std::mem::take(&mut self.0);
        for Member { name, data, .. } in &view.members {
            let is_expected = *name != settings.me && !gone.contains(&name.as_str());
            let Some(api_url) = data.api_url.as_ref().filter(|_| is_expected) else { continue };
            let known = before.remove(name).filter(|link| link.api_url == *api_url);
            let is_new = known.as_ref().is_none_or(|link| link.profile != data.profile);
            let mut link =
                known.unwrap_or_else(|| Link { api_url: api_url.clone(), ..Link::default() });
            if is_new {
                (link.profile, link.is_new, link.needs_recheck) = (data.profile, true, true);
            }
            link.timeout_ms = (watches && data.fast_failover.is_some())
                .then_some(settings.fast_failover_timeout_ms);
            link.joins_standbys = is_standby(&settings.me) && is_standby(name);
            self.0.insert(name.clone(), link);
        }
    }

    fn names(&self, is_selected: impl Fn(&Link) -> bool) -> Vec<MemberName> {
        let selected = self.0.iter().filter(|(_, link)| is_selected(link));
        selected.map(|(name, _)| name.clone()).collect()
    }

    /// An election needs no login. Only a leader does, for the requests of failsafe mode.
    fn findings(&self, is_leader: bool) -> PeerFindings {
        let counts = |failure: &CheckFailure| is_leader || failure.kind != FailureKind::Access;
        let round_trips = self.0.iter().filter_map(|(name, link)| {
            Some((name.clone(), link.timeout_ms.and(link.round_trip_ms)?))
        });
        PeerFindings {
            unreachable: self.names(|link| link.reported.as_ref().is_some_and(counts)),
            round_trips: round_trips.collect(),
        }
    }

    fn problem(&self) -> Option<Problem> {
        let clauses = self.0.iter().filter_map(|(name, link)| {
            Some(format!(
                "{name} ({:.400})",
                link.reported.as_ref()?.why.replace(char::is_control, " ")
            ))
        });
        let clauses: Vec<String> = clauses.collect();
        (!clauses.is_empty()).then(|| {
            let what = format!("this member cannot use the REST API of {}", clauses.join(" and "));
            Problem::new(ProblemKind::Unreachable, &what)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Version, ViewBuilder};

    const TIMING: Timing = Timing { ttl: 30, loop_wait: 10, retry_timeout: 10 };

    fn failure(is_refusal: bool) -> Result<(), CheckFailure> {
        let kind = if is_refusal { FailureKind::Access } else { FailureKind::NoAnswer };
        Err(CheckFailure { why: "the reason".to_owned(), kind })
    }

    /// Shows the member b a cluster with these members, which a leads.
    fn show(links: &mut Links, members: &[&str]) {
        let mut view = ViewBuilder::default();
        view.put("leader", "a", Version(1));
        for name in members {
            let record = r#"{"api_url":"http://h/patroni","fast_failover":{}}"#;
            view.put(&format!("members/{name}"), record, Version(1));
        }
        let mut settings = HaSettings::new("b".into(), "s".to_owned());
        settings.cluster.fast_failover = FastFailoverMode::On;
        links.follow(&view.build(), &settings);
    }

    #[test]
    fn a_check_is_rare_unless_a_recheck_is_requested() {
        let mut link = Link::default();
        let is_due = |link: &Link, seconds: u64| link.is_due(2, TIMING, Millis(seconds * 1000));
        assert!(is_due(&link, 0));
        link.record(Ok(()), TIMING, Millis(0));
        assert!(!is_due(&link, 599) && is_due(&link, 600));
        link.needs_recheck = true;
        assert!(is_due(&link, 0));
        link.record(failure(false), TIMING, Millis(0));
        assert!(!is_due(&link, 1) && is_due(&link, 10));
    }

    #[test]
    fn only_failures_that_last_are_reported() {
        for (what, is_refusal, seconds, is_reported) in [
            ("refused", true, vec![0, 10, 20], true),
            ("refused twice", true, vec![0, 20], false),
            ("refused for a moment", true, vec![0, 2, 4, 6], false),
            ("silent while its record may expire", false, vec![0, 10, 20, 30, 40, 50], false),
            ("silent for two ttls", false, vec![0, 10, 20, 30, 40, 50, 60], true),
            ("silent around an outage of the store", false, vec![0, 600, 610, 620], false),
        ] {
            let mut link = Link::default();
            for second in seconds {
                link.record(failure(is_refusal), TIMING, Millis(second * 1000));
            }
            assert_eq!(link.reported.is_some(), is_reported, "{what}");
        }
    }

    #[test]
    fn a_member_that_has_just_started_must_answer_within_half_a_minute() {
        let mut links = Links::default();
        show(&mut links, &["a", "b"]);
        for (answers_first, is_reported) in [(false, true), (true, false)] {
            for link in links.0.values_mut() {
                if answers_first {
                    link.record(Ok(()), TIMING, Millis(0));
                }
                for second in [0, 10, 20] {
                    link.record(failure(false), TIMING, Millis(second * 1000));
                }
            }
            assert_eq!(links.problem().is_some(), is_reported);
        }
    }

    #[test]
    fn an_answer_or_the_end_of_the_record_ends_the_problem() {
        let mut links = Links::default();
        show(&mut links, &["a", "b", "c"]);
        for link in links.0.values_mut() {
            for second in [0, 10, 20] {
                link.record(failure(true), TIMING, Millis(second * 1000));
            }
        }
        assert_eq!(
            links.problem().unwrap().what,
            "this member cannot use the REST API of a (the reason) and c (the reason)"
        );
        show(&mut links, &["b", "c"]);
        assert_eq!(links.findings(true).unreachable, [MemberName::from("c")]);
        assert_eq!(links.findings(false), PeerFindings::default(), "an election needs no login");
        links.0.get_mut(&MemberName::from("c")).unwrap().record(Ok(()), TIMING, Millis(30_000));
        assert_eq!((links.problem(), links.findings(true)), (None, PeerFindings::default()));
    }

    #[test]
    fn only_a_long_round_trip_is_published() {
        let (mut links, other) = (Links::default(), MemberName::from("c"));
        show(&mut links, &["a", "b", "c"]);
        for (measured_ms, published_ms, due_after_s) in [
            (80, None, 120),
            (150, Some(150), 5),
            (160, Some(150), 5),
            (300, Some(300), 5),
            (270, Some(300), 5),
            (150, Some(150), 5),
            (150, Some(150), 120),
            (5, None, 120),
        ] {
            let link = links.0.get_mut(&other).unwrap();
            link.record_round_trip(measured_ms, 1_000);
            link.record(Ok(()), TIMING, Millis(0));
            let is_due = |seconds: u64| link.is_due(2, TIMING, Millis(seconds * 1000));
            assert!(is_due(due_after_s) && !is_due(due_after_s - 1), "{measured_ms}");
            assert_eq!(links.findings(false).round_trips.get(&other).copied(), published_ms);
        }
        let primary = links.0.get_mut(&MemberName::from("a")).unwrap();
        primary.record_round_trip(5, 1_000);
        primary.record(Ok(()), TIMING, Millis(0));
        assert!(!primary.is_due(2, TIMING, Millis(599_000)), "the pings watch this link");
    }
}

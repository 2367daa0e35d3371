//! Reaches the other members now and then as an election would, so that a fault shows before a failover needs them.
//! (HA-780, HA-781, HA-783)
//!
//! The task wakes with the snapshots that the cycles publish, and needs no timer in an idle agent.

use crate::peers::{CheckFailure, FailureKind, HttpPeers};
use crate::publisher::Publisher;
use hathi_api::Snapshot;
use hathi_dcs::{ClusterView, Deadline, Member, MemberName, Millis, Timing, boottime};
use hathi_ha::{Events, PROBE_LIMIT_MS};
use hathi_model::fast_failover::{FastFailoverMode, ROUNDS};
use hathi_model::peers::PeerFindings;
use hathi_model::problem::{Problem, ProblemKind};
use hathi_model::settings::HaSettings;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Number of `loop_wait`s for which an idle agent makes one check, however many members there are. A TLS handshake
/// costs about as much as a cycle.
const CYCLES_PER_CHECK: u64 = 30;
/// The same number for round trips. The pings make such an agent several times as busy anyway.
const CYCLES_PER_MEASUREMENT: u64 = 6;
/// Number of failures in a row below which nothing is reported.
const MIN_FAILURES: u64 = 3;
/// Time in milliseconds for which a refusal is tolerated, as while a password changes on one node after the other.
const REFUSAL_PATIENCE_MS: u64 = 10_000;
/// The shortest time in milliseconds for which any other failure is tolerated.
const MIN_PATIENCE_MS: u64 = 30_000;
/// Number of samples that must all be slow, and the pause between them. A busy machine delays only some of them.
const SAMPLES: usize = 5;
const SAMPLE_PAUSE: Duration = Duration::from_millis(200);
/// Number of slow results in a row after which a member is taken to be distant, and is not asked in each cycle.
const DISTANT_AFTER: u64 = 6;

/// Runs until the agent ends.
pub async fn run(
    peers: Arc<HttpPeers>,
    publisher: Arc<Publisher>,
    events: Events,
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
) {
    let mut links = Links::default();
    let mut last_settings = snapshots.borrow().settings.clone();
    loop {
        tokio::select! {
            changed = snapshots.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            () = peers.round_trips_changed() => links.doubt(),
        }
        let snapshot = snapshots.borrow_and_update().clone();
        let settings = &snapshot.settings;
        // Each reload makes new settings, and may have brought other certificates or another login.
        if !Arc::ptr_eq(settings, &last_settings) {
            last_settings = settings.clone();
            links.doubt();
        }
        // Without the DCS it is unknown which members should answer.
        let Some(view) = snapshot.valid_view(boottime()) else { continue };
        // The others may admit only the addresses of members that have a record.
        if view.member(&settings.me).is_none() {
            continue;
        }
        links.follow(view, settings);
        let (others, now) = (links.0.len() as u64, boottime());
        let mut checks = Vec::new();
        for (name, link) in &mut links.0 {
            if link.is_due(others, settings.timing, now) {
                checks.push(check_link(&peers, settings, name, link));
            }
        }
        futures::future::join_all(checks).await;
        let is_leader = view.leader_name() == Some(&settings.me);
        snapshot.heartbeats.set_peer_findings(&links.findings(is_leader), &events);
        let problem = links.problem();
        if problem != snapshot.unreachable_problem {
            publisher.change(|snapshot| snapshot.unreachable_problem = problem);
        }
    }
}

/// Asks one member, and again while only its round trip is too long.
async fn check_link(peers: &HttpPeers, settings: &HaSettings, name: &MemberName, link: &mut Link) {
    loop {
        let began = boottime();
        let by = Deadline(began.plus(PROBE_LIMIT_MS));
        let outcome = peers.check(&settings.me, name, &link.api_url, by).await;
        let now = boottime();
        if link.record(outcome.map(|()| now.since(began)), settings.timing, now) {
            return;
        }
        tokio::time::sleep(SAMPLE_PAUSE).await;
    }
}

/// What this member knows of its way to another one.
#[derive(Debug, Default)]
struct Link {
    api_url: String,
    /// The time in milliseconds that a fast failover gives a request to this member; `None`: it sends none.
    limit_ms: Option<u64>,
    checked_at: Option<Millis>,
    /// Something has happened that may have changed the result.
    is_doubted: bool,
    /// Number of failures in a row, and the time in milliseconds over which they were seen.
    failures: u64,
    failing_ms: u64,
    /// The last reason, from the moment at which the failures have lasted too long.
    reported: Option<CheckFailure>,
    /// Number of slow samples of the check that is under way.
    slow_samples: usize,
    /// Number of checks in a row without a sample within the limit; `None`: the round trip is not measured yet.
    slow_checks: Option<u64>,
}

impl Link {
    fn is_slow(&self) -> bool {
        self.limit_ms.is_some() && self.slow_checks.is_some_and(|count| count > 0)
    }

    /// `others`: the number of members that this one checks.
    fn is_due(&self, others: u64, timing: Timing, now: Millis) -> bool {
        let Some(checked_at) = self.checked_at.filter(|_| !self.is_doubted) else { return true };
        let is_settled = self.slow_checks.is_some_and(|count| count == 0 || count >= DISTANT_AFTER);
        let interval_ms = match self.limit_ms {
            None if self.failures == 0 => timing.loop_wait_ms() * CYCLES_PER_CHECK * others,
            Some(_) if self.failures == 0 && is_settled => {
                timing.loop_wait_ms() * CYCLES_PER_MEASUREMENT * others
            }
            // With the next cycle.
            None | Some(_) => timing.loop_wait_ms() / 2,
        };
        now.since(checked_at) >= interval_ms
    }

    /// Takes over one sample: its duration in milliseconds, or its failure. False: the check needs another one.
    fn record(&mut self, sample: Result<u64, CheckFailure>, timing: Timing, now: Millis) -> bool {
        match sample {
            Ok(took_ms) => {
                (self.failures, self.failing_ms, self.reported) = (0, 0, None);
                let is_late = self.limit_ms.is_some_and(|limit_ms| took_ms >= limit_ms);
                if is_late && !self.is_slow() && self.slow_samples + 1 < SAMPLES {
                    self.slow_samples += 1;
                    return false;
                }
                let slow_checks = if is_late { self.slow_checks.unwrap_or(0) + 1 } else { 0 };
                self.slow_checks = self.limit_ms.map(|_| slow_checks);
            }
            Err(failure) => self.record_failure(failure, timing, now),
        }
        (self.checked_at, self.is_doubted, self.slow_samples) = (Some(now), false, 0);
        true
    }

    fn record_failure(&mut self, failure: CheckFailure, timing: Timing, now: Millis) {
        if let Some(checked_at) = self.checked_at.filter(|_| self.failures > 0) {
            // A time without checks does not count: the DCS was away, and may have extended its leases.
            self.failing_ms += now.since(checked_at).min(2 * timing.loop_wait_ms());
        }
        self.failures += 1;
        // A member that is gone has another problem, and its record can outlive it by more than one ttl.
        let patience_ms = match failure.kind {
            FailureKind::NoAnswer => MIN_PATIENCE_MS.max(2 * timing.ttl_ms()),
            FailureKind::Tls | FailureKind::Access => REFUSAL_PATIENCE_MS,
        };
        if self.reported.is_some()
            || (self.failures >= MIN_FAILURES && self.failing_ms >= patience_ms)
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
    fn doubt(&mut self) {
        self.0.values_mut().for_each(|link| link.is_doubted = true);
    }

    /// Takes over the members of a view. One that has left, or has another address, is forgotten.
    fn follow(&mut self, view: &ClusterView, settings: &HaSettings) {
        let gone = view.store.as_ref().map(|store| store.gone_names()).unwrap_or_default();
        let is_standby = |name: &MemberName| view.leader_name().is_some_and(|it| it != name);
        let watches = settings.fast_failover != FastFailoverMode::Off && is_standby(&settings.me);
        let mut before = std::mem::take(&mut self.0);
        for Member { name, data, .. } in &view.members {
            let is_expected = *name != settings.me && !gone.contains(&name.as_str());
            let Some(api_url) = data.api_url.as_ref().filter(|_| is_expected) else { continue };
            let known = before.remove(name).filter(|link| link.api_url == *api_url);
            let mut link =
                known.unwrap_or_else(|| Link { api_url: api_url.clone(), ..Link::default() });
            // A revocation waits only for the other standbys. (HA-423)
            link.limit_ms = (watches && is_standby(name) && data.fast_failover.is_some())
                .then_some(settings.fast_failover_timeout_ms / ROUNDS);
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
        PeerFindings {
            unreachable: self.names(|link| link.reported.as_ref().is_some_and(counts)),
            slow: self.names(Link::is_slow),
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

    fn failure(is_refusal: bool) -> Result<u64, CheckFailure> {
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

    /// Proves HA-780 (the times).
    #[test]
    fn a_check_is_rare_unless_there_is_a_doubt() {
        let mut link = Link::default();
        let is_due = |link: &Link, seconds: u64| link.is_due(2, TIMING, Millis(seconds * 1000));
        assert!(is_due(&link, 0));
        link.record(Ok(1), TIMING, Millis(0));
        assert!(!is_due(&link, 599) && is_due(&link, 600));
        link.is_doubted = true;
        assert!(is_due(&link, 0));
        link.record(failure(false), TIMING, Millis(0));
        assert!(!is_due(&link, 1) && is_due(&link, 10));
    }

    /// Proves HA-781 (its beginning).
    #[test]
    fn only_failures_that_last_are_reported() {
        for (what, is_refusal, seconds, is_reported) in [
            ("refused", true, vec![0, 10, 20], true),
            ("refused twice", true, vec![0, 20], false),
            ("refused for a moment", true, vec![0, 2, 4, 6], false),
            ("silent while its record may expire", false, vec![0, 10, 20, 30, 40, 50], false),
            ("silent for two ttls", false, vec![0, 10, 20, 30, 40, 50, 60], true),
            ("silent around an outage of the DCS", false, vec![0, 600, 610, 620], false),
        ] {
            let mut link = Link::default();
            for second in seconds {
                link.record(failure(is_refusal), TIMING, Millis(second * 1000));
            }
            assert_eq!(link.reported.is_some(), is_reported, "{what}");
        }
    }

    /// Proves HA-781 (its end).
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
        links.0.get_mut(&MemberName::from("c")).unwrap().record(Ok(1), TIMING, Millis(30_000));
        assert_eq!((links.problem(), links.findings(true)), (None, PeerFindings::default()));
    }

    /// Proves HA-783 (the samples).
    #[test]
    fn a_standby_is_slow_only_if_all_samples_are() {
        let mut links = Links::default();
        show(&mut links, &["a", "b", "c"]);
        for (samples, is_slow) in [
            (vec![900, 900, 900, 900, 199], false),
            (vec![240, 240, 240, 240, 200], true),
            (vec![240], true),
            (vec![5], false),
        ] {
            let link = links.0.get_mut(&MemberName::from("c")).unwrap();
            for (index, took_ms) in samples.iter().enumerate() {
                let is_complete = link.record(Ok(*took_ms), TIMING, Millis(0));
                assert_eq!(is_complete, index + 1 == samples.len(), "{samples:?}");
            }
            assert_eq!(links.findings(false).slow.len(), usize::from(is_slow), "{samples:?}");
        }
        let primary = links.0.get_mut(&MemberName::from("a")).unwrap();
        assert!(primary.record(Ok(900), TIMING, Millis(0)) && !primary.is_slow());
    }
}

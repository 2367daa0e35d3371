//! Chooses the servers for clients from the members' reports.
//!
//! ```text
//!  report, confirmation, time ──► ServerSelector ──► ClusterStatus, and the moment at which time alone changes it
//! ```
//! No socket and no clock in here: the caller says what arrived and when.

use super::cluster_status::{ClusterStatus, Server};
use super::report::server_of;
use super::settings::LagLimit;
use hathi_dcs::{MemberName, Millis, Timeline};
use hathi_rest::traffic::{ListedMember, TrafficDocument};
use std::collections::{BTreeMap, BTreeSet};

/// How long a report counts after its member confirmed it last. A member confirms it every 5 s.
pub const REPORT_VALID_MS: u64 = 12_000;
/// How long the cluster counts as being without a primary if the primary itself said that it takes no more writes, and
/// some member does not answer the router. After that the silent member may be the next primary.
const VACANCY_MS: u64 = 10_000;

/// The members' last reports, and what has to be remembered of earlier ones.
#[derive(Debug, Default)]
pub struct ServerSelector {
    limit: LagLimit,
    reports: BTreeMap<MemberName, LastReport>,
    /// The members of the last views of the DCS. They stay known while no member answers.
    listed: BTreeMap<MemberName, ListedMember>,
    /// The number of claims so far, which puts them in an order.
    claim_count: u64,
    last_primary: Option<MemberName>,
    /// Since when the last primary says that it takes no more writes.
    vacant_since: Option<Millis>,
    /// Replicas that lagged too much, and since when each has caught up.
    lagging: BTreeMap<MemberName, Option<Millis>>,
    /// The members that have been found gone since they were last heard.
    gone: BTreeSet<MemberName>,
}

#[derive(Debug)]
struct LastReport {
    report: TrafficDocument,
    confirmed_at: Millis,
    claim: Option<Claim>,
}

impl LastReport {
    /// What decides between this member and others that claim to accept writes; `None`: it does not.
    fn ranked_claim(&self) -> Option<(Option<Timeline>, Claim, &TrafficDocument)> {
        Some((self.report.timeline.and_then(Timeline::from_wire), self.claim?, &self.report))
    }
}

/// A member says that it accepts writes. Later claims are greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    /// Its first report said so: the claim may be older than any other.
    Initial,
    /// An earlier report said that it does not. The number counts all claims.
    Numbered(u64),
}

/// The status of the cluster, as far as the reports tell it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selection {
    pub status: ClusterStatus,
    /// The status may change at this moment without another report.
    pub next_change_at: Option<Millis>,
}

impl ServerSelector {
    pub fn new(limit: LagLimit) -> Self {
        Self { limit, ..Self::default() }
    }

    /// Takes another limit, after a reload.
    pub fn set_lag_limit(&mut self, limit: LagLimit) {
        self.limit = limit;
    }

    /// Notes what a member reports.
    pub fn record_report(&mut self, report: TrafficDocument, now: Millis) {
        self.drop_expired_reports(now);
        self.gone.remove(&report.name);
        let previous = self.reports.get(&report.name);
        let claim = match (report.writes, previous) {
            (false, _) => None,
            (true, Some(LastReport { claim: Some(claim), .. })) => Some(*claim),
            (true, None) => Some(Claim::Initial),
            (true, Some(LastReport { claim: None, .. })) => {
                self.claim_count += 1;
                Some(Claim::Numbered(self.claim_count))
            }
        };
        self.reports.insert(report.name.clone(), LastReport { report, confirmed_at: now, claim });
    }

    /// Notes that a member's last report is still true.
    pub fn confirm_report(&mut self, member: &MemberName, now: Millis) {
        self.drop_expired_reports(now);
        if let Some(last) = self.reports.get_mut(member) {
            last.confirmed_at = now;
        }
    }

    /// Notes that neither the agent nor the server of a member reacts. Its claim stands: only the others can tell
    /// that it is no primary any more.
    pub fn record_gone(&mut self, member: &MemberName) {
        self.gone.insert(member.clone());
    }

    /// The members of the cluster, also while none answers.
    pub fn listed_members(&self) -> &BTreeMap<MemberName, ListedMember> {
        &self.listed
    }

    /// Chooses the servers for clients.
    pub fn select_servers(&mut self, now: Millis) -> Selection {
        self.drop_expired_reports(now);
        self.update_listed_members();
        let leader = self.select_primary();
        let primary = leader.as_ref().and_then(|name| self.server(name));
        let is_known = match leader {
            Some(name) => {
                (self.last_primary, self.vacant_since) = (Some(name), None);
                primary.is_some()
            }
            None => self.is_vacant(now),
        };
        let replicas = self.select_replicas(now);
        let switchover = self.reports.values().find_map(|last| last.report.switchover.clone());
        let members = self.listed.values().filter_map(server_of).collect();
        let gone = self.gone.clone();
        let status = ClusterStatus { is_known, primary, replicas, members, gone, switchover };
        Selection { status, next_change_at: self.next_change_at(now) }
    }

    /// Forgets reports that are too old. What their members do is unknown.
    fn drop_expired_reports(&mut self, now: Millis) {
        self.reports.retain(|_, last| now.since(last.confirmed_at) < REPORT_VALID_MS);
    }

    /// Joins the members' views of the DCS, the latest one last. A member without a view, as during an outage of the
    /// DCS, changes nothing.
    fn update_listed_members(&mut self) {
        let mut reports: Vec<&LastReport> = self.reports.values().collect();
        reports.sort_by_key(|last| last.confirmed_at);
        if reports.iter().any(|last| !last.report.members.is_empty()) {
            let listed = reports.iter().flat_map(|last| &last.report.members);
            self.listed = listed.map(|member| (member.name.clone(), member.clone())).collect();
        }
        for LastReport { report, .. } in reports {
            let listed = self.listed.entry(report.name.clone()).or_insert_with(|| ListedMember {
                name: report.name.clone(),
                host: None,
                port: None,
                api_url: None,
            });
            if report.host.is_some() {
                (listed.host, listed.port) = (report.host.clone(), report.port);
            }
        }
        self.lagging.retain(|name, _| self.listed.contains_key(name));
        self.gone.retain(|name| self.listed.contains_key(name));
    }

    fn server(&self, name: &MemberName) -> Option<Server> {
        self.listed.get(name).and_then(server_of)
    }

    /// Returns the member that accepts writes.
    ///
    /// Of several members that claim to, the one on the highest timeline is taken, but only if its claim is also the
    /// latest: then the others are former primaries that have not noticed it, or whose last report is out of date. In
    /// all other cases no rule tells which of them the DCS means.
    fn select_primary(&self) -> Option<MemberName> {
        let claims: Vec<_> = self.reports.values().filter_map(LastReport::ranked_claim).collect();
        let wins = |(timeline, claim, report): &(Option<Timeline>, Claim, &TrafficDocument)| {
            claims.iter().all(|(other_timeline, other_claim, other)| {
                other.name == report.name || (timeline > other_timeline && claim > other_claim)
            })
        };
        claims.iter().find(|claim| wins(claim)).map(|(_, _, report)| report.name.clone())
    }

    /// True if the cluster has no primary, or two; false if one may exist that the router does not see. Called when
    /// there is no server for writes.
    fn is_vacant(&mut self, now: Millis) -> bool {
        let last = self.last_primary.as_ref().and_then(|name| self.reports.get(name));
        let has_stopped = last.is_some_and(|last| last.claim.is_none());
        self.vacant_since = has_stopped.then(|| self.vacant_since.unwrap_or(now));
        let has_claims = self.reports.values().any(|last| last.claim.is_some());
        let have_all_reported = self.listed.keys().all(|name| self.reports.contains_key(name));
        let is_recent = self.vacant_since.is_some_and(|since| now.since(since) < VACANCY_MS);
        !self.reports.is_empty() && (has_claims || have_all_reported || is_recent)
    }

    /// Returns the servers for read-only clients.
    fn select_replicas(&mut self, now: Millis) -> Vec<Server> {
        let standbys =
            self.reports.values().filter(|last| last.report.reads && !last.report.writes);
        let standbys = standbys.map(|last| &last.report);
        let standbys = Vec::from_iter(standbys.filter(|it| !self.gone.contains(&it.name)));
        for report in &standbys {
            let Some(lag) = report.lag else { continue };
            if lag > self.limit.maximum {
                self.lagging.insert(report.name.clone(), None);
            } else if let Some(caught_up) = self.lagging.get_mut(&report.name) {
                let since = caught_up.unwrap_or(now);
                *caught_up = (lag <= self.limit.maximum / 2).then_some(since);
            }
        }
        let wait = self.limit.return_after_ms;
        self.lagging.retain(|_, caught_up| caught_up.is_none_or(|since| now.since(since) < wait));
        let names: Vec<&MemberName> = standbys.iter().map(|report| &report.name).collect();
        let is_current = |name: &&&MemberName| !self.lagging.contains_key(**name);
        let current: Vec<Server> =
            names.iter().filter(is_current).filter_map(|name| self.server(name)).collect();
        if current.is_empty() {
            // Old rows are better for readers than no rows.
            names.iter().filter_map(|name| self.server(name)).collect()
        } else {
            current
        }
    }

    fn next_change_at(&self, now: Millis) -> Option<Millis> {
        let expiries = self.reports.values().map(|last| last.confirmed_at.plus(REPORT_VALID_MS));
        let replica_returns = self.lagging.values().flatten();
        let replica_returns = replica_returns.map(|since| since.plus(self.limit.return_after_ms));
        let vacancy = self.vacant_since.map(|since| since.plus(VACANCY_MS));
        expiries.chain(replica_returns).chain(vacancy).filter(|at| *at > now).min()
    }
}

#[cfg(test)]
#[path = "selection_test.rs"]
mod tests;

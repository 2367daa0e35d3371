//! Connects to each port of each other member, so that a closed one shows before a failover needs it. A standby makes
//! its own connection to the primary, and the store's requests take detours, so nothing else would tell.
//!
//! At the port of PostgreSQL it also logs in. That costs several cycles of processor time, so it is repeated only seldom, or
//! when something has changed on which a login depends.

use super::{Check, Delay, Outcome, Parts, Schedule};
use crate::ports::peers::FailureKind;
use hathi_api::Snapshot;
use hathi_dcs::{
    ClosedPorts, ClusterView, Deadline, Member, MemberName, Millis, State, Unfit, boottime,
};
use hathi_ha::PROBE_LIMIT_MS;
use hathi_model::ha_settings::HaSettings;
use hathi_model::problem::{Problem, ProblemKind};
use hathi_pgclient::ping::probe_port;
use hathi_postgres::LoginFailure;
use hathi_rest::cluster::host_and_port;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Time in milliseconds for which a port may be closed. The record of a server that stops follows sooner.
const GRACE_PERIOD_MS: u64 = 10_000;
/// Number of `loop_wait`s for which an idle agent logs in to one member, however many there are.
const CYCLES_PER_LOGIN: u64 = 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Service {
    Postgres,
    Store,
    Api,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Port {
    member: MemberName,
    service: Service,
    address: (String, u16),
}

enum Fault {
    Closed,
    Login(LoginFailure),
}

#[derive(Default)]
struct PortState {
    /// Runs while the port has a fault.
    delay: Delay,
    /// The time of the last login that has succeeded, and the hash of that member's profile, which has its rules.
    login: Option<(Millis, Option<u32>)>,
}

#[derive(Default)]
pub(super) struct Ports {
    /// The ports of the last run.
    known: BTreeMap<Port, PortState>,
    /// What the last logins have depended on here: the settings, which each reload replaces, and the digest of the roles.
    settings: Option<Arc<HaSettings>>,
    roles: Option<String>,
    /// The result of [`is_shut_off`] in the last run.
    is_shut_off: bool,
}

/// Returns the ports of the others that should be open.
fn expected_ports(view: &ClusterView, me: &MemberName) -> Vec<Port> {
    let mut ports = Vec::new();
    let mut add = |member: MemberName, service, url: Option<&String>| {
        let address = url
            .filter(|_| member != *me && !view.is_gone(&member))
            .and_then(|url| host_and_port(url));
        ports.extend(address.map(|address| Port { member, service, address }));
    };
    for Member { name, data } in &view.members {
        add(
            name.clone(),
            Service::Postgres,
            data.conn_url.as_ref().filter(|_| data.state == Some(State::Running)),
        );
        add(name.clone(), Service::Api, data.agent.as_ref().and(data.api_url.as_ref()));
    }
    for server in view.store.iter().flat_map(|store| &store.servers) {
        add(server.name.as_str().into(), Service::Store, Some(&format!("://{}", server.address)));
    }
    ports
}

/// True if all other members that try it find the PostgreSQL of this member closed. Then the fault lies there.
fn is_shut_off(view: &ClusterView, name: &MemberName) -> bool {
    let others = view.members.iter().filter(|it| it.name != *name && it.data.agent.is_some());
    others.map(|it| it.data.closed_ports.postgres.contains(name)).min() == Some(true)
}

/// True if this member has long had no answer from the other one, which is another problem.
fn is_unreachable(view: &ClusterView, me: &MemberName, other: &MemberName) -> bool {
    view.member(me).is_some_and(|it| it.data.unreachable_members.contains(other))
}

/// True if the port accepts no connection, and its member is not simply dead.
async fn is_closed(parts: &Parts, view: &ClusterView, me: &MemberName, port: &Port) -> bool {
    if probe_port(port.address.clone(), Duration::from_millis(PROBE_LIMIT_MS)).await.is_ok() {
        return false;
    }
    if port.service == Service::Api {
        parts.peers.request_recheck();
        return false;
    }
    is_alive(parts, view, me, &port.member).await
}

async fn is_alive(parts: &Parts, view: &ClusterView, me: &MemberName, other: &MemberName) -> bool {
    match view.member(other).and_then(|it| it.data.api_url.as_ref()) {
        Some(url) if !is_unreachable(view, me, other) => {
            let answer = parts.peers.check(me, other, url, Deadline::in_ms(PROBE_LIMIT_MS)).await;
            !answer.is_err_and(|failure| failure.kind == FailureKind::NoAnswer)
        }
        // The store's leader hears a witness, or else it would be gone.
        Some(_) | None => true,
    }
}

/// Connects to the port, and logs in if that is due.
async fn find_fault(
    parts: &Parts,
    view: &ClusterView,
    settings: &HaSettings,
    (port, state): (&Port, &mut PortState),
) -> Option<Fault> {
    if is_closed(parts, view, &settings.me, port).await {
        return Some(Fault::Closed);
    }
    let member = view.member(&port.member).filter(|_| port.service == Service::Postgres)?;
    let is_leader = view.leader_name() == Some(&member.name);
    let interval_ms =
        settings.timing.loop_wait_ms() * CYCLES_PER_LOGIN * (view.members.len() as u64 - 1).max(1);
    state.login.take_if(|(at, profile)| {
        boottime().since(*at) >= interval_ms || *profile != member.data.profile
    });
    if state.login.is_some() || settings.nostream || member.data.nofailover() && !is_leader {
        return None;
    }
    let url = member.data.conn_url.as_ref()?;
    let Err(failure) = parts.postgres.try_member_logins(url, is_leader).await else {
        state.login = Some((boottime(), member.data.profile));
        return None;
    };
    // A member that is dead has another problem.
    is_alive(parts, view, &settings.me, &member.name).await.then_some(Fault::Login(failure))
}

impl Ports {
    /// Makes all logins due if something has changed here on which they depend.
    async fn note_changes(&mut self, parts: &Parts, settings: &Arc<HaSettings>) {
        let roles = parts.postgres.monitor.roles_digest().await.or_else(|| self.roles.clone());
        let old = self.settings.replace(settings.clone());
        if roles != self.roles || old.is_some_and(|it| !Arc::ptr_eq(&it, settings)) {
            self.known.values_mut().for_each(|state| state.login = None);
        }
        self.roles = roles;
    }
}

impl Check for Ports {
    const NAME: &'static str = "member_ports";
    const IS_POSTPONABLE: bool = true;

    fn schedule(&mut self, _: &Parts, snapshot: &Snapshot) -> Schedule {
        let Some(view) = snapshot.valid_view(boottime()) else { return Schedule::Off };
        let half_cycle_ms = snapshot.settings.timing.loop_wait_ms() / 2;
        if snapshot.status.task.is_some() {
            Schedule::Hold
        } else if self.is_shut_off != is_shut_off(view, &snapshot.settings.me) {
            Schedule::After(0)
        } else if self.known.values().any(|state| state.delay.0.is_some()) {
            Schedule::After(half_cycle_ms)
        } else {
            // One cycle for each member, so that a larger cluster costs an agent no more.
            Schedule::After(half_cycle_ms * (2 * view.members.len().max(3) as u64 - 1))
        }
    }

    async fn run(&mut self, parts: &Parts, snapshot: &Snapshot) -> Outcome {
        let (view, me) = (snapshot.valid_view(boottime())?, &snapshot.settings.me);
        let ports = expected_ports(view, me);
        self.known.retain(|port, _| ports.contains(port));
        for port in ports {
            self.known.entry(port).or_default();
        }
        self.note_changes(parts, &snapshot.settings).await;
        let mut probes = Vec::new();
        for port in &mut self.known {
            probes.push(find_fault(parts, view, &snapshot.settings, port));
        }
        let faults = hathi_tasks::join_all(probes).await;
        let (mut closed, mut problems) = (ClosedPorts::default(), Vec::new());
        let advice = "open that port in the firewalls, and check the address on which it listens";
        let problem = |what: &str| Problem::with_advice(ProblemKind::Unreachable, what, advice);
        for ((port, state), fault) in self.known.iter_mut().zip(faults) {
            if !state.delay.has_passed(fault.is_some(), boottime(), GRACE_PERIOD_MS) {
                continue;
            }
            let Port { member, service, address: (host, number) } = port.clone();
            if let Some(Fault::Login(LoginFailure { prevents_streaming, why })) = fault {
                let what =
                    format!("this member cannot log in to PostgreSQL on {member} {why:.300}");
                let advice = "on the primary, give the role the password of postgresql.authentication with ALTER \
                              ROLE, and check pg_hba and the certificates; if there is no answer, check the MTU";
                problems.push(Problem::with_advice(ProblemKind::Unreachable, &what, advice));
                closed.postgres.extend(prevents_streaming.then_some(member));
                continue;
            }
            let tells_itself =
                view.member(&member).is_some_and(|it| it.data.unfit.has(Unfit::Port));
            let (list, server, is_told) = match service {
                Service::Postgres => (&mut closed.postgres, "PostgreSQL", tells_itself),
                Service::Store | Service::Api => (&mut closed.store, "the store", false),
            };
            if !is_told && !is_unreachable(view, me, &member) {
                problems.push(problem(&format!(
                    "this member cannot connect to {server} on {member} ({host}, port {number})"
                )));
            }
            list.push(member);
        }
        snapshot.check_results.change(&parts.events, |health| health.closed_ports = closed);
        self.is_shut_off = is_shut_off(view, me);
        if self.is_shut_off {
            let what = format!(
                "no other member can connect to this PostgreSQL ({})",
                snapshot.settings.conn_url
            );
            problems.push(Problem { unfit: Some(Unfit::Port), ..problem(&what) });
        }
        Some(problems)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Version, ViewBuilder};

    #[test]
    fn a_member_is_unfit_only_if_no_other_one_connects() {
        let open = r#"{"agent":{"volume":"v","mount":"m"}}"#;
        let closed = r#"{"agent":{"volume":"v","mount":"m"},"closed_ports":{"postgres":["a"]}}"#;
        for (b, c, expected) in [
            (closed, closed, true),
            (closed, open, false),
            (closed, "{}", true),
            ("{}", "{}", false),
        ] {
            let mut view = ViewBuilder::default();
            for (key, record) in [("members/a", open), ("members/b", b), ("members/c", c)] {
                view.put(key, record, Version(1));
            }
            assert_eq!(is_shut_off(&view.build(), &"a".into()), expected, "{b} {c}");
        }
    }
}

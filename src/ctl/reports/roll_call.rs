//! Asks the members directly while the store does not answer.
//!
//! A store that is only slow keeps its whole time limit, so that a busy machine raises no alarm. The wait ends early only
//! with evidence: half of its servers accept no connection, which their kernels would do under any load, or every member
//! that answers has lost the store too.

use super::cluster_report::{ClusterReport, MemberReport, Questions};
use super::member_status::fetch_known_members;
use super::reported_problem::SHORT_TIMEOUT;
use crate::connection::{Context, deadline, describe_servers, is_open};
use crate::console::escape_controls;
use crate::model::groups::Groups;
use crate::outcome::CtlError;
use futures::FutureExt;
use futures::future::select_ok;
use hathi_config::{Address, DcsSection, RaftSection};
use hathi_dcs::{ClusterView, Scope, StoreServer, Voters};
use hathi_model::problem::ProblemKind;
use hathi_tasks::join_all;
use std::io::IsTerminal;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// Time that the store has before the members are asked. Usually it has answered by then.
const HEAD_START: Duration = Duration::from_millis(300);
/// Time for which an agent may be silent about its members before the next one is asked beside it.
const HEDGE_DELAY: Duration = Duration::from_millis(200);
/// Time from the start until which an error of the store waits for the answers of the members.
const REPORT_LIMIT: Duration = Duration::from_millis(1_900);

/// Connects to the store, and reads the cluster as by [`read`].
pub async fn load_groups(context: &Context<'_>, name: &str) -> Result<Groups, CtlError> {
    read(context, name, async { context.connect(name).await?.load_groups().await }).await
}

/// Awaits a read of the cluster with this name.
///
/// # Errors
/// That of `read`. If the store does not answer, the error says which members do, as far as any are known.
pub async fn read<T>(
    context: &Context<'_>,
    name: &str,
    read: impl Future<Output = Result<T, CtlError>>,
) -> Result<T, CtlError> {
    let end = Instant::now() + REPORT_LIMIT;
    let call = sleep(HEAD_START).then(|()| RollCall::take(context, name)).boxed_local().shared();
    let outage = async {
        match call.clone().await {
            Some(call) if call.is_store_down => return call.describe(None),
            Some(call) if !context.console.is_json() && std::io::stderr().is_terminal() => {
                context.console.print_notice(format!(
                    "{} Still waiting ...",
                    escape_controls(&call.first_line())
                ));
            }
            Some(_) | None => {}
        }
        std::future::pending().await
    };
    let why = tokio::select! {
        biased;
        result = read => match result {
            Err(CtlError::NoStore(why)) => why,
            other => return other,
        },
        text = outage => return Err(CtlError::NoStore(text)),
    };
    let call = timeout_at(end, call).await.ok().flatten();
    Err(CtlError::NoStore(call.map(|it| it.describe(Some(&why))).unwrap_or(why)))
}

/// Who has answered.
#[derive(Clone, Debug, Default)]
struct RollCall {
    /// Each with its role.
    answering: Vec<String>,
    silent: Vec<String>,
    primaries: Vec<String>,
    /// The addresses of an external store that accept no connection.
    closed: Vec<String>,
    is_embedded: bool,
    is_store_down: bool,
}

impl RollCall {
    /// `None`: no member is known.
    async fn take(context: &Context<'_>, name: &str) -> Option<Self> {
        let view = last_known_view(context, name).await?;
        let servers = async {
            let probe = async |server: &StoreServer| {
                (
                    server.clone(),
                    is_open(Some(&format!("tcp://{}", server.address))).await == Some(true),
                )
            };
            match (&view.store, &context.config.dcs) {
                (Some(store), _) => join_all(store.servers.iter().map(probe)).await,
                (None, Some(section)) if context.api_url.is_none() => {
                    let servers = describe_servers(section).await.into_iter();
                    servers.map(|it| (it.server, it.error.is_none())).collect()
                }
                (None, _) => Vec::new(),
            }
        };
        let questions = Questions::Problems(SHORT_TIMEOUT);
        let members = ClusterReport::collect(&context.members, &view, &view.members, questions);
        // Servers that refuse at once may be restarting.
        let (servers, report, ()) = tokio::join!(servers, members, sleep(SHORT_TIMEOUT));
        Some(Self::of(&report.members, &servers, view.store.is_some()))
    }

    /// `servers`: those of the store, each with whether it accepts connections.
    fn of(members: &[MemberReport], servers: &[(StoreServer, bool)], is_embedded: bool) -> Self {
        let mut call = Self { is_embedded, ..Self::default() };
        for MemberReport { name, status, .. } in members {
            let Ok(status) = status else {
                call.silent.push(name.to_string());
                continue;
            };
            let is_primary = status.is_leading() && status.role != "standby_leader";
            let role = if is_primary { "primary" } else { "standby" };
            call.answering.push(format!(
                "{name} ({})",
                if status.is_running() { role } else { &status.state }
            ));
            call.primaries.extend(is_primary.then(|| name.to_string()));
        }
        // A witness has no REST API, and the record of another member may have expired.
        for (server, is_open) in servers.iter().filter(|it| {
            !is_embedded || members.iter().all(|member| member.name.as_str() != it.0.name)
        }) {
            match (is_embedded, is_open) {
                (true, true) if server.is_witness => {
                    call.answering.push(format!("{} (witness)", server.name))
                }
                (true, true) => call.answering.push(server.name.clone()),
                (true, false) => call.silent.push(server.name.clone()),
                (false, false) => call.closed.push(server.address.clone()),
                (false, true) => {}
            }
        }
        call.silent.sort();
        let voters =
            Voters::count(servers.iter().filter(|it| it.0.is_voter || !is_embedded).map(|it| it.1));
        let mut answers = members.iter().filter(|it| it.status.is_ok()).peekable();
        call.is_store_down = (voters.total > 0 && voters.failures_survived().is_none())
            || (answers.peek().is_some()
                && answers.all(|it| it.problem(ProblemKind::Dcs).is_some()));
        call
    }

    fn first_line(&self) -> String {
        let writes = match self.primaries.join(" and ").as_str() {
            "" => "No member that answers accepts writes, and".to_owned(),
            names => format!("Writes may not work on {names}, because"),
        };
        let lists = [("Answering", &self.answering), ("No answer", &self.silent)].into_iter();
        let lists = lists
            .filter(|it| !it.1.is_empty())
            .map(|(title, names)| format!(" {title}: {}.", names.join(", ")));
        format!("{writes} the store does not answer.{}", String::from_iter(lists))
    }

    /// Returns who answers, and what to do. `why` is the error of the store's client, if it has given up.
    fn describe(&self, why: Option<&str>) -> String {
        let advice = if self.is_embedded && !self.silent.is_empty() {
            format!(
                "Start the agents of {}, or repair the network: the store needs a majority of them. If they are \
                 permanently lost, run `hathi ctl dcs recover` on a survivor (docs/problems.md#a-lost-majority).",
                self.silent.join(", ")
            )
        } else {
            let closed = (!self.closed.is_empty())
                .then(|| format!("no connection to {}", self.closed.join(", ")));
            let why = closed.as_deref().or(why).map(|it| format!("\n{it}")).unwrap_or_default();
            format!(
                "Bring the store back, and promote no server by hand (docs/problems.md#the-store-is-unreachable).{why}"
            )
        };
        format!("{}\n{advice}", self.first_line())
    }
}

/// Returns the members as an agent last knew them: by its copy of the embedded store, or else by its REST API.
pub async fn last_known_view(context: &Context<'_>, name: &str) -> Option<ClusterView> {
    if let (None, Some(DcsSection::Raft(raft))) = (&context.api_url, &context.config.dcs) {
        let read_copy = async |(turn, address): (u32, &Address)| {
            sleep(turn * HEDGE_DELAY).await;
            let section = RaftSection { self_addr: address.clone(), ..raft.clone() };
            let store =
                hathi_stores::administer(&section, Scope::new(context.config.namespace(), name));
            let copy = store.map_err(drop)?.load_own_copy(deadline(context.limit)).await;
            copy.ok()
                .filter(|view| view.store.as_ref().is_some_and(|it| !it.servers.is_empty()))
                .ok_or(())
        };
        let copies = (0..).zip(raft.members()).map(|it| Box::pin(read_copy(it)));
        return select_ok(copies).await.ok().map(|(view, _)| view);
    }
    let url = context.api_url.as_ref().or(context.config.own_api.as_ref())?;
    let members = fetch_known_members(&context.members, url, name).await?;
    Some(ClusterView { members, ..ClusterView::default() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reports::cluster_report::tests::answered;
    use serde_json::json;

    /// Members: P primary, S standby, C standby without the store, - silent. Servers: o open, - closed, w an open witness.
    fn call(members: &str, servers: &str, is_embedded: bool) -> RollCall {
        let members = (1..).zip(members.chars()).map(|(n, kind)| {
            let problems = if kind == 'C' { json!([{"kind": "dcs"}]) } else { json!([]) };
            let role = if kind == 'P' { "primary" } else { "replica" };
            match (format!("p{n}").as_str(), kind) {
                (name, '-') => MemberReport::silent(name.into(), ""),
                (name, _) => {
                    answered(name, json!({"state": "running", "role": role, "problems": problems}))
                }
            }
        });
        let servers = (1..).zip(servers.chars()).map(|(n, kind)| {
            let (name, address) = (format!("p{n}"), format!("h{n}:1"));
            let server = StoreServer {
                name,
                address,
                is_voter: is_embedded,
                is_witness: kind == 'w',
                gone_since: None,
            };
            (server, kind != '-')
        });
        RollCall::of(&Vec::from_iter(members), &Vec::from_iter(servers), is_embedded)
    }

    #[test]
    fn a_slow_store_keeps_its_time_limit() {
        for (members, servers, is_embedded, is_down) in [
            ("S--", "o--", true, true),
            ("S-", "o-", true, true),
            ("---", "ooo", true, false),
            ("PS-", "oo-", true, false),
            ("PS", "-", false, true),
            ("PS", "oo-", false, false),
            ("PC", "o", false, false),
            ("C-", "", false, true),
        ] {
            assert_eq!(
                call(members, servers, is_embedded).is_store_down,
                is_down,
                "{members} {servers}"
            );
        }
    }

    #[test]
    fn everyone_is_named_with_what_to_do() {
        let text = call("S-", "o-w--", true).describe(None);
        let start = "No member that answers accepts writes, and the store does not answer. \
                     Answering: p1 (standby), p3 (witness). No answer: p2, p4, p5.\nStart the agents of p2, p4, p5,";
        assert!(text.starts_with(start) && text.contains("dcs recover"), "{text}");
        let text = call("P-", "-", false).describe(None);
        assert!(text.starts_with("Writes may not work on p1") && text.contains("h1:1"), "{text}");
        assert!(!text.contains("dcs recover"), "{text}");
    }
}

//! Changes the members of the embedded store.

use super::promotion::{self, Consent};
use super::{confirm, status};
use crate::connection::{Cluster, Context, is_open};
use crate::model::store_health::count_voters;
use crate::operations::wait::poll;
use crate::outcome::{CtlError, Outcome};
use crate::output::{Format, cluster_table};
use crate::reports::member_status::fetch_status;
use hathi_config::{DcsSection, Local, RaftSection};
use hathi_dcs::{ClusterView, DcsError, EmbeddedStore, MemberName, Scope, ServerStatus, Voters};
use hathi_ha::find_unmanaged_primary;
use std::sync::Arc;

/// Time limit for the store to finish a change, in milliseconds. It may have to elect a leader twice.
pub(super) const CHANGE_LIMIT_MS: u64 = 30_000;

/// `dcs recover`
#[derive(Clone, Debug, clap::Args)]
pub struct RecoverArguments {
    /// Do not ask
    #[arg(long)]
    force: bool,
    /// Promote this node if it would not be elected, without asking; commits that it lacks are lost
    #[arg(long)]
    promote: bool,
}

impl RecoverArguments {
    fn consent(&self, context: &Context<'_>) -> Consent {
        if self.promote {
            Consent::Given
        } else if self.force || context.console.is_json() {
            Consent::Withheld
        } else {
            Consent::Ask
        }
    }
}

fn raft_section<'a>(context: &'a Context<'_>) -> Result<&'a RaftSection, CtlError> {
    match &context.config.dcs {
        Some(DcsSection::Raft(raft)) => Ok(raft),
        _ => Err(CtlError::refused(
            "this command is for the embedded store; another store has its own tools",
        )),
    }
}

fn administer(
    context: &Context<'_>,
    cluster: &Cluster,
) -> Result<Arc<dyn EmbeddedStore>, CtlError> {
    let scope = Scope::new(context.config.namespace(), &cluster.name);
    hathi_stores::administer(raft_section(context)?, scope)
        .map_err(|why| CtlError::refused(why.to_string()))
}

fn admin_error(error: DcsError) -> CtlError {
    match error {
        DcsError::NotRetriable { why, .. } => CtlError::refused(why),
        other => other.into(),
    }
}

/// Reads the cluster until it is as wanted; `None` if it is not in time.
async fn wait_for_view(
    cluster: &Cluster,
    is_wanted: impl Fn(&ClusterView) -> bool,
) -> Option<ClusterView> {
    poll(CHANGE_LIMIT_MS, async || cluster.load_view().await.ok().filter(&is_wanted)).await
}

/// Removes the member with this name or address.
pub async fn remove(
    context: &Context<'_>,
    cluster: &Cluster,
    name: &str,
    force: bool,
) -> Result<Outcome, CtlError> {
    let (console, admin) = (context.console, administer(context, cluster)?);
    let view = cluster.load_view().await?;
    let store = view.store.clone().unwrap_or_default();
    let Some(server) = store.server(name) else {
        if store.removed.contains(&name.into()) {
            console.print_line(format!("{name} is removed already"));
            return Ok(Outcome::Done);
        }
        let names: Vec<_> = store.servers.iter().map(|server| server.name.as_str()).collect();
        return Err(CtlError::refused(format!(
            "the store has no member {name}; it has {}",
            names.join(", ")
        )));
    };
    if server.gone_since.is_none() {
        super::remove::check_commits(&view, &server.name.as_str().into())
            .map_err(CtlError::refused)?;
    }
    let name = &server.name;
    // This command may be the leaving node's own, whose file need not name any other.
    let others = store.servers.iter().filter(|other| *other != server);
    let partner_addrs = others
        .clone()
        .filter_map(|other| hathi_config::Address::parse(&other.address, None))
        .collect();
    let section = DcsSection::Raft(RaftSection { partner_addrs, ..raft_section(context)?.clone() });
    let remaining = context.connect_to(&section, context.config.namespace(), &cluster.name)?;
    let rest = Voters::count(
        others.filter(|other| other.is_voter).map(|other| other.gone_since.is_none()),
    );
    if rest.failures_survived().is_some() {
        let effect = if server.gone_since.is_some() {
            "If it comes back, it will stop"
        } else {
            "It will stop, with its PostgreSQL"
        };
        let question = format!("{effect}; its data stay. Without it, {rest}. Remove {name}?");
        confirm(context, force, &question).await?;
    }
    cluster.note_request(hathi_model::event_log::EventKind::Member).await;
    admin.remove_member(server, cluster.deadline()).await.map_err(admin_error)?;
    let is_removed = |view: &ClusterView| {
        let is_listed = view
            .store
            .iter()
            .flat_map(|store| &store.servers)
            .any(|it| (&it.name, &it.address) == (name, &server.address));
        !is_listed
            && (view.member(&MemberName::from(name.as_str())).is_none()
                || view.store.iter().any(|store| store.server(name).is_some()))
    };
    let Some(view) = wait_for_view(&remaining, is_removed).await else {
        console.print_notice(format!("Error: the store has accepted the removal of {name}, and has not finished it yet; see `hathi ctl dcs status`"));
        return Ok(Outcome::Unknown);
    };
    console.print_line(format!("{name} is removed. {}", view.store.unwrap_or_default().voters()));
    console.set_json_field("removed", name.as_str());
    Ok(Outcome::Done)
}

pub async fn recover(
    context: &Context<'_>,
    cluster: &Cluster,
    arguments: &RecoverArguments,
) -> Result<Outcome, CtlError> {
    let (console, admin) = (context.console, administer(context, cluster)?);
    let address = raft_section(context)?.self_addr.to_string();
    let servers = cluster.dcs.servers(cluster.deadline()).await?;
    let own = check_survivor(&servers, &address).map_err(CtlError::refused)?;
    let (name, consent) = (&MemberName::from(own.server.name.as_str()), arguments.consent(context));
    if servers.len() == 1 && own.is_leader {
        console.print_line(format!("{name} is a store of one already"));
        return promotion::offer(context, cluster, name, consent).await;
    }
    let copy = admin.load_own_copy(cluster.deadline()).await.map_err(admin_error)?;
    let has_database = |local: Local| local.postgresql.data_dir.join("PG_VERSION").exists();
    if copy.initialize.is_none() && !context.load_local().is_some_and(has_database) {
        return Err(CtlError::refused(format!(
            "{name} has neither the store's data nor a database, and would begin an empty one; run this command on a \
             node that has the database, with its file"
        )));
    }
    check_no_other_primary(context, &copy, name).await?;
    status::table(cluster, &servers, true).print(console, Format::Pretty);
    console.print_line(format!("This is what {name} last knew of the cluster:"));
    cluster_table::print_pretty(console, &cluster.with_view(&copy));
    // The copy may be old, so it proves nothing about what the others did later.
    let commits = if promotion::has_every_commit(&copy, name) {
        format!("no commit, unless the others went on without {name}")
    } else {
        format!("commits that did not reach {name}")
    };
    console.print_line(format!(
        "{name} will be the only member of the store, and all others are removed. This may be lost:\n\
         - changes of the dynamic configuration that did not reach {name};\n\
         - {commits}.\n\
         If the other machines still run where {name} cannot reach them, there will be two primaries. Switch them off first."
    ));
    confirm(context, arguments.force, &format!("Make {name} a store of one?")).await?;
    // The member first waits for the lost ones, which may take longer than `retry_timeout`.
    admin.recover(hathi_dcs::Deadline::in_ms(CHANGE_LIMIT_MS)).await.map_err(admin_error)?;
    let works = |view: &ClusterView| view.store.as_ref().is_some_and(|it| it.problem().is_none());
    if wait_for_view(cluster, works).await.is_none() {
        console.print_notice(format!(
            "Error: {name} has accepted the recovery, and does not answer yet; its log shows why"
        ));
        return Ok(Outcome::Unknown);
    }
    console.print_line(format!(
        "{name} is a store of one. Add nodes with: hathi init --join {address}"
    ));
    promotion::offer(context, cluster, name, consent).await
}

/// Checks that the last primary in the survivor's copy of the records does not run: a lost agent is no lost server.
async fn check_no_other_primary(
    context: &Context<'_>,
    copy: &ClusterView,
    survivor: &MemberName,
) -> Result<(), CtlError> {
    if let Some(leader) = copy.leader_member().filter(|leader| leader.name != *survivor)
        && is_open(leader.data.conn_url.as_deref()).await == Some(true)
    {
        return Err(CtlError::refused(format!(
            "the PostgreSQL of {}, the last leader, accepts connections; start its agent and run this command there, \
             or stop that server first",
            leader.name
        )));
    }
    // The copy changes no more, so the survivor has to confirm the stream that it shows.
    if let Some((primary, member)) = find_unmanaged_primary(copy).zip(copy.member(survivor))
        && fetch_status(context, member).await.is_ok_and(|status| status.is_streaming())
    {
        return Err(CtlError::refused(primary.refusal()));
    }
    Ok(())
}

/// Returns the member at this address if it is the right one to go on alone.
fn check_survivor<'a>(
    servers: &'a [ServerStatus],
    address: &str,
) -> Result<&'a ServerStatus, String> {
    let own =
        servers.iter().find(|status| status.server.address == address && status.error.is_none());
    let own = own.ok_or_else(|| format!("no member answers at {address}; start the agent of this node, and run the command again"))?;
    let voters = count_voters(servers);
    if own.server.is_witness {
        return Err(format!(
            "{} is a witness, and has no database; run the command on a node that has one",
            own.server.name
        ));
    }
    if servers.len() > 1 && voters.failures_survived().is_some() {
        return Err(format!(
            "the store needs no recovery ({voters}); `hathi ctl dcs remove NAME` removes a member"
        ));
    }
    // This member checks itself, when it is asked to recover.
    if let Some(leader) = servers.iter().find(|other| other.is_leader && *other != own) {
        return Err(format!(
            "{} has reached a majority within the last seconds; look again with `hathi ctl dcs status`",
            leader.server.name
        ));
    }
    match servers
        .iter()
        .find(|other| other.takes_part() && other.log_index.is_some() && !own.takes_part())
    {
        Some(better) => Err(format!(
            "{} has lost data of the store, and {} has not; run the command there",
            own.server.name, better.server.name
        )),
        None => Ok(own),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::StoreServer;

    #[test]
    fn only_a_survivor_without_a_majority_recovers() {
        // The first server is this node's. `D` has data, `E` is empty, and `-` does not answer.
        for (kinds, refusal) in [
            ("D--", None),
            ("DE-", None),
            ("DD---", None),
            ("EEE", None),
            ("DD-", Some("needs no recovery")),
            ("ED-", Some("run the command there")),
            ("W--", Some("is a witness")),
            ("-D-", Some("no member answers")),
        ] {
            let status = |(n, kind): (usize, char)| ServerStatus {
                server: StoreServer {
                    address: n.to_string(),
                    is_witness: kind == 'W',
                    is_voter: true,
                    ..StoreServer::default()
                },
                error: (kind == '-').then(String::new),
                obstacle: (kind == 'E').then(String::new),
                uncompacted_revisions: None,
                log_index: (kind == 'D').then_some(5),
                is_leader: false,
            };
            let servers: Vec<_> = kinds.chars().enumerate().map(status).collect();
            let why = check_survivor(&servers, "0").err();
            assert!(
                why.is_some() == refusal.is_some()
                    && why.iter().zip(refusal).all(|(why, part)| why.contains(part)),
                "{kinds}: {why:?}"
            );
        }
    }
}

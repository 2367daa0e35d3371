//! `rotate-secret` and `change-passwords`: lead all nodes through the steps of a rotation.
//!
//! The command keeps no state. This node is the first to learn the new secrets and the last to finish, so its file has
//! an interrupted rotation for as long as any other file does, and each step can be taken again.

use crate::connection::{Cluster, Context, ask_member};
use crate::console::shell_word;
use crate::model::groups::{Groups, line_about};
use crate::operations::ongoing_operation::OngoingOperation;
use crate::operations::wait::Wait;
use crate::outcome::{CtlError, Outcome};
use hathi_config::{DcsSection, RaftSection, Secret};
use hathi_dcs::{ClusterView, Deadline, Scope, StoreServer};
use hathi_model::event_log::{ClusterEvent, EventKind};
use hathi_secret::channel::{Request, Response};
use hathi_secret::{ClusterSecret, NodeFile, Rotation, RotationKind, RotationStep};
use std::time::Duration;

/// Time limit in milliseconds for one step of one node.
const STEP_LIMIT_MS: u64 = 60_000;
/// Time in milliseconds for which the command waits until a standby has replayed the new passwords.
const REPLAY_LIMIT_MS: u64 = 15_000;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// `rotate-secret`, `change-passwords`
#[derive(Clone, Debug, clap::Args)]
pub struct RotationArguments {
    /// Do not ask
    #[arg(long)]
    force: bool,
}

/// Runs the command.
pub async fn run(
    context: &Context<'_>,
    arguments: &RotationArguments,
    kind: RotationKind,
) -> Result<Outcome, CtlError> {
    let (console, path) = (context.console, context.config_file.clone().unwrap_or_default());
    let read_file =
        || context.node_file("other clusters change their passwords by hand, as the book shows");
    context.refuse_named_group("all groups share their passwords and their secret")?;
    let file = read_file()?;
    let mut view = rotate(context, &file, kind, arguments.force).await?;
    // A machine that was removed in the meantime knows the secret that was prepared, or may even have chosen it.
    if kind == RotationKind::Secret && file.rotation().is_some() {
        console.print_line("The interrupted run is finished. Its secret may be known to others, so it is replaced too.");
        let mut context = context.clone();
        let config = hathi_config::load_ctl(
            Some(&path),
            &context.environment,
            None,
            hathi_stores::COMPILED_STORES,
        );
        context.config = config.map_err(|why| CtlError::refused(why.to_string()))?;
        view = rotate(&context, &read_file()?, kind, true).await?;
    }
    console.print_line(format!("{} has {}.", file.cluster, describe(kind)));
    console.print_line(format!(
        "Give the passwords in {} to your own programs that use them, and run `hathi init --balancer pgbouncer` again for each PgBouncer.",
        path.display()
    ));
    for role in owners(&file, &path).into_iter().filter(|_| kind == RotationKind::Secret) {
        console.print_line(format!(
            "The role {role} keeps its password, which may follow from the old secret; change it with \\password in psql, and in your application."
        ));
    }
    for witness in witnesses(&view) {
        console.print_line(format!(
            "Copy raft.password into the file of {}, which needs it if it loses its data directory.",
            witness.name
        ));
    }
    if let Some((_, authority)) = file.tls_files().filter(|_| kind == RotationKind::Secret) {
        console.print_line(format!(
            "Then copy {} to your clients and balancers. Their old copy still works, but it also trusts certificates made with the old secret.",
            authority.display()
        ));
    }
    Ok(Outcome::Done)
}

fn describe(kind: RotationKind) -> &'static str {
    match kind {
        RotationKind::Passwords => "new passwords",
        RotationKind::Secret => "a new secret, a new authority and new passwords",
    }
}

/// Begins a rotation, or continues the one that this node's file has. Returns the cluster as it was before.
async fn rotate(
    context: &Context<'_>,
    file: &NodeFile,
    kind: RotationKind,
    force: bool,
) -> Result<ClusterView, CtlError> {
    let cluster = context.connect(&file.cluster).await?;
    let groups = cluster.load_groups().await?;
    let view = groups.first().1.clone();
    let rotation = match file.rotation() {
        Some(begun) if begun.kind == kind => begun.clone(),
        Some(begun) => {
            let command = begun.kind.command();
            return Err(CtlError::refused(format!(
                "`{command}` is not finished; run it again first"
            )));
        }
        None => Rotation {
            kind,
            seed: ClusterSecret::generate().map_err(|why| CtlError::refused(why.0))?,
            changes_roles: !crate::model::dynamic_settings::is_standby_cluster(&view),
        },
    };
    let run = RotationRun { context, cluster: &cluster, first: &groups, file, rotation };
    let nothing_changed = |why| match file.rotation() {
        Some(_) => CtlError::refused(format!(
            "{why}; the interrupted run stays unfinished until every node takes part or is removed"
        )),
        None => CtlError::refused(format!("{why}; nothing was changed")),
    };
    run.take_step(RotationStep::Check).await.map_err(nothing_changed)?;

    let members =
        groups.views.iter().flat_map(|it| &it.1.members).map(|member| member.name.as_str());
    let nodes: Vec<_> = members.chain(witnesses(&view).iter().map(|it| it.name.as_str())).collect();
    let question = format!(
        "Give {} {}? Any other node will have to join again.",
        nodes.join(", "),
        describe(kind)
    );
    context.console.require_consent(force, &question, "nothing was changed").await?;
    let advice = format!(
        "the cluster keeps working; to finish, run `{}` on this node again",
        kind.command()
    );
    // Afterwards the store no longer takes this command's password.
    let what = format!("the cluster began to get {}", describe(kind));
    cluster.note(ClusterEvent::new(chrono::Utc::now(), EventKind::Configuration, what)).await;
    let operation = OngoingOperation::new(format!("Interrupted: {advice}."));
    let result = run.take_steps().await;
    operation.finish();
    result.map_err(|why| CtlError::refused(format!("{why}; {advice}")))?;
    Ok(view)
}

/// Returns the roles of `hathi init --database` of which the node with this file knows.
fn owners(file: &NodeFile, path: &std::path::Path) -> std::collections::BTreeSet<String> {
    let prefix = format!("{}.", path.file_stem().unwrap_or_default().display());
    let entries = std::fs::read_dir(hathi_disk::parent(path)).into_iter().flatten().flatten();
    let saved = entries.filter_map(|it| {
        Some(it.file_name().to_str()?.strip_prefix(&prefix)?.strip_suffix(".url")?.to_owned())
    });
    saved
        .chain(file.document["bootstrap"]["database"]["name"].as_str().map(str::to_owned))
        .collect()
}

fn witnesses(view: &ClusterView) -> Vec<&StoreServer> {
    view.store.iter().flat_map(|store| &store.servers).filter(|it| it.is_witness).collect()
}

/// Checks that a group has a leader, and that its voters and the members with these names run.
fn check_group<'a>(
    view: &'a ClusterView,
    names: impl Iterator<Item = &'a str>,
) -> Result<(), String> {
    let servers = view.store.iter().flat_map(|store| &store.servers);
    let voters = servers.filter(|server| !server.is_witness).map(|server| server.name.as_str());
    let has_no_record = |name: &&str| view.members.iter().all(|it| it.name.as_str() != *name);
    if let Some(name) = voters.chain(names).find(has_no_record) {
        return Err(format!(
            "{name} does not run; start it, or remove it with `hathi ctl dcs remove {}`",
            shell_word(name)
        ));
    }
    view.leader_name()
        .map(drop)
        .ok_or_else(|| "the cluster has no leader, which must change the roles".to_owned())
}

/// One run of the command.
struct RotationRun<'a> {
    context: &'a Context<'a>,
    cluster: &'a Cluster,
    /// The cluster at the beginning of the run. An external store forgets a member whose agent stops.
    first: &'a Groups,
    /// This node's file, as it was before the run.
    file: &'a NodeFile,
    rotation: Rotation,
}

impl RotationRun<'_> {
    async fn take_steps(&self) -> Result<(), String> {
        let of_roles = if self.rotation.changes_roles {
            "The primary has them."
        } else {
            "The roles of PostgreSQL keep their passwords, because this is a standby cluster."
        };
        for (step, report) in [
            (RotationStep::Prepare, "All nodes accept the new passwords."),
            (RotationStep::Switch, "All nodes use them."),
            (RotationStep::Confirm, of_roles),
            (RotationStep::Finish, "No agent accepts the old ones any more."),
        ] {
            self.take_step(step).await?;
            self.context.console.print_line(report);
        }
        Ok(())
    }

    /// Has each node take the step, one after the other. The nodes are looked up again for each step, so that one that
    /// has come or gone in the meantime stops the run.
    async fn take_step(&self, step: RotationStep) -> Result<(), String> {
        let groups = self.cluster.load_groups().await.map_err(|why| why.to_string())?;
        let (own, mut members) =
            (hathi_config::python_text(&self.file.document["name"]), Vec::new());
        for (group, view) in &groups.views {
            let own = (*group == self.cluster.group).then_some(own.as_str());
            let first = self.first.view(*group).into_iter().flat_map(|it| &it.members);
            check_group(view, first.map(|it| it.name.as_str()).chain(own))
                .map_err(|why| line_about(*group, &why))?;
            members.extend(view.members.iter().map(|it| {
                (it, view.leader_name() == Some(&it.name), own == Some(it.name.as_str()))
            }));
        }
        members.sort_by_key(|&(_, is_leader, is_own)| match step {
            RotationStep::Confirm => !is_leader,
            RotationStep::Finish => is_own,
            RotationStep::Check | RotationStep::Prepare | RotationStep::Switch => !is_own,
        });

        // A witness must have finished before this node has, like every other node.
        let witnesses = witnesses(&groups.first().1);
        if step == RotationStep::Finish {
            self.tell_witnesses(&witnesses, step).await?;
        }
        let mut credentials = self.file.credentials();
        credentials.push(self.rotation.seed.text(&self.file.cluster));
        let request = Request::Rotate { rotation: self.rotation.clone(), step };
        for (member, is_leader, _) in members {
            let name = &member.name;
            let ask = async |wait: &mut Wait| {
                let by = Deadline::in_ms(STEP_LIMIT_MS);
                let response = ask_member(member, &credentials, &request, by).await?;
                let Response::NotYet(why) = response else { return Ok(Some(())) };
                if !wait.is_over() {
                    return Ok(None);
                }
                if is_leader {
                    return Err(format!("{name}: {why}; its log says why"));
                }
                // A delayed standby must not keep the old secret valid.
                let effect = "it accepts the old passwords until it has replayed the change";
                self.context.console.warn(format!("{name}: {why}; {effect}"));
                Ok(Some(()))
            };
            let limit_ms = if is_leader { STEP_LIMIT_MS } else { REPLAY_LIMIT_MS };
            Wait::every(POLL_INTERVAL).at_most(Duration::from_millis(limit_ms)).until(ask).await?;
        }
        match step {
            RotationStep::Check | RotationStep::Prepare => {
                self.tell_witnesses(&witnesses, step).await
            }
            RotationStep::Switch | RotationStep::Confirm | RotationStep::Finish => Ok(()),
        }
    }

    /// A witness has no secret and no REST API, so it gets the store's password through the store's port.
    async fn tell_witnesses(
        &self,
        witnesses: &[&StoreServer],
        step: RotationStep,
    ) -> Result<(), String> {
        let Some(DcsSection::Raft(raft)) = &self.context.config.dcs else { return Ok(()) };
        if raft.password.is_none() && !witnesses.is_empty() {
            return Err("a witness can take part only if the store has raft.password".to_owned());
        }
        let new = self.rotation.store_password();
        let old = raft.password.iter().chain(&raft.previous_password).find(|it| it.expose() != new);
        let passwords: Vec<String> = match step {
            RotationStep::Check => Vec::new(),
            RotationStep::Finish => vec![new.clone()],
            _ => old.map(|old| old.expose().to_owned()).into_iter().chain([new.clone()]).collect(),
        };
        for witness in witnesses {
            let failed =
                |why: &dyn std::fmt::Display| format!("the witness {}: {why}", witness.name);
            let section = RaftSection {
                self_addr: hathi_config::Address::parse(&witness.address, None)
                    .ok_or_else(|| failed(&"no address"))?,
                partner_addrs: Vec::new(),
                password: old.cloned(),
                previous_password: Some(Secret::new(&new)),
                ..raft.clone()
            };
            let scope = Scope::new(self.context.config.namespace(), &self.cluster.name);
            let store = hathi_stores::administer(&section, scope).map_err(|why| failed(&why))?;
            let told = store.set_witness_passwords(&passwords, self.cluster.deadline()).await;
            told.map_err(|why| failed(&CtlError::from(why)))?;
        }
        Ok(())
    }
}

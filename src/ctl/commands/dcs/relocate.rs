//! Moves a running cluster to another DCS.
//!
//! ```text
//! pause ─► save the records ─► copy them ─► the operator switches each agent ─► all are there ─► resume
//! ```
//! In a pause no agent stops or promotes a server, so it does no harm that the members are in two stores for a while.
//! The old store stays paused permanently, in case an agent returns to it. A file has the progress, because the old store
//! may lose its majority on the way, and an embedded new one exists only when all agents have arrived.

use super::confirm;
use super::snapshot::{Snapshot, read_file, write_file};
use crate::connection::{Cluster, Context};
use crate::console::shell_word;
use crate::model::cluster_health::{streaming_problems, vanished_members, working_leader};
use crate::model::dynamic_settings::is_paused;
use crate::operations::wait::Wait;
use crate::outcome::{CtlError, Outcome};
use hathi_config::{CtlConfig, DcsSection, DcsUrl, Environment};
use hathi_dcs::{ClusterView, Expect, Freshness, MemberName, Status};
use hathi_process::owner;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// `dcs move`
#[derive(Clone, Debug, clap::Args)]
pub struct MoveArguments {
    /// The new store: a URL such as etcd3://host:2379, or a file with its section
    #[arg(long, value_name = "URL|FILE")]
    pub to: String,
    /// File for the progress, with which the command goes on after an interruption [default: hathi-CLUSTER.move; for root in the home directory of the configuration's owner]
    #[arg(long, value_name = "FILE")]
    progress_file: Option<PathBuf>,
    /// Do not ask
    #[arg(long)]
    force: bool,
}

#[derive(Serialize, Deserialize)]
struct Progress {
    /// The kind and the servers of the new DCS.
    target: String,
    was_paused: bool,
    members: Vec<MemberName>,
    /// The records in the pause; `None` until all members are paused.
    saved: Option<(Snapshot, Status)>,
    is_copied: bool,
}

pub async fn run(
    context: &Context<'_>,
    source: &Cluster,
    arguments: &MoveArguments,
) -> Result<Outcome, CtlError> {
    let console = context.console;
    let (section, namespace) = read_target(&arguments.to, context.config.namespace())?;
    let target = context.connect_to(&section, &namespace, &source.name)?;
    let servers: Vec<_> =
        hathi_stores::servers(&section).await.iter().map(ToString::to_string).collect();
    let target_name =
        format!("{} at {} in /{}", section.name(), servers.join(", "), namespace.trim_matches('/'));
    let is_embedded = matches!(section, DcsSection::Raft(_));
    // Root's working directory is seldom one in which the new user may write.
    let directory = owner::assumed_user().map(|user| user.home.clone()).unwrap_or_default();
    let default = || directory.join(format!("hathi-{}.move", source.name));
    let file = arguments.progress_file.as_deref().map_or_else(default, owner::resolve);

    let mut progress: Progress = if file.exists() {
        read_file(&file, "dcs move")?
    } else {
        let view = source.load_view().await?;
        check_source(&view)?;
        check_target(context, &Snapshot::of(source, &view)?, &target, is_embedded).await?;
        let question = format!(
            "There is no automatic failover until you have switched each of the {} agents. Move {} to {target_name}?",
            view.members.len(),
            source.name
        );
        confirm(context, arguments.force, &question).await?;
        let members = view.members.iter().map(|member| member.name.clone()).collect();
        let progress = Progress {
            target: target_name.clone(),
            was_paused: is_paused(&view),
            members,
            saved: None,
            is_copied: false,
        };
        write_file(&file, &progress)?;
        progress
    };
    if progress.target != target_name {
        return Err(CtlError::refused(format!(
            "{}: a move to {} is under way; name that store, or delete the file",
            file.display(),
            progress.target
        )));
    }
    console.print_line(format!(
        "If this command is interrupted, run it again; its progress is in {}.",
        file.display()
    ));

    // If this node's file is changed already, both names mean the new DCS.
    if progress.saved.is_some() {
        match is_resumed(source).await {
            Some(true) if is_resumed(&target).await != Some(true) => {
                return Err(CtlError::refused(format!(
                    "{}: the cluster was resumed in the old store after this move began; put all nodes back there, delete \
                     the file, and begin again",
                    file.display()
                )));
            }
            Some(_) => {}
            // No refusal: an embedded store loses its majority during every move.
            None => console.print_notice(
                "The old store does not answer, so it is not checked that the cluster is still paused there.",
            ),
        }
    }

    let (snapshot, status) = match progress.saved.clone() {
        Some(saved) => saved,
        None => {
            set_pause(source, true).await?;
            let is_unpaused = |view: &ClusterView, name: &MemberName| {
                view.member(name).is_none_or(|it| !it.data.pause)
            };
            let view =
                wait_for_members(context, source, &progress.members, "to pause", is_unpaused).await;
            check_source(&view)?;
            (Snapshot::of(source, &view)?, view.status)
        }
    };
    progress.saved = Some((snapshot.clone(), status.clone()));
    write_file(&file, &progress)?;

    if !progress.is_copied && !is_embedded {
        let view = target.load_view().await?;
        snapshot.check_fits(&target, &view)?;
        if view.members.is_empty() {
            // An earlier stay of this cluster may have left `sync` or `failover`.
            target.dcs.delete_cluster(target.deadline()).await?;
            snapshot.write_to(&target, &ClusterView::default()).await?;
            // The status record names the slots that the leader keeps for members that have not arrived yet.
            target.dcs.write_status(&status, Expect::Anything, target.deadline()).await?;
        }
        progress.is_copied = true;
        write_file(&file, &progress)?;
    }
    console.print_line(instructions(&section, &source.name));
    let view = wait_for_members(
        context,
        &target,
        &progress.members,
        "to appear in the new store, and for a leader there",
        is_missing,
    )
    .await;
    if !progress.is_copied {
        snapshot.write_to(&target, &view).await?;
        progress.is_copied = true;
        write_file(&file, &progress)?;
    }
    set_pause(&target, progress.was_paused).await?;
    owner::act_as_owner_of(&file, || std::fs::remove_file(&file))
        .map_err(|why| CtlError::refused(format!("{}: {why}", file.display())))?;
    let state = if progress.was_paused { "is still paused" } else { "is resumed" };
    console.print_line(format!("{} has moved to {target_name}, and {state}.", source.name));
    Ok(Outcome::Done)
}

/// Returns the new DCS and its namespace, which is `old_namespace` unless `to` names one. The variables of the
/// environment describe the old DCS, and are not read.
fn read_target(to: &str, old_namespace: &str) -> Result<(DcsSection, String), CtlError> {
    let url =
        to.contains("://").then(|| DcsUrl::parse(to)).transpose().map_err(CtlError::refused)?;
    let file = url.is_none().then_some(Path::new(to));
    let loaded = hathi_config::load_ctl(
        file,
        &Environment::new(),
        url.as_ref(),
        hathi_stores::COMPILED_STORES,
    );
    let CtlConfig { dcs, given_namespace, .. } =
        loaded.map_err(|why| CtlError::refused(format!("--to: {why}")))?;
    let section =
        dcs.ok_or_else(|| CtlError::refused(format!("--to: {to} has no section of a store")))?;
    Ok((section, given_namespace.unwrap_or_else(|| old_namespace.to_owned())))
}

/// An agent knows of the pause from a file in its data directory, so each member must have one, and be there.
fn check_source(view: &ClusterView) -> Result<(), CtlError> {
    let mut problems = Vec::from_iter(working_leader(view).err());
    problems.extend(streaming_problems(view).into_iter().chain(vanished_members(view)));
    match problems.first() {
        Some(problem) => {
            Err(CtlError::refused(format!("{problem}; a move needs a healthy cluster")))
        }
        None => Ok(()),
    }
}

async fn check_target(
    context: &Context<'_>,
    snapshot: &Snapshot,
    target: &Cluster,
    is_embedded: bool,
) -> Result<(), CtlError> {
    let view = match target.load_view().await {
        // The embedded store starts when the agents arrive.
        Err(_) if is_embedded => {
            context.console.print_notice(
                "The new store does not answer yet, so it is not checked that it is empty.",
            );
            ClusterView::default()
        }
        other => other?,
    };
    snapshot.check_fits(target, &view)?;
    match view.members.first() {
        Some(member) => {
            Err(CtlError::refused(format!("--to: {} runs in that store already", member.name)))
        }
        None => Ok(()),
    }
}

/// True until the member is in the new DCS, and the leader has written its own copies of `initialize` and `config`
/// there. If this command wrote them first, it would race with the leader, whose late `config` would
/// pause the cluster again.
fn is_missing(view: &ClusterView, name: &MemberName) -> bool {
    let has_records = view.system_id().is_some() && view.config.is_some();
    view.member(name).is_none() || view.is_unlocked() || !has_records
}

/// True if this DCS has a leader that is not paused. `None`: it does not answer at once.
async fn is_resumed(cluster: &Cluster) -> Option<bool> {
    let view = cluster.dcs.load(Freshness::Latest, hathi_dcs::Deadline::in_ms(3_000)).await;
    view.ok().map(|view| has_unpaused_leader(&view))
}

/// In a new store the leader takes its lock before it writes `config`. Until then the store says nothing of the pause.
fn has_unpaused_leader(view: &ClusterView) -> bool {
    !view.is_unlocked() && view.config.is_some() && !is_paused(view)
}

async fn set_pause(cluster: &Cluster, pause: bool) -> Result<(), CtlError> {
    let change = |config: &mut serde_json::Map<_, _>, view: &ClusterView| {
        match (is_paused(view), pause) {
            (false, true) => config.insert("pause".to_owned(), true.into()),
            (true, false) => config.shift_remove("pause"),
            (true, true) | (false, false) => None,
        };
    };
    cluster.change_config(change).await
}

/// Waits as long as it takes, because a person is at work, and tells each change.
async fn wait_for_members(
    context: &Context<'_>,
    cluster: &Cluster,
    members: &[MemberName],
    what: &str,
    is_awaited: impl Fn(&ClusterView, &MemberName) -> bool,
) -> ClusterView {
    let look = async |wait: &mut Wait| {
        let view =
            cluster.dcs.load(Freshness::Latest, cluster.deadline()).await.unwrap_or_default();
        let awaited: Vec<_> =
            members.iter().filter(|name| is_awaited(&view, name)).map(MemberName::as_str).collect();
        if awaited.is_empty() {
            return Some(view);
        }
        let absent: Vec<_> =
            awaited.iter().copied().filter(|name| view.member(&(*name).into()).is_none()).collect();
        let line = format!(
            "Waiting for {} {what}",
            if absent.is_empty() { awaited } else { absent }.join(", ")
        );
        if wait.is_new(&line) {
            context.console.print_line(line);
        }
        None
    };
    Wait::every(POLL_INTERVAL).until_some(look).await
}

fn instructions(section: &DcsSection, cluster: &str) -> String {
    let particulars = match section {
        DcsSection::Raft(_) => {
            ", with its own self_addr, all others in partner_addrs, and an empty data_dir"
        }
        _ => "",
    };
    format!(
        "The cluster is paused. Follow these steps on each node, beginning with the standbys:\n\
         1. In the configuration file, replace the section of the old store with `{}`{particulars}.\n\
         2. Replace the agent, which leaves PostgreSQL running: systemctl kill --kill-who=main -s USR2 hathi@{}\n\
         If the old store has a witness, stop it last. Make no other changes until the move has finished.",
        section.name(),
        shell_word(cluster)
    )
}

#[cfg(test)]
mod tests {
    use crate::connection::Cluster;
    use crate::model::cluster_health::tests::cluster;
    use futures::stream::BoxStream;
    use hathi_dcs::{
        Change, ClusterView, Dcs, DcsError, Deadline, Expect, Freshness, Record, Status, Timing,
        Version,
    };
    use serde_json::{Value, json};
    use std::sync::{Arc, Mutex};
    use std::time::Duration;

    /// A store in which a member's write comes before the first write of the command. It keeps each attempt.
    #[derive(Default)]
    struct ContestedStore(Mutex<Vec<Value>>);

    #[async_trait::async_trait]
    impl Dcs for ContestedStore {
        async fn load(&self, _: Freshness, _: Deadline) -> Result<ClusterView, DcsError> {
            let ttl = 30 + self.0.lock().unwrap().len();
            Ok(cluster(&[("config", Some(json!({"ttl": ttl})))]))
        }
        async fn write(
            &self,
            record: Record<'_>,
            _: Expect,
            _: Deadline,
        ) -> Result<Version, DcsError> {
            let Record::Config(config) = record else { unreachable!() };
            let mut attempts = self.0.lock().unwrap();
            attempts.push(json!(config));
            if attempts.len() == 1 {
                Err(DcsError::Conflict { key: "config".into() })
            } else {
                Ok(Version(3))
            }
        }
        fn kind(&self) -> &'static str {
            "test"
        }
        fn set_timing(&self, _: Timing) {}
        fn watch(&self) -> BoxStream<'static, Change> {
            unreachable!()
        }
        async fn acquire_leader(&self, _: Deadline) -> Result<(), DcsError> {
            unreachable!()
        }
        async fn take_leader(&self, _: Deadline) -> Result<(), DcsError> {
            unreachable!()
        }
        async fn renew_leader(&self, _: Deadline) -> Result<(), DcsError> {
            unreachable!()
        }
        async fn rewrite_leader(&self, _: Deadline) -> Result<(), DcsError> {
            unreachable!()
        }
        async fn revoke_leader(&self, _: Version, _: Deadline) -> Result<(), DcsError> {
            unreachable!()
        }
        async fn release_leader(&self, _: Option<&Status>, _: Deadline) -> Result<(), DcsError> {
            unreachable!()
        }
        async fn delete_initialize(&self, _: Deadline) -> Result<(), DcsError> {
            unreachable!()
        }
        async fn delete_sync(&self, _: Expect, _: Deadline) -> Result<(), DcsError> {
            unreachable!()
        }
        async fn delete_cluster(&self, _: Deadline) -> Result<(), DcsError> {
            unreachable!()
        }
    }

    #[tokio::test]
    async fn the_pause_is_written_again_after_a_conflict() {
        let store = Arc::new(ContestedStore::default());
        let cluster = Cluster::new("main".into(), store.clone(), Duration::from_secs(10));
        assert_eq!(super::set_pause(&cluster, true).await, Ok(()));
        assert_eq!(store.0.lock().unwrap()[1], json!({"ttl": 31, "pause": true}));
    }

    #[test]
    fn a_namespace_that_is_named_counts_even_if_it_is_the_default() {
        for (path, expected) in [("/service", "service"), ("/other", "other"), ("", "old")] {
            let (_, namespace) =
                super::read_target(&format!("raft://127.0.0.1:2222{path}"), "old").unwrap();
            assert_eq!(namespace, expected);
        }
    }

    #[test]
    fn a_move_waits_for_the_records_of_the_leader() {
        let complete = cluster(&[]);
        let name = "p2".into();
        assert!(!super::is_missing(&complete, &name));
        let mut views = [complete.clone(), complete.clone(), complete];
        (views[0].initialize, views[1].config, views[2].leader) = (None, None, None);
        assert!(views.iter().all(|view| super::is_missing(view, &name)));
    }

    #[test]
    fn a_store_without_a_configuration_is_not_resumed() {
        let mut view = cluster(&[]);
        assert!(super::has_unpaused_leader(&view));
        view.config = None;
        assert!(!super::has_unpaused_leader(&view));
    }
}

//! Shows many clusters, with one line for each.

use super::health::{self, Health};
use crate::connection::{Context, node_files};
use crate::model::groups::{exists, label};
use crate::outcome::{CtlError, Outcome};
use futures::stream::{self, StreamExt};
use hathi_dcs::{CitusGroup, ClusterView};
use hathi_rest::survival::SurvivalDocument;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;

/// Number of the clusters that are read at the same time. ZooKeeper limits the connections of one machine.
const PARALLEL_READS: usize = 16;
/// Time for a cluster of this machine beside that for its store: the start of a process, and the answers of the members.
const MEMBERS_LIMIT: Duration = Duration::from_secs(30);

/// `clusters`
#[derive(Clone, Debug, clap::Args)]
pub struct ClustersArguments {
    /// Names of clusters [default: all of this machine, or with -c or -d all of that store]
    cluster_names: Vec<String>,
}

/// The state of one cluster, or of one Citus group.
#[derive(Serialize, Deserialize)]
struct Row {
    name: String,
    group: Option<u32>,
    health: Health,
    leader: Option<String>,
    /// The first finding, or else the members.
    summary: String,
    findings: Vec<String>,
}

impl Row {
    fn new(
        name: &str,
        group: Option<CitusGroup>,
        view: &ClusterView,
        health: Health,
        findings: Vec<String>,
    ) -> Self {
        let first = findings.first().and_then(|it| it.lines().next());
        let summary = first.map_or_else(|| health::summary(view), str::to_owned);
        let leader = view.leader_name().map(ToString::to_string);
        Self {
            name: name.to_owned(),
            group: group.map(|it| it.0),
            health,
            leader,
            summary,
            findings,
        }
    }

    fn of_records(name: &str, group: Option<CitusGroup>, view: &ClusterView) -> Self {
        let (health, findings) = health::assess_health(view, &SurvivalDocument::of(view));
        Self::new(name, group, view, health, findings)
    }

    fn unknown(name: &str, why: impl ToString) -> Vec<Self> {
        vec![Self::new(name, None, &ClusterView::default(), Health::Unknown, vec![why.to_string()])]
    }

    fn label(&self) -> String {
        label(&self.name, self.group.map(CitusGroup))
    }
}

/// Runs the command. Its exit code is that of `health` for the worst cluster.
pub async fn run(context: &Context<'_>, arguments: &ClustersArguments) -> Outcome {
    let (console, names) = (context.console, &arguments.cluster_names);
    let found = match (context.has_store() || context.config_file.is_some(), names.is_empty()) {
        (false, _) => Ok(read_machine(context, names).await),
        (true, false) => Ok(read_each(names, |name| examine(context, name)).await),
        (true, true) => read_store(context).await,
    };
    let mut rows = match found {
        Ok(rows) if !rows.is_empty() => rows,
        other => {
            let none = CtlError::refused(
                "no cluster was found; name a store and its namespace with -c or -d",
            );
            console.print_notice(format!("Error: {}", other.err().unwrap_or(none)));
            return Health::Unknown.outcome();
        }
    };
    rows.sort_by(|a, b| (b.health, &a.name, a.group).cmp(&(a.health, &b.name, b.group)));
    let width = rows.iter().map(|row| row.label().len()).max().unwrap_or_default().min(80);
    let lines = rows.iter().map(|row| {
        let health = json!(row.health).as_str().unwrap_or_default().to_owned();
        format!("{:width$}  {health:9}  {}", row.label(), row.summary).replace('\n', " ")
    });
    console.print_line(Vec::from_iter(lines).join("\n"));
    console.set_json_field("clusters", json!(rows));
    rows[0].health.outcome()
}

async fn read_each<T, F: Future<Output = Vec<Row>>>(
    items: impl IntoIterator<Item = T>,
    read: impl Fn(T) -> F,
) -> Vec<Row> {
    stream::iter(items).map(read).buffer_unordered(PARALLEL_READS).concat().await
}

/// Judges a cluster as `health` does.
async fn examine(context: &Context<'_>, name: &str) -> Vec<Row> {
    let groups = match async { context.connect(name).await?.load_groups().await }.await {
        Ok(groups) => groups,
        Err(why) => return Row::unknown(name, why),
    };
    read_each(groups.views, |(group, view)| async move {
        // A witness has no authority with which to verify the members.
        let is_witness = context.config_file.is_some()
            && context.config.own_api.is_none()
            && context.config.ctl.cacert.is_none()
            && matches!(context.config.dcs, Some(hathi_config::DcsSection::Raft(_)));
        if is_witness {
            return vec![Row::of_records(name, group, &view)];
        }
        let verdict = health::examine(context, &view).await;
        vec![Row::new(name, group, &view, verdict.health, verdict.findings)]
    })
    .await
}

/// Judges the clusters by their records, because the members of each have certificates of another authority.
async fn read_store(context: &Context<'_>) -> Result<Vec<Row>, CtlError> {
    let own = context.cluster_name(None).ok();
    let store = context.connect(own.as_deref().unwrap_or("main")).await?;
    let clusters = store.read(store.dcs.list_clusters(store.deadline())).await?;
    if clusters.is_empty() {
        return Ok(read_each(own, |_| examine(context, &store.name)).await);
    }
    context.console.print_notice(
        "Only the store was read; `health` also asks the members for their problems.",
    );
    let context = &context.without_group();
    let rows = read_each(clusters, |((name, group), view)| async move {
        let views = match view {
            Some(view) => vec![(group, view)],
            None => match async { context.connect(&name).await?.load_groups().await }.await {
                Ok(groups) => groups.views,
                Err(why) => return Row::unknown(&name, why),
            },
        };
        views
            .iter()
            .filter(|(_, view)| exists(view))
            .map(|(group, view)| Row::of_records(&name, *group, view))
            .collect()
    });
    Ok(rows.await)
}

async fn read_machine(context: &Context<'_>, names: &[String]) -> Vec<Row> {
    let files = node_files::list(node_files::DIRECTORY.as_ref()).into_iter();
    let mut files = Vec::from_iter(files.map(|file| (node_files::cluster_of(&file), file)));
    files.retain(|(name, _)| names.is_empty() || names.contains(name));
    let mut rows = read_each(&files, |(name, file)| read_file(context, name, file)).await;
    for name in names.iter().filter(|name| files.iter().all(|it| it.0 != **name)) {
        rows.extend(Row::unknown(
            name,
            "this machine has no node of it; name its store with -c or -d",
        ));
    }
    rows
}

/// Examines a cluster in a process of its own, which becomes the owner of the file.
async fn read_file(context: &Context<'_>, name: &str, file: &Path) -> Vec<Row> {
    let mut command = tokio::process::Command::new("/proc/self/exe");
    let limit = format!("--time-limit={}", context.limit.as_secs_f64());
    command.args(["ctl", "-c"]).arg(file).args(["clusters", "--json", &limit, "--", name]);
    let output = command.stdin(std::process::Stdio::null()).kill_on_drop(true).output();
    let Ok(Ok(output)) = tokio::time::timeout(context.limit + MEMBERS_LIMIT, output).await else {
        return Row::unknown(
            name,
            format!("no answer from `hathi ctl -c {} health`", file.display()),
        );
    };
    let answer: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    Vec::deserialize(&answer["clusters"])
        .unwrap_or_else(|_| Row::unknown(name, String::from_utf8_lossy(&output.stderr)))
}

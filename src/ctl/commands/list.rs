//! Shows the members of a cluster.

use crate::connection::{Cluster, ClusterChanges, Context};
use crate::console::Console;
use crate::model::failover_time;
use crate::model::groups::{Groups, line_about};
use crate::outcome::{CtlError, Outcome};
use crate::output::Format;
use crate::output::cluster_document::group_documents;
use crate::output::cluster_table::{self, Layout};
use crate::reports::cluster_report::{ClusterReport, Questions};
use crate::reports::{reported_problem, roll_call};
use chrono::Local;
use futures::future::{join_all, try_join_all};
use hathi_dcs::ClusterView;
use hathi_rest::survival::SurvivalDocument;
use serde_json::Value;
use std::io::{self, IsTerminal};
use std::time::Duration;
use tokio::time::Instant;

/// Time between two rounds with `-W`, in seconds.
const DEFAULT_INTERVAL: f64 = 2.0;
/// Shortest time between two rounds, in seconds.
const MIN_INTERVAL: f64 = 0.1;

/// `list`
#[derive(Clone, Debug, clap::Args)]
pub struct ListArguments {
    /// Names of clusters [default: scope of the configuration]
    cluster_names: Vec<String>,
    /// Show all columns
    #[arg(short = 'e', long)]
    extended: bool,
    /// Print the time first
    #[arg(short = 't', long)]
    timestamp: bool,
    /// Show only the members of this site
    #[arg(long)]
    site: Option<String>,
    /// Output format
    #[arg(short = 'f', long, value_enum, default_value = "pretty")]
    format: Format,
    /// Show it again every 2 seconds
    #[arg(short = 'W')]
    refresh: bool,
    /// Show it again every so many seconds
    #[arg(short = 'w', long, value_name = "SECONDS")]
    watch: Option<f64>,
}

/// Runs the command.
pub async fn run(context: &Context<'_>, arguments: &ListArguments) -> Result<Outcome, CtlError> {
    let listing = Listing {
        layout: Layout::Members(arguments.format),
        extended: arguments.extended,
        timestamp: arguments.timestamp,
        site: arguments.site.as_deref(),
    };
    let interval = watch_interval(arguments.refresh, arguments.watch);
    print_clusters(context, &arguments.cluster_names, listing, interval).await
}

/// What is shown of each cluster.
#[derive(Clone, Copy, Debug)]
pub struct Listing<'a> {
    pub layout: Layout,
    pub extended: bool,
    pub timestamp: bool,
    /// Only the members of this site are shown.
    pub site: Option<&'a str>,
}

impl Listing<'_> {
    fn tables(self, clusters: &[Groups]) -> String {
        let tables = clusters.iter().map(|groups| {
            let mut table = cluster_table::text(groups, self.layout, self.extended, self.site);
            for (group, view) in &groups.views {
                let lines = survival_lines(&groups.cluster_name, view, self.layout);
                table.extend(lines.iter().map(|line| format!("\n {}", line_about(*group, line))));
            }
            table
        });
        tables.collect::<Vec<_>>().join("\n")
    }

    /// Puts the time before the tables if the operator wants it.
    fn with_time(self, tables: &str) -> String {
        if self.timestamp {
            format!("{}\n{tables}", Local::now().format("%Y-%m-%d %H:%M:%S"))
        } else {
            tables.to_owned()
        }
    }
}

/// Returns the last lines of the footer. The output for programs, and that for a cluster in which only
/// Patroni runs, remain patronictl's to the letter.
fn survival_lines(cluster_name: &str, view: &ClusterView, layout: Layout) -> Vec<String> {
    if !layout.is_pretty() || !has_hathi(view) {
        return Vec::new();
    }
    [vec![SurvivalDocument::of(view).summary], failover_time::lines(cluster_name, view)].concat()
}

/// Returns a warning if members may be dead whose records do not show it.
fn doubt_line(view: &ClusterView, silent: &[String]) -> Option<String> {
    (!silent.is_empty() && has_hathi(view)).then(|| {
        let doubt = match SurvivalDocument::of(view).failures {
            0 => "The table may be out of date",
            _ => "The cluster may survive fewer failures",
        };
        format!("{doubt}: no answer from {}", silent.join(", "))
    })
}

fn has_hathi(view: &ClusterView) -> bool {
    view.members.iter().any(|member| member.data.agent.is_some())
}

/// Returns the time between two rounds; `None`: the result is shown once.
pub fn watch_interval(refresh: bool, watch: Option<f64>) -> Option<Duration> {
    let seconds = watch.filter(|seconds| *seconds > 0.0).or(refresh.then_some(DEFAULT_INTERVAL))?;
    Some(Duration::from_secs_f64(seconds.clamp(MIN_INTERVAL, 1e9)))
}

/// Shows clusters, once or until the operator interrupts it.
pub async fn print_clusters(
    context: &Context<'_>,
    names: &[String],
    listing: Listing<'_>,
    interval: Option<Duration>,
) -> Result<Outcome, CtlError> {
    let console = context.console;
    context.check_unambiguous()?;
    let mut names = names.to_vec();
    if names.is_empty() {
        let Ok(name) = context.cluster_name(None) else {
            console.warn(format!(
                "Listing members: No cluster names were provided{}",
                crate::connection::node_files::hint()
            ));
            return Ok(Outcome::Done);
        };
        names.push(name);
    }
    let clusters =
        try_join_all(names.iter().map(|it| roll_call::read(context, it, context.connect(it))))
            .await?;
    let Some(interval) = interval else {
        let views = load_views(context, &clusters).await?;
        if console.is_json() {
            let documents = views.iter().flat_map(|groups| group_documents(groups, listing.site));
            console.set_json_field("clusters", documents.collect::<Value>());
        } else if listing.layout.is_pretty() {
            for (at, groups) in views.iter().enumerate() {
                let table =
                    cluster_table::text(groups, listing.layout, listing.extended, listing.site);
                console.print_line(if at == 0 { listing.with_time(&table) } else { table });
                print_problems(context, groups, listing.layout).await;
            }
        } else {
            // The other formats are for programs that expect patronictl's output to the letter.
            console.print_line(listing.with_time(&listing.tables(&views)));
        }
        return Ok(Outcome::Done);
    };
    if console.is_json() {
        let why = "--json prints one document at the end, and a watch has none: use -f json";
        return Err(CtlError::Usage(why.to_owned()));
    }
    watch(context, &clusters, listing, interval).await
}

/// Asks the members of all groups at the same time, and prints what they report.
async fn print_problems(context: &Context<'_>, groups: &Groups, layout: Layout) {
    let questions = Questions::Problems(reported_problem::SHORT_TIMEOUT);
    let requests = groups
        .views
        .iter()
        .map(|(_, view)| ClusterReport::collect(&context.members, view, &view.members, questions));
    for ((group, view), report) in groups.views.iter().zip(join_all(requests).await) {
        let reported = reported_problem::describe(&report);
        let mut survival = survival_lines(&groups.cluster_name, view, layout);
        survival.retain(|_| !reported.tells_risk);
        let doubt = doubt_line(view, &reported.silent);
        for line in survival.iter().chain(&doubt).chain(&reported.known) {
            context.console.print_line(format!(" {}", line_about(*group, line)));
        }
    }
}

async fn load_views(context: &Context<'_>, clusters: &[Cluster]) -> Result<Vec<Groups>, CtlError> {
    try_join_all(clusters.iter().map(|it| roll_call::read(context, &it.name, it.load_groups())))
        .await
}

/// Shows the clusters again after each change, and at least once a round. After the first round an unreachable DCS
/// does not end it: the operator may be waiting for its return.
async fn watch(
    context: &Context<'_>,
    clusters: &[Cluster],
    listing: Listing<'_>,
    interval: Duration,
) -> Result<Outcome, CtlError> {
    let mut changes = ClusterChanges::of(clusters);
    let screen = Screen { console: context.console, is_terminal: io::stdout().is_terminal() };
    let mut last_tables = listing.tables(&load_views(context, clusters).await?);
    screen.paint(&listing.with_time(&last_tables));
    let mut next_round = Instant::now() + interval;
    // An error is on the screen, which the next answer replaces even if it tells nothing new.
    let mut is_outdated = false;
    loop {
        changes.next(next_round).await;
        let is_due = Instant::now() >= next_round;
        if is_due {
            next_round = Instant::now() + interval;
        }
        match load_views(context, clusters).await {
            Ok(views) => {
                let tables = listing.tables(&views);
                if is_due || is_outdated || tables != last_tables {
                    screen.paint(&listing.with_time(&tables));
                    last_tables = tables;
                }
                is_outdated = false;
            }
            Err(error) => {
                screen.paint_error(&last_tables, &error);
                is_outdated = true;
            }
        }
    }
}

/// Where a watch shows its rounds: in place on a terminal, else one after the other.
struct Screen<'a> {
    console: &'a Console,
    is_terminal: bool,
}

impl Screen<'_> {
    fn paint(&self, text: &str) {
        if self.is_terminal {
            self.console.print(&in_place(text));
        } else {
            self.console.print_line(text);
        }
    }

    fn paint_error(&self, last_tables: &str, error: &CtlError) {
        if self.is_terminal {
            self.console
                .print(&in_place(&format!("{last_tables}\n\nThis is out of date: {error}")));
        } else {
            self.console.warn(error.to_string());
        }
    }
}

/// Replaces what the terminal shows without clearing it first, which would flicker.
fn in_place(text: &str) -> String {
    const HOME: &str = "\x1b[H";
    const CLEAR_LINE_END: &str = "\x1b[K";
    const CLEAR_BELOW: &str = "\x1b[J";
    let lines: String = crate::console::escape_controls(text)
        .lines()
        .map(|line| format!("{line}{CLEAR_LINE_END}\n"))
        .collect();
    format!("{HOME}{lines}{CLEAR_BELOW}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster_health::tests::complete_cluster;

    #[test]
    fn the_footer_tells_the_failures_that_are_survived() {
        let mut view = complete_cluster(&[]);
        assert_eq!(survival_lines("s", &view, Layout::Topology), [""; 0], "only Patroni runs");
        let agent = serde_json::json!({"volume": "v", "mount": "m"});
        view.members[1].data.agent = serde_json::from_value(agent).ok();
        let line = survival_lines("s", &view, Layout::Members(Format::Pretty)).remove(0);
        assert_eq!(line, "The cluster survives 2 failures (may lose commits, store not counted)");
        assert_eq!(survival_lines("s", &view, Layout::Members(Format::Tsv)), [""; 0]);
        assert_eq!(doubt_line(&view, &[]), None);
        assert!(doubt_line(&view, &["p3".to_owned()]).unwrap().ends_with("no answer from p3"));
        view.members.truncate(2);
        view.members[1].data.state = None;
        assert!(doubt_line(&view, &["p2".to_owned()]).unwrap().starts_with("The table may be"));
    }

    #[test]
    fn rounds_and_their_place() {
        let seconds =
            |refresh, watch| watch_interval(refresh, watch).map(|interval| interval.as_secs_f64());
        assert_eq!(seconds(false, None), None);
        assert_eq!(seconds(true, None), Some(2.0));
        assert_eq!(seconds(true, Some(0.5)), Some(0.5));
        assert_eq!(seconds(true, Some(0.0)), Some(2.0));
        assert_eq!(seconds(false, Some(0.0)), None);
        assert_eq!(seconds(false, Some(f64::NAN)), None);
        assert_eq!(in_place("a\nb"), "\x1b[Ha\x1b[K\nb\x1b[K\n\x1b[J");
    }
}

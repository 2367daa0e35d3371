//! The options of `hathi init` for backups: `--backup` and `--from-backup`.
//!
//! The backup tool and PostgreSQL run in a second process, which has become the agent's user. It gets the node's file in
//! its environment, prints the completed file, and undoes its work when its standard input ends.

use super::plan::{EMBEDDED, NodePlan};
use super::{InitArgs, adopt, citus};
use anyhow::{Context, anyhow, bail, ensure};
use chrono::{DateTime, Utc};
use hathi_config::{BackupTool, RECOVERY_PARAMETERS, Repository, default_retention_days};
use hathi_ctl::console::{Console, escape_controls};
use hathi_dcs::{CitusGroup, Timeline};
use hathi_model::restore::{RestorePoint, RestoreTarget};
use hathi_postgres::PostgresSettings;
use hathi_postgres::data_dir::agent_files::CLIENTS_FILE;
use hathi_postgres::data_dir::atomic_files::linked_directories;
use hathi_postgres::data_dir::cluster_notes::{ClientsNote, read_note};
use hathi_postgres::data_dir::old_data;
use hathi_postgres::repository::{
    self, BackupError, Range, SharedPoint, Wanted, format_time, verification,
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

const CONFIGURATION_VARIABLE: &str = "PATRONI_CONFIGURATION";
/// Time in which an original that still runs accepts a connection.
const CONNECT_LIMIT: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, clap::Args, Serialize, Deserialize)]
#[command(next_help_heading = "Backups")]
pub struct BackupArgs {
    /// Archive WAL, take backups and verify them: a directory that all nodes share, or s3://BUCKET/PATH?region=REGION&endpoint=URL
    #[arg(long, value_name = "REPOSITORY", conflicts_with = "witness")]
    pub backup: Option<String>,
    /// The program that uses the repository [default: pgbackrest]
    #[arg(long, value_name = "TOOL", value_parser = ["pgbackrest", "barman"])]
    pub backup_tool: Option<String>,
    /// Restore the data and the dynamic configuration from this repository; other nodes join afterwards
    #[arg(long, value_name = "REPOSITORY", conflicts_with = "take_over")]
    pub from_backup: Option<String>,
    /// What the restored cluster is [default: ask]
    #[arg(long, value_enum, requires = "from_backup")]
    purpose: Option<Purpose>,
    /// The name of the original [default: that of this cluster, or else the only one in the repository]
    #[arg(long, value_name = "NAME", requires = "from_backup")]
    from_cluster: Option<String>,
    /// The point in time: 2026-08-01T12:00+00:00, 'yesterday 03:00' or '2 hours ago' [default: the end of the archive]
    #[arg(long, requires = "from_backup", value_parser = hathi_ctl::parse_restore_time)]
    time: Option<DateTime<Utc>>,
    /// The timeline to follow [default: the newest]
    #[arg(long, requires = "from_backup")]
    timeline: Option<u32>,
    /// The backup to begin with [default: the last one before that time]
    #[arg(long, value_name = "NAME", requires = "from_backup")]
    backup_name: Option<String>,
    /// End at a missing or damaged file of the archive, and give up the later commits
    #[arg(long, requires = "from_backup", conflicts_with = "time")]
    accept_gap: bool,
    /// Only restore the data, as this user, for the node whose --file exists already. The Helm chart uses it.
    #[arg(long, hide = true, requires_all = ["file", "purpose"])]
    pub data_only: bool,
    /// For a worker of Citus: the point to which its coordinator was restored.
    #[arg(skip)]
    point: Option<RestorePoint>,
}

impl BackupArgs {
    pub fn with_point(&self, point: Option<RestorePoint>) -> Self {
        Self { point, time: point.map(|it| it.0).or(self.time), ..self.clone() }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
enum Purpose {
    /// The original is lost, and this cluster continues its archive and its backups
    Rebuild,
    /// The original runs on, and this cluster only reads its repository
    Copy,
}

/// The work of the second process.
#[derive(Serialize, Deserialize)]
struct Step {
    options: BackupArgs,
    cluster: String,
    group: Option<CitusGroup>,
    /// The cluster may have written to its repository already.
    is_joining: bool,
    has_external_store: bool,
    /// The number of the lines of `pg_hba` for `--clients`, which are the last ones.
    clients: usize,
}

/// Returns the options with the answer to the question that has no default.
pub async fn complete(args: &InitArgs) -> anyhow::Result<InitArgs> {
    let mut args = args.clone();
    let options = &mut args.backup;
    ensure!(
        options.backup.is_none() || !matches!(args.join, Some(Some(_))),
        "--backup: a node that joins gets the repository of its cluster; `hathi ctl backup --repository` changes that"
    );
    ensure!(
        options.time.is_none() || args.join.is_none(),
        "--time: a worker is restored to the point of its coordinator; leave the option out"
    );
    if options.from_backup.is_some() && options.purpose.is_none() {
        let missing = "--from-backup: add --purpose rebuild if the original is lost, or --purpose copy if it runs on";
        ensure!(!args.yes, missing);
        let question = "A rebuild replaces a lost cluster, and writes to its repository. A copy runs beside the original.\n\
                        Which is this (rebuild, copy)";
        let answer = Console::default().ask(question, None).await.unwrap_or_default();
        options.purpose = Some(clap::ValueEnum::from_str(&answer, true).ok().context(missing)?);
    }
    ensure!(
        args.citus_group.is_none() || options.purpose != Some(Purpose::Copy),
        "--purpose copy: a copy of a Citus group could act on the original's workers; `hathi ctl backup --verify` tests a backup"
    );
    if options.purpose == Some(Purpose::Rebuild) && options.backup.is_none() && args.join.is_none()
    {
        options.backup.clone_from(&options.from_backup);
    }
    for (option, text) in [("--from-backup", &options.from_backup), ("--backup", &options.backup)] {
        let parsed =
            text.as_ref().map(|it| Repository::parse(it, options.backup_tool.as_deref(), "main"));
        parsed.transpose().map_err(|why| anyhow!("{option}: {why}"))?;
    }
    Ok(args)
}

/// Checks the repositories, restores the data if that is asked for, and returns the node's file with what follows. After
/// a rebuild it also returns how clients reached the original.
pub async fn prepare(
    plan: &NodePlan<'_>,
    mut text: String,
    is_joining: bool,
) -> anyhow::Result<(String, Option<ClientsNote>)> {
    let options = plan.args.backup.clone();
    if let Some(location) = &options.backup {
        let edited = hathi_config::with_repository(
            &text,
            location,
            options.backup_tool.as_deref(),
            default_retention_days(),
        );
        text = edited.context("--backup")?;
    }
    if options.from_backup.is_none() && adopt::parse(&text)?["backup"]["repository"].is_null() {
        return Ok((text, None));
    }
    let step = Step {
        options,
        cluster: plan.cluster.clone(),
        group: plan.args.citus_group,
        is_joining,
        has_external_store: plan.store != EMBEDDED,
        clients: plan.clients.len(),
    };
    let mut command = tokio::process::Command::new("/proc/self/exe");
    command
        .args(["init", "--backup-step", &serde_json::to_string(&step)?])
        .env(CONFIGURATION_VARIABLE, text);
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).current_dir("/").spawn()?;
    let _held = child.stdin.take();
    let answer: Result<_, String> = serde_json::from_slice(&child.wait_with_output().await?.stdout)
        .context("the work on the repository was interrupted")?;
    answer.map_err(|why| anyhow!("nothing was written: {}", escape_controls(&why)))
}

/// Is the second process.
pub fn serve(step: &str) -> anyhow::Result<()> {
    let (step, text): (Step, _) =
        (serde_json::from_str(step)?, std::env::var(CONFIGURATION_VARIABLE)?);
    let settings = load_settings(None)?;
    let result = run_step(&step, &settings, text, async {
        // The first process ends at these, and this one must clean up then.
        let _caught =
            [SignalKind::interrupt(), SignalKind::hangup(), SignalKind::terminate()].map(signal);
        hathi_ctl::console::read_line(std::io::stdin()).await
    })?;
    let original: Option<ClientsNote> = (step.options.purpose == Some(Purpose::Rebuild))
        .then(|| read_note(&settings.data_dir, CLIENTS_FILE).unwrap_or_default());
    // Only a first process that has ended does not read this.
    let _ = serde_json::to_writer(std::io::stdout(), &result.map(|text| (text, original)));
    Ok(())
}

/// Runs `--data-only`. If a signal ends it, the caller removes the data directory.
pub fn restore_data(args: &InitArgs) -> anyhow::Result<()> {
    let settings = load_settings(args.file.as_deref())?;
    let (options, cluster) = (args.backup.clone(), settings.scope.clone());
    let step = Step {
        options,
        cluster,
        group: None,
        is_joining: false,
        has_external_store: false,
        clients: 0,
    };
    let result = run_step(&step, &settings, String::new(), std::future::pending::<()>())?;
    result.map(drop).map_err(|why| anyhow!("{}", escape_controls(&why)))
}

fn load_settings(file: Option<&Path>) -> anyhow::Result<PostgresSettings> {
    let (local, _) =
        hathi_config::load(file, &crate::cli::environment(), hathi_stores::COMPILED_STORES)?;
    let (settings, _) = hathi_config::effective(&local, &local.first_dynamic());
    Ok(PostgresSettings::from_config(&local, &settings))
}

/// Performs the step, and undoes it if it fails or `interruption` comes first.
fn run_step(
    step: &Step,
    settings: &PostgresSettings,
    text: String,
    interruption: impl Future,
) -> anyhow::Result<Result<String, String>> {
    let (runtime, mut has_begun) = (crate::cli::runtime()?, false);
    let result = runtime.block_on(async {
        tokio::select! {
            biased;
            _ = interruption => Err("interrupted".to_owned()),
            done = step.perform(settings, text, &mut has_begun) => done.map_err(BackupError::into_line),
        }
    });
    runtime.shutdown_background();
    if result.is_err() && has_begun {
        verification::stop_server(&settings.data_dir);
        // A link leads to a place that the backup has chosen, so nothing is deleted there.
        let (data_dir, console) = (&settings.data_dir, Console::default());
        let mut left = Vec::from_iter(linked_directories(data_dir).into_iter().map(|(_, to)| to));
        left.extend(std::fs::remove_dir_all(data_dir).is_err().then(|| data_dir.clone()));
        left.iter().for_each(|it| {
            console.print_notice(format!("warning: restored files may remain in {}", it.display()))
        });
    }
    Ok(result)
}

impl Step {
    /// Sets `has_begun` before it writes to the data directory.
    async fn perform(
        &self,
        settings: &PostgresSettings,
        mut text: String,
        has_begun: &mut bool,
    ) -> Result<String, BackupError> {
        let BackupArgs { time, timeline, backup_name: backup, accept_gap, mut point, .. } =
            self.options.clone();
        let (major, is_copy) =
            (repository::major_of(settings).await?, self.options.purpose == Some(Purpose::Copy));
        let mut wanted =
            Wanted { major, time, backup, timeline: timeline.map(Timeline), system_id: None };
        let mut source: Option<(Repository, Range)> = None;
        if let Some(location) = &self.options.from_backup {
            let (original, workers) = self.find_original(location, major).await?;
            if self.group.is_some() && point.is_none() {
                point = Some(choose_point(&original, workers, &mut wanted, settings).await?);
            }
            source = Some((original.clone(), repository::find_range(&original, &wanted).await?));
        }
        if let Some(own) = &settings.repository {
            let is_own = |id: &str| {
                self.is_joining
                    || !is_copy && source.as_ref().is_some_and(|it| it.1.backup.system_id == id)
            };
            let days = repository::check(own, settings, is_own).await?;
            if !self.is_joining {
                text = hathi_config::with_value(&text, &["backup"], "retention_days", days.into())
                    .unwrap_or(text);
            }
        }
        let Some((original, mut range)) = source else { return Ok(text) };
        let (last_end, time) = (range.end, wanted.time);
        check_source(&range, &wanted, &settings.data_dir)?;
        if accept_gap {
            range.end = range.backup.stop;
        } else if point.is_none() {
            range.check_target(time, None, false)?;
        }
        let (console, until) = (Console::default(), format_time(time.unwrap_or(range.until)));
        console.print_notice(format!(
            "Restoring the backup {} of {}, and its WAL up to {until}.",
            range.backup.name, original.cluster
        ));
        // This fails if another command has made the directory, which must not be deleted then.
        std::os::unix::fs::DirBuilderExt::mode(&mut std::fs::DirBuilder::new(), 0o700)
            .create(&settings.data_dir)?;
        *has_begun = true;
        let recovered = repository::restore_for_bootstrap(
            &original,
            &range,
            &RestoreTarget { time, point, ..Default::default() },
            settings,
        )
        .await?;
        if settings.repository.as_ref() == Some(&original) {
            check_lost(&original, &wanted, last_end, recovered.original.clone()).await?;
        }
        let text = citus::with_database(text, &recovered.citus_databases)?;
        let comment = point.map(|it| format!("{}{}\n", citus::POINT_LINE, it.0.to_rfc3339()));
        Ok(self.report(recovered, &range, text)? + &comment.unwrap_or_default())
    }

    /// Tells what was restored, and returns the file with the dynamic configuration of the backup.
    fn report(
        &self,
        recovered: repository::Recovered,
        range: &Range,
        text: String,
    ) -> anyhow::Result<String> {
        let (console, is_copy) = (Console::default(), self.options.purpose == Some(Purpose::Copy));
        let last_commit = recovered
            .last_commit
            .map(|it| format!("The last commit that was replayed is of {}.", format_time(it)));
        last_commit.iter().chain(&recovered.disabled).for_each(|line| console.print_notice(line));
        if self.options.data_only {
            return Ok(text);
        }
        let Some(dynamic) = recovered.dynamic else {
            console.print_notice("warning: the backup has no dynamic configuration, so the cluster gets the defaults");
            return Ok(text);
        };
        let part = if is_copy {
            "The parameters and pg_hba are those"
        } else {
            "The dynamic configuration is that"
        };
        console.print_notice(format!(
            "{part} of {}, when the backup was taken.",
            format_time(range.backup.ended)
        ));
        let mut document = adopt::parse(&text)?;
        inherit(&mut document["bootstrap"]["dcs"], dynamic, is_copy, self.clients);
        Ok(adopt::render(&text, &document))
    }

    /// Returns the place of the original, and with Citus those of all workers that its formation has had.
    async fn find_original(
        &self,
        location: &str,
        major: u32,
    ) -> anyhow::Result<(Repository, Vec<Repository>)> {
        let BackupArgs { from_cluster, backup_tool, purpose, .. } = &self.options;
        let parse = |name: &str| {
            Repository::parse(location, backup_tool.as_deref(), name).map_err(|why| anyhow!(why))
        };
        let mut original = parse(from_cluster.as_ref().unwrap_or(&self.cluster))?;
        let all =
            repository::list_clusters(&original).await.map_err(|why| anyhow!(why.into_line()))?;
        let suffix =
            if original.tool == BackupTool::Barman { format!("-{major}") } else { String::new() };
        let (location, group) = (&original.location, Repository::name_of("", self.group));
        let names = Vec::from_iter(all.iter().filter_map(|it| it.strip_suffix(&suffix)));
        match names.iter().filter_map(|it| it.strip_suffix(&group)).collect::<Vec<_>>()[..] {
            ref names if names.contains(&original.cluster.as_str()) => {}
            [only] if from_cluster.is_none() && *purpose == Some(Purpose::Copy) => {
                original = parse(only)?
            }
            _ if all.is_empty() => {
                bail!("{location} has no backups: check the place and --backup-tool")
            }
            _ => bail!(
                "{location} has {}, and not {}{group}{suffix}: check --cluster, --from-cluster, --citus-group and --bin-dir",
                all.join(", "),
                original.cluster
            ),
        }
        ensure!(
            !(self.has_external_store
                && *purpose == Some(Purpose::Copy)
                && original.cluster == self.cluster),
            "a copy with the name of its original could join that in the store: give it another one with --cluster"
        );
        let scope = &original.cluster;
        let groups = names
            .iter()
            .filter_map(|it| it.strip_prefix(scope)?.strip_prefix('-')?.parse::<CitusGroup>().ok());
        let workers =
            groups.filter(|it| !it.is_coordinator()).map(|it| original.of_group(scope, Some(it)));
        Ok((original.of_group(scope, self.group), workers.collect()))
    }
}

/// Chooses the restore point of a formation, and makes it the time that is `wanted` of its coordinator.
async fn choose_point(
    coordinator: &Repository,
    workers: Vec<Repository>,
    wanted: &mut Wanted,
    settings: &PostgresSettings,
) -> Result<RestorePoint, BackupError> {
    let mut groups = vec![(coordinator.clone(), wanted.clone())];
    groups.extend(
        workers
            .into_iter()
            .map(|it| (it, Wanted { backup: None, timeline: None, ..wanted.clone() })),
    );
    let found = SharedPoint::require(
        repository::find_restore_point(&groups, settings).await?,
        wanted.time,
    )?;
    let names = groups
        .iter()
        .zip(&found.ranges)
        .filter(|it| it.1.is_some())
        .map(|(it, _)| it.0.cluster.as_str());
    Console::default().print_notice(format!(
        "The groups {} share the restore point of {}.",
        Vec::from_iter(names).join(", "),
        format_time(found.point.0)
    ));
    wanted.time = Some(found.point.0);
    Ok(found.point)
}

/// Refuses a rebuild beside its original, whose archive ended at `last_end` before the restore.
async fn check_lost(
    original: &Repository,
    wanted: &Wanted,
    last_end: hathi_dcs::Lsn,
    address: Option<(String, u16)>,
) -> anyhow::Result<()> {
    let has_grown =
        repository::find_range(original, wanted).await.is_ok_and(|it| it.end > last_end);
    let connect = async { tokio::net::TcpStream::connect(address?).await.ok() };
    ensure!(
        !has_grown && !matches!(tokio::time::timeout(CONNECT_LIMIT, connect).await, Ok(Some(_))),
        "the original still answers, or writes to its archive: stop it, use --purpose copy, or name another repository with --backup"
    );
    Ok(())
}

/// Refuses a restore that would fail, give other data than are meant, or harm another server.
fn check_source(range: &Range, wanted: &Wanted, data_dir: &Path) -> anyhow::Result<()> {
    let (major, parent) = (range.backup.major, hathi_disk::parent(data_dir));
    ensure!(
        major == wanted.major,
        "the backup is of PostgreSQL {major}: install that version, and name it with --bin-dir"
    );
    if let (Some(rival), None) = (range.rival, wanted.timeline) {
        bail!(
            "the archive has two histories: timeline {rival} was written {}, and {} has the highest number; name one with --timeline",
            if wanted.time.is_some() { "at that time" } else { "last" },
            range.timeline
        );
    }
    // The replay of CREATE TABLESPACE writes to the original's path, even if that is in use.
    let entries =
        |it: &Path| std::fs::read_dir(it).into_iter().flatten().flatten().map(|it| it.path());
    let running = entries(Path::new("/proc")).filter_map(|it| it.join("cwd").read_link().ok());
    for other in entries(parent).chain(running) {
        ensure!(
            entries(&other.join("pg_tblspc")).next().is_none()
                || old_data::system_id(&other)
                    .is_some_and(|id| id.as_str() != range.backup.system_id),
            "{} has tablespaces, which the restore would overwrite: use another machine",
            other.display()
        );
    }
    Ok(verification::check_room(parent, range, data_dir)?)
}

/// Changes the first dynamic configuration of a new cluster to that of a backup. A copy takes nothing that names a command
/// or another system. Both keep their last `clients` lines of `pg_hba`.
fn inherit(own: &mut Value, mut original: Map<String, Value>, is_copy: bool, clients: usize) {
    let lines = |it: &Value| it["pg_hba"].as_array().cloned().unwrap_or_default();
    let mut section =
        original.shift_remove("postgresql").filter(Value::is_object).unwrap_or(Map::new().into());
    let (mut rules, mut added) = (lines(&section), lines(&own["postgresql"]));
    added.drain(..if rules.is_empty() { 0 } else { added.len().saturating_sub(clients) });
    added.retain(|line| !rules.contains(line));
    rules.append(&mut added);
    section["pg_hba"] = rules.into();
    if !is_copy {
        original.retain(|key, _| key != "pause" && key != "standby_cluster");
        // The first member is alone.
        hathi_ha::node_count::end_automatic_strictness(&mut original);
        *own = original.into();
        own["postgresql"] = section;
        return;
    }
    let reaches_out = |name: &str| {
        name.starts_with("archive_")
            || name.contains("_standby_") && name.starts_with("sync")
            || RECOVERY_PARAMETERS.contains(&name)
    };
    if let Some(Value::Object(parameters)) = section.get_mut("parameters") {
        parameters.retain(|name, _| !reaches_out(&name.to_lowercase()));
    }
    for key in ["parameters", "pg_hba", "pg_ident"] {
        section.get(key).into_iter().for_each(|value| own["postgresql"][key] = value.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_copy_inherits_nothing_that_reaches_out() {
        let original = json!({"ttl": 20, "pause": true, "slots": {"s": {}}, "postgresql": {
            "callbacks": {"on_start": "announce"}, "pg_hba": ["old"],
            "parameters": {"work_mem": "7MB", "Archive_Command": "push", "restore_command": "fetch"},
        }});
        let [rebuilt, copy] = [false, true].map(|is_copy| {
            let mut own = json!({"ttl": 30, "postgresql": {"pg_hba": ["local", "new"]}});
            inherit(&mut own, original.as_object().unwrap().clone(), is_copy, 1);
            own
        });
        assert_eq!(
            copy,
            json!({"ttl": 30, "postgresql": {"pg_hba": ["old", "new"], "parameters": {"work_mem": "7MB"}}})
        );
        let mut expected = original;
        expected.as_object_mut().unwrap().remove("pause");
        expected["postgresql"]["pg_hba"] = json!(["old", "new"]);
        assert_eq!(rebuilt, expected);
    }
}

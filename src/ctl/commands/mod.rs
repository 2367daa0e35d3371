//! The commands, one file each.

mod accept_loss;
mod backup;
mod clusters;
mod completions;
mod dcs;
mod diff;
mod doctor;
mod dsn;
mod edit_config;
mod events;
mod explain;
mod flush;
mod health;
mod history;
mod list;
mod pause;
mod psql;
mod query;
mod reinit;
mod reload;
mod remove;
mod restart;
mod restore;
mod rotation;
mod show_config;
mod standby_cluster;
mod switchover;
mod top;
mod topology;
mod upgrade;
mod use_defaults;
mod version;
mod wait;
mod with_backup;

use crate::CtlFiles;
use crate::connection::{Cluster, Context};
use crate::outcome::{CtlError, Outcome};
use hathi_model::operation::UpdateError;
use hathi_postgres::repository::BackupError;
use hathi_secret::RotationKind;
use std::path::PathBuf;

/// Every command of `hathi ctl`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum CtlCommand {
    /// Show the members of a cluster
    List(list::ListArguments),
    /// Show one line for each cluster of this machine or of a store, the worst first
    Clusters(clusters::ClustersArguments),
    /// Show which member streams from which
    Topology(topology::TopologyArguments),
    /// Print host and port of a member, by default of the leader, or a driver's connection string
    Dsn(dsn::DsnArguments),
    /// Run SQL on a member, by default on the leader
    Query(query::QueryArguments),
    /// Open psql on a member, by default on the leader
    Psql(psql::PsqlArguments),
    /// Show the history of failovers and switchovers
    History(history::HistoryArguments),
    /// Show what has happened: interruptions, changes, backups and problems
    Events(events::EventsArguments),
    /// Show the dynamic configuration
    ShowConfig(show_config::ShowConfigArguments),
    /// Change the dynamic configuration
    EditConfig(edit_config::EditConfigArguments),
    /// Give the cluster the defaults of a new one: synchronous commits and fast failover
    UseDefaults(use_defaults::UseDefaultsArguments),
    /// Show the version of this program, or of the members
    Version(version::VersionArguments),
    /// Hand the leadership to another member
    Switchover(switchover::SwitchoverArguments),
    /// Promote a member, also if the cluster has no leader
    Failover(switchover::FailoverArguments),
    /// Restart PostgreSQL on members
    Restart(restart::RestartArguments),
    /// Reload the configuration of members
    Reload(reload::ReloadArguments),
    /// Make a standby copy all data again
    Reinit(reinit::ReinitArguments),
    /// Discard scheduled restarts or a scheduled switchover
    Flush(flush::FlushArguments),
    /// Accept the loss of a logical slot, or a gap in the WAL archive
    AcceptLoss(accept_loss::AcceptLossArguments),
    /// Switch automatic failover off
    Pause(pause::PauseArguments),
    /// Switch automatic failover on again
    Resume(pause::ResumeArguments),
    /// Remove a cluster from the store
    Remove(remove::RemoveArguments),
    /// Take a backup now, or list the last ones
    Backup(backup::BackupArguments),
    /// Restore the whole cluster to a point in time
    Restore(restore::RestoreArguments),
    /// Run psql, pg_dump or another program on a temporary copy of the data at a point in time
    WithBackup(with_backup::WithBackupArguments),
    /// Upgrade the cluster to another major version of PostgreSQL
    Upgrade(upgrade::UpgradeArguments),
    /// Give all nodes new passwords for PostgreSQL's roles, the REST API and the embedded store
    ChangePasswords(rotation::RotationArguments),
    /// Give the cluster a new secret, a new certificate authority and new passwords
    RotateSecret(rotation::RotationArguments),
    /// Make the cluster a standby of another one
    DemoteCluster(standby_cluster::DemoteClusterArguments),
    /// Make a standby cluster independent
    PromoteCluster(standby_cluster::PromoteClusterArguments),
    /// Wait until the cluster is as a script needs it
    Wait(wait::WaitArguments),
    /// Tell whether writes work, and what is wrong; exit code 0: healthy, 1: degraded, 2: no writes, 3: unknown
    Health(health::HealthArguments),
    /// Check configuration, store, certificates, PostgreSQL, clocks, slots and more
    Doctor(doctor::DoctorArguments),
    /// Show how the standbys differ from the leader
    Diff(diff::DiffArguments),
    /// Show, change, save or move the store
    #[command(subcommand)]
    Dcs(dcs::DcsCommand),
    /// Tell why a member is the leader, or is not
    Explain(explain::ExplainArguments),
    /// Watch the cluster live in the terminal
    Top(top::TopArguments),
    /// Print the completions of a shell
    Completions(completions::CompletionsArguments),
    /// Write the man pages into a directory
    ManPages(completions::ManPagesArguments),
}

impl CtlCommand {
    /// Lists the files that the arguments name; `None` if the command needs no configuration.
    pub fn files(&self) -> Option<CtlFiles> {
        let mut files = CtlFiles::default();
        match self {
            Self::Completions(_) | Self::ManPages(_) => return None,
            Self::Doctor(_) | Self::Backup(_) | Self::Restore(_) => files.runs_postgres = true,
            Self::WithBackup(_) => files.runs_postgres = true,
            Self::EditConfig(arguments) => {
                files.runs_postgres = true;
                files
                    .inputs
                    .extend(arguments.apply.iter().chain(&arguments.replace).map(PathBuf::from));
            }
            Self::Psql(_) => files.runs_postgres = true,
            Self::Query(arguments) => files.inputs.extend(arguments.file.clone()),
            Self::Dcs(dcs::DcsCommand::Restore(arguments)) => {
                files.inputs.push(arguments.file.clone())
            }
            Self::Dcs(dcs::DcsCommand::Move(arguments)) => {
                files.second_configuration =
                    Some(&arguments.to).filter(|to| !to.contains("://")).map(PathBuf::from);
            }
            // A file that is not listed here is read with the rights of the command's user.
            _ => {}
        }
        files.inputs.retain(|file| file.as_os_str() != "-");
        Some(files)
    }

    /// Returns the refusal of a command that would have to act on all Citus groups at once.
    fn refusal_with_citus(&self) -> Option<CtlError> {
        let (command, instead) = match self {
            Self::Upgrade(_) => ("upgrade", "follow docs/citus.md#upgrade-to-a-major-version"),
            Self::Dcs(dcs::DcsCommand::Move(_)) => ("dcs move", "move them by hand"),
            _ => return None,
        };
        Some(CtlError::refused(format!(
            "`{command}` does not support a Citus cluster, because it would have to act on all groups at once: {instead}"
        )))
    }

    /// Runs the command.
    ///
    /// # Errors
    /// See [`CtlError`].
    pub async fn run(&self, context: &Context<'_>) -> Result<Outcome, CtlError> {
        if let Some(refusal) = context.group().and(self.refusal_with_citus()) {
            return Err(refusal);
        }
        let result = match self {
            Self::List(arguments) => list::run(context, arguments).await,
            Self::Clusters(arguments) => Ok(clusters::run(context, arguments).await),
            Self::Topology(arguments) => topology::run(context, arguments).await,
            Self::Dsn(arguments) => dsn::run(context, arguments).await,
            Self::Query(arguments) => query::run(context, arguments).await,
            Self::Psql(arguments) => psql::run(context, arguments).await,
            Self::History(arguments) => history::run(context, arguments).await,
            Self::Events(arguments) => events::run(context, arguments).await,
            Self::ShowConfig(arguments) => show_config::run(context, arguments).await,
            Self::EditConfig(arguments) => edit_config::run(context, arguments).await,
            Self::UseDefaults(arguments) => use_defaults::run(context, arguments).await,
            Self::Version(arguments) => version::run(context, arguments).await,
            Self::Switchover(arguments) => switchover::switchover(context, arguments).await,
            Self::Failover(arguments) => switchover::failover(context, arguments).await,
            Self::Restart(arguments) => restart::run(context, arguments).await,
            Self::Reload(arguments) => reload::run(context, arguments).await,
            Self::Reinit(arguments) => reinit::run(context, arguments).await,
            Self::Flush(arguments) => flush::run(context, arguments).await,
            Self::AcceptLoss(arguments) => accept_loss::run(context, arguments).await,
            Self::Pause(arguments) => pause::run(context, arguments, true, false).await,
            Self::Resume(arguments) => {
                pause::run(context, &arguments.common, false, arguments.yes_i_am_aware).await
            }
            Self::Remove(arguments) => remove::run(context, arguments).await,
            Self::Backup(arguments) => backup::run(context, arguments).await,
            Self::Restore(arguments) => restore::run(context, arguments).await,
            Self::WithBackup(arguments) => with_backup::run(context, arguments).await,
            Self::Upgrade(arguments) => upgrade::run(context, arguments).await,
            Self::ChangePasswords(arguments) => {
                rotation::run(context, arguments, RotationKind::Passwords).await
            }
            Self::RotateSecret(arguments) => {
                rotation::run(context, arguments, RotationKind::Secret).await
            }
            Self::DemoteCluster(arguments) => standby_cluster::demote(context, arguments).await,
            Self::PromoteCluster(arguments) => standby_cluster::promote(context, arguments).await,
            Self::Wait(arguments) => wait::run(context, arguments).await,
            Self::Health(arguments) => health::run(context, arguments).await,
            Self::Doctor(arguments) => doctor::run(context, arguments).await,
            Self::Diff(arguments) => diff::run(context, arguments).await,
            Self::Dcs(command) => command.run(context).await,
            Self::Explain(arguments) => explain::run(context, arguments).await,
            Self::Top(arguments) => top::run(context, arguments).await,
            Self::Completions(arguments) => completions::run(context, arguments),
            Self::ManPages(arguments) => completions::man_pages(context, arguments),
        };
        match (result, self.refusal_with_citus()) {
            // The first read has found groups, so nothing was changed.
            (Err(CtlError::NeedsGroup(_)), Some(refusal)) => Err(refusal),
            (result, _) => result,
        }
    }
}

/// Connects to the cluster with this name, by default to that of the configuration.
async fn connect(context: &Context<'_>, name: Option<&str>) -> Result<Cluster, CtlError> {
    context.connect(&context.cluster_name(name)?).await
}

fn update_error(error: UpdateError) -> CtlError {
    match error {
        UpdateError::Dcs(error) => error.into(),
        refusal => CtlError::refused(refusal.to_string()),
    }
}

impl From<BackupError> for CtlError {
    fn from(error: BackupError) -> Self {
        Self::refused(error.into_line())
    }
}

//! Saves the lasting records of a cluster to a file, and puts them back.

use super::confirm;
use crate::connection::{Cluster, Context};
use crate::console::shell_word;
use crate::outcome::{CtlError, Outcome};
use hathi_dcs::{
    ClusterView, DcsError, Expect, History, MASK, check_config, masked_paths, timestamp,
};
use hathi_model::event_log::{self, ClusterEvent};
use hathi_model::operation::Operations;
use hathi_process::owner;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::path::{Path, PathBuf};

/// `dcs save`
#[derive(Clone, Debug, clap::Args)]
pub struct SaveArguments {
    /// File to write, which only its owner can read; - for standard output
    file: PathBuf,
}

/// `dcs restore`
#[derive(Clone, Debug, clap::Args)]
pub struct RestoreArguments {
    /// File from `dcs save`
    pub file: PathBuf,
    /// Do not ask
    #[arg(long)]
    force: bool,
}

/// The records that the members cannot make again. The others describe a moment, and would mislead an election.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Snapshot {
    /// With its Citus group, so that the file fits no other group.
    pub cluster: String,
    saved_at: String,
    pub initialize: String,
    pub config: Map<String, Value>,
    /// `None`: the DCS had no such record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<Map<String, Value>>,
    /// As the DCS has it.
    history: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    events: Vec<ClusterEvent>,
}

impl Snapshot {
    pub fn of(cluster: &Cluster, view: &ClusterView) -> Result<Self, CtlError> {
        let Some((_, config)) = view.system_id().zip(view.config.as_ref()) else {
            return Err(CtlError::refused(format!(
                "the store has no initialized cluster {}",
                cluster.name
            )));
        };
        // Such a copy could not be restored. The stores themselves hide nothing.
        if let Some(path) = masked_paths(&config.value).first() {
            return Err(CtlError::refused(format!(
                "{path} is shown as {MASK}; with --api-url, give the login of the REST API"
            )));
        }
        Ok(Self {
            cluster: cluster.label(),
            saved_at: timestamp::utc(chrono::Utc::now().timestamp()),
            initialize: view.initialize.clone().unwrap_or_default(),
            config: (*config.value).clone(),
            operation: view.operation.as_ref().map(|stored| stored.value.clone()),
            history: view.history.to_wire(),
            events: event_log::events_of(view),
        })
    }

    /// Refuses a DCS that has another database under this name, or would not take the configuration.
    pub fn check_fits(&self, cluster: &Cluster, view: &ClusterView) -> Result<(), CtlError> {
        let stored = view.config.as_ref().map(|stored| &*stored.value);
        check_config(&self.config, stored).map_err(CtlError::refused)?;
        match &view.initialize {
            Some(other) if *other != self.initialize => Err(CtlError::refused(format!(
                "{} has a cluster {} with the system identifier {other:?}, and {} is expected; check that you have named the right one; if that cluster is not \
                 wanted, stop its agents and run `hathi ctl remove {}` there",
                cluster.dcs.kind(),
                cluster.name,
                self.initialize,
                shell_word(&cluster.name)
            ))),
            Some(_) | None => Ok(()),
        }
    }

    /// Writes the records over those of `view`. `initialize` comes first, so that no empty node begins a database.
    pub async fn write_to(&self, cluster: &Cluster, view: &ClusterView) -> Result<(), CtlError> {
        self.check_fits(cluster, view)?;
        let dcs = &cluster.dcs;
        if view.initialize.is_none() {
            dcs.write_initialize(&self.initialize, Expect::Absent, cluster.deadline()).await?;
        }
        // A record that the DCS has is newer than any copy, and stays.
        if let Some(operation) = &self.operation {
            match dcs.write_operation(operation, Expect::Absent, cluster.deadline()).await {
                Ok(_) | Err(DcsError::Conflict { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        dcs.write_config(&self.config, Expect::Anything, cluster.deadline()).await?;
        // Rows that the DCS has got since stay. An election compares timelines with the last one.
        let mut history = History::parse(&self.history);
        let saved_end = history.entries.last().map(|row| row.timeline);
        std::sync::Arc::make_mut(&mut history.entries).extend(
            view.history.entries.iter().filter(|row| Some(row.timeline) > saved_end).cloned(),
        );
        if !history.entries.is_empty() {
            dcs.write_history(&history, cluster.deadline()).await?;
        }
        let add = |all: &mut _| self.events.iter().for_each(|it| event_log::add(all, it.clone()));
        match event_log::update(&**dcs, chrono::Utc::now(), cluster.deadline(), add).await {
            // The REST API takes the configuration, and no events.
            Ok(()) | Err(DcsError::NotRetriable { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Replaces a file as a whole. Its mode is 0600, because `/config` may contain secrets.
pub(super) fn write_file(file: &Path, content: &impl Serialize) -> Result<(), CtlError> {
    let write = || -> std::io::Result<()> {
        let text = serde_json::to_string_pretty(content)? + "\n";
        let file = std::path::absolute(owner::resolve(file))?;
        let directory = file.parent().unwrap_or(&file);
        owner::act_as_owner_of(directory, || hathi_disk::replace(&file, text.as_bytes(), 0o600))
    };
    write()
        .map_err(|why| CtlError::refused(format!("{}: cannot be written: {why}", file.display())))
}

pub(super) fn read_file<T: DeserializeOwned>(file: &Path, command: &str) -> Result<T, CtlError> {
    let bytes =
        owner::read(file).map_err(|why| CtlError::refused(format!("{}: {why}", file.display())))?;
    serde_json::from_slice(&bytes).map_err(|why| {
        CtlError::refused(format!("{}: is not a file from `{command}`: {why}", file.display()))
    })
}

pub async fn save(
    context: &Context<'_>,
    cluster: &Cluster,
    arguments: &SaveArguments,
) -> Result<Outcome, CtlError> {
    if arguments.file.as_os_str() == "-" {
        let snapshot = Snapshot::of(cluster, &cluster.load_view().await?)?;
        let text = serde_json::to_string_pretty(&snapshot);
        context.console.print_line(text.map_err(|why| CtlError::refused(why.to_string()))?);
        return Ok(Outcome::Done);
    }
    let file = &owner::resolve(&arguments.file);
    if file.exists() {
        // A slip must not cost a node's configuration.
        read_file::<Snapshot>(file, "dcs save")
            .map_err(|why| CtlError::refused(format!("{why}; it is left alone")))?;
    }
    write_file(file, &Snapshot::of(cluster, &cluster.load_view().await?)?)?;
    context.console.print_line(format!(
        "Saved the configuration and the history of {} to {}",
        cluster.label(),
        file.display()
    ));
    Ok(Outcome::Done)
}

pub async fn restore(
    context: &Context<'_>,
    cluster: &Cluster,
    arguments: &RestoreArguments,
) -> Result<Outcome, CtlError> {
    let mut snapshot: Snapshot = read_file(&arguments.file, "dcs save")?;
    if snapshot.cluster != cluster.label() {
        return Err(CtlError::refused(format!(
            "{}: is of the cluster {}, not of {}",
            arguments.file.display(),
            snapshot.cluster,
            cluster.label()
        )));
    }
    let view = cluster.load_view().await?;
    snapshot.check_fits(cluster, &view)?;
    let present = view.config.map(|config| config.value).unwrap_or_default();
    keep_pause(&mut snapshot.config, &present);
    // Work that was under way must not begin again, and a removed name may belong to a new member by now.
    snapshot.operation = snapshot.operation.take().map(|saved| {
        let mut saved = Operations::from(saved).without_pending();
        saved.removed.clear();
        saved.into()
    });
    crate::commands::edit_config::difference::print_difference(
        context.console,
        &present,
        &snapshot.config,
    )
    .await;
    confirm(
        context,
        arguments.force,
        &format!("Restore the configuration and the history of {}?", snapshot.saved_at),
    )
    .await?;
    // The answer took time.
    let view = cluster.load_view().await?;
    keep_pause(
        &mut snapshot.config,
        &view.config.clone().map(|config| config.value).unwrap_or_default(),
    );
    snapshot.write_to(cluster, &view).await?;
    context.console.print_line("Restored");
    Ok(Outcome::Done)
}

/// Gives a saved configuration the present `pause`, which is a state of the cluster and no setting.
fn keep_pause(saved: &mut Map<String, Value>, present: &Map<String, Value>) {
    saved.shift_remove("pause");
    saved.extend(present.get("pause").map(|value| ("pause".to_owned(), value.clone())));
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    #[test]
    fn an_old_pause_does_not_come_back() {
        for (saved, present, expected) in [
            (json!({"ttl": 1, "pause": true}), json!({"ttl": 2}), json!({"ttl": 1})),
            (json!({"ttl": 1}), json!({"pause": true}), json!({"ttl": 1, "pause": true})),
        ] {
            let mut document = saved.as_object().cloned().unwrap();
            super::keep_pause(&mut document, present.as_object().unwrap());
            assert_eq!(Value::Object(document), expected);
        }
    }
}

//! Copies logical slots from the leader to this standby, which takes a restart.

use crate::start::Starter;
use crate::stop::Stopper;
use futures::StreamExt;
use hathi_dcs::{Deadline, Lsn, State, boottime};
use hathi_model::effects::{PgError, StopMode, StopProgress, StopRequest, WalReceivers};
use hathi_model::slots::SlotFiles;
use hathi_model::upstream::Upstream;
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_formats::timeline_history::oldest_log;
use hathi_postgres_server::callbacks::CallbackRunner;
use hathi_postgres_server::config_files::ConfigFiles;
use hathi_postgres_server::sql::remote::{connect_to_member, decode_hex};
use hathi_postgres_server::state::ServerState;
use hathi_postgres_server::supervisor::Supervisor;
use hathi_postgres_slots::logical_slots::{
    OPERATION, QUERY_LIMIT_MS, slot_files_query, write_slot,
};
use hathi_postgres_slots::{SlotManager, missing_wal};
use std::sync::Arc;

/// Time limit in milliseconds for the start after a copy. A longer start continues, but is not waited for.
const START_LIMIT_MS: u64 = 60_000;

/// Reads the files of logical slots from another member, and restarts the standby with them.
pub struct SlotCopier {
    pub server: Arc<ServerState>,
    pub callbacks: Arc<CallbackRunner>,
    pub supervisor: Arc<Supervisor>,
    pub config_files: Arc<ConfigFiles>,
    pub slots: Arc<SlotManager>,
    pub starter: Arc<Starter>,
    pub stopper: Arc<Stopper>,
}

impl SlotCopier {
    /// Reads the files of these slots from `source`, or returns why a copy would not help.
    pub async fn read_slot_files(
        &self,
        source: &Upstream,
        names: &[String],
    ) -> Result<SlotFiles, PgError> {
        self.server.cancel.check()?;
        let files = self.read_usable_slots(source, names).await;
        files.map_err(|why| {
            let why = format!("not copied from {}: {why}", source.name);
            self.server.warn_once(format!("{OPERATION} {}: {why}", names.join(", ")));
            PgError::failed(OPERATION, why)
        })
    }

    /// Returns the files of the slots that work on this standby. WAL that they need and that is not here is
    /// copied, too.
    async fn read_usable_slots(
        &self,
        source: &Upstream,
        names: &[String],
    ) -> Result<SlotFiles, String> {
        let by = Deadline::in_ms(QUERY_LIMIT_MS);
        let there = connect_to_member(&self.server, source, by).await?;
        let rows = there.rows(&slot_files_query(&self.server, names), by).await;
        let rows = rows.map_err(|why| format!("{}: {why}", source.name))?;
        let here = self.supervisor.connect(0, by).await;
        let here = here.map_err(|why| why.to_string())?;
        let oldest = oldest_log(&here, by).await;
        let known = here.rows("SELECT slot_name FROM pg_get_replication_slots()", by).await;
        let known = known.map_err(|why| why.to_string())?;
        let is_here =
            |name: &str| known.iter().any(|row| row.try_get(0).ok().flatten() == Some(name));
        let (mut files, mut refused) = (SlotFiles::new(), Vec::new());
        // Slots with a position before the WAL that is here.
        let mut older = Vec::new();
        for row in &rows {
            let text = |name: &str| row.try_get(name).ok().flatten();
            let Some(name) = text("slot_name") else { continue };
            let needs = text("restart_lsn").and_then(Lsn::parse);
            match (text("lost"), needs, text("state").and_then(decode_hex)) {
                (Some("t"), _, _) | (_, None, _) => refused.push(format!("{name} is lost there")),
                (_, _, None) => refused.push(format!("{name} cannot be read")),
                (_, Some(needs), Some(state)) => match oldest {
                    Some(oldest) if needs < oldest => older.push((name.to_owned(), needs, state)),
                    _ => {
                        files.insert(name.to_owned(), state);
                    }
                },
            }
        }
        if let Some(needed) = older.iter().map(|slot| slot.1).min() {
            // The restart would remove WAL that no slot keeps yet: what it can remove is removed now, and copied.
            let _ = self.supervisor.run_checkpoint(Deadline::in_ms(START_LIMIT_MS)).await;
            let oldest = oldest_log(&here, Deadline::in_ms(QUERY_LIMIT_MS)).await;
            let oldest = oldest.ok_or("the WAL here cannot be listed")?;
            let data_dir = self.server.settings().data_dir.clone();
            let copied = missing_wal::copy(&there, &data_dir, needed, oldest).await;
            // Without its leader this standby may have to take over, and must not restart now.
            let leads = there.run("SELECT 1", Deadline::in_ms(QUERY_LIMIT_MS)).await;
            leads.map_err(|why| format!("{}: {why}", source.name))?;
            for (name, needs, state) in older {
                match &copied {
                    // The slot here was lost because this WAL is missing, and another copy would be lost, too.
                    Err(why) if is_here(&name) => refused.push(format!(
                        "the WAL that {name} needs, from {needs} on, is gone here, and was not copied: {why}"
                    )),
                    // The consumer may have moved on by the time the slot is needed.
                    Ok(()) | Err(_) => {
                        files.insert(name, state);
                    }
                }
            }
        }
        match (files.is_empty(), refused.is_empty()) {
            (false, _) => Ok(files),
            (true, false) => Err(refused.join("; ")),
            (true, true) => Err("it has none of them".to_owned()),
        }
    }

    /// Restarts the server with copies of these slots. A failed copy does not prevent the start, because a
    /// standby that stays down is worse.
    pub async fn restart_with_slots(&self, files: &SlotFiles) -> Result<(), PgError> {
        self.server.cancel.check()?;
        let settings = self.server.settings();
        let recovery = self.config_files.standby_recovery(&settings);
        let names: Vec<&str> = files.keys().map(String::as_str).collect();
        let names = names.join(", ");
        tracing::info!("PostgreSQL restarts, to have the logical slots of the leader: {names}");
        let _busy = self.server.mark_busy();
        self.server.set_state(State::Restarting);
        self.callbacks.expect_restart();
        let immediate_at = Some(boottime().plus(START_LIMIT_MS));
        let how = StopRequest {
            mode: StopMode::Fast,
            checkpoint: true,
            prepared: false,
            immediate_at,
            wait_for: WalReceivers::None,
        };
        let mut steps = self.stopper.stop_server(how);
        while let Some(step) = steps.next().await {
            if let StopProgress::Failed(why) = step {
                return Err(PgError::failed(OPERATION, why));
            }
        }
        self.slots.forget_comparisons(files);
        let (data_dir, files) = (settings.data_dir.clone(), files.clone());
        let written = run_blocking(move || {
            missing_wal::install_segments(&data_dir).map_err(|why| format!("their WAL: {why}"))?;
            files.iter().try_for_each(|(name, state)| {
                write_slot(&data_dir, name, state).map_err(|why| format!("{name}: {why}"))
            })
        });
        if let Some(Err(why)) = written.await {
            self.server.warn_once(format!("{OPERATION} {names} could not be written: {why}"));
        }
        let by = Deadline::in_ms(START_LIMIT_MS);
        if let Err(why) = self.starter.start_with_recovery(recovery, State::Restarting, by).await {
            self.server.warn_once(format!("the start with {OPERATION} {names}: {why}"));
        }
        Ok(())
    }
}

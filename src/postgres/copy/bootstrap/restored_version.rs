//! What a restore does because its backup may be from the other side of a major upgrade.

use crate::bootstrap::Bootstrapper;
use hathi_dcs::Deadline;
use hathi_model::effects::PgError;
use hathi_model::restore::Restore;
use hathi_model::upgrade::{ARCHIVE_HOOK_LIMIT_MS, Upgrade};
use hathi_postgres_data_dir::blocking::{run_blocking, try_blocking};
use hathi_postgres_data_dir::{major_version, old_data};
use hathi_postgres_programs::subprocess::{SubprocessOptions, command_line};
use hathi_postgres_settings::preflight::release;

impl Bootstrapper {
    /// Selects the programs for the backup in the data directory.
    ///
    /// # Errors
    /// They are not installed, or the cluster has never had data of this kind: the other members would not know them.
    pub(super) async fn select_programs_of_backup(&self) -> Result<(), PgError> {
        let active = &self.server.active_settings;
        let (operations, data_dir) = (active.operations(), self.server.settings().data_dir.clone());
        let system_id = run_blocking(move || old_data::system_id(&data_dir)).await.flatten();
        let known = system_id.and_then(|id| operations.major_of(id.as_str()));
        active.select_programs(known.or(operations.major())).await;
        let settings = self.server.settings();
        try_blocking("restore", move || {
            let (backup, programs) = (major_version(&settings.data_dir), release(&settings));
            let advice = match (programs, known) {
                (Ok(programs), _) if programs == backup => return Ok(()),
                (_, Some(_)) => "whose programs are not found here: install them on every member",
                (Ok(_), None) => {
                    "and this cluster has another version: name one of its own backups"
                }
                (Err(why), None) => return Err(why),
            };
            Err(format!("the backup is of PostgreSQL {backup}, {advice}"))
        })
        .await
    }

    /// Runs the archive hook of the last upgrade if the decided restore has crossed an upgrade: pgBackRest refuses the
    /// WAL of another version than its stanza has. The primary matters more, so a failure is only logged.
    pub(super) async fn prepare_archive(&self) {
        const WHAT: &str = "the archive hook";
        let operations = self.server.active_settings.operations();
        let has_crossed = operations.last::<Restore>().is_some_and(|restore| {
            restore.result_id() != restore.system_id
                && operations.major_of(restore.result_id()).is_some()
        });
        let hook = operations.last::<Upgrade>().and_then(|it| it.request.archive_hook.as_deref());
        let Some(hook) = &self.server.settings().archive_hook(hook).filter(|_| has_crossed) else {
            return;
        };
        let by = Deadline::in_ms(ARCHIVE_HOOK_LIMIT_MS);
        let ran = match command_line(WHAT, hook) {
            Ok(command) => SubprocessOptions::new(WHAT).by(by).run_script(command).await,
            Err(why) => Err(why),
        };
        if let Err(why) = ran {
            tracing::error!(
                "run the archive hook of the upgrade by hand, because WAL may not be archived until then: {why}"
            );
        }
    }
}

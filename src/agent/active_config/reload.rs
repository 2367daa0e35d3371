//! Reads the local file again, after SIGHUP or `POST /reload`.

use super::ActiveConfig;
use hathi_config::{self as config, Local};
use std::time::Duration;

/// Time limit for reading certificates and resolving addresses; after it the reload is refused.
const REST_RELOAD_LIMIT: Duration = Duration::from_secs(10);

impl ActiveConfig {
    /// Reads the file again, and reloads PostgreSQL whatever comes of that: its own files do not depend on this one.
    ///
    /// # Errors
    /// One line; the old configuration stays in force.
    pub async fn reload(&self) -> Result<(), String> {
        let files = &self.consumers.postgres.config_files;
        files.request_reload();
        let outcome = self.apply_file().await;
        // The next backup must have the new floating address, and the names of a new certificate.
        self.state.lock().cached = None;
        if outcome.is_err() {
            // A failure is a problem of the member, and the next observation tries again.
            let _ = files.apply_configuration().await;
        }
        outcome
    }

    /// Reads the file and merges the environment into it. The REST server moves to its new
    /// addresses, certificates and passwords, and the store's client to its new credentials.
    async fn apply_file(&self) -> Result<(), String> {
        let (local, warnings) =
            config::load(self.path.as_deref(), &self.environment, hathi_stores::COMPILED_STORES)
                .map_err(|e| e.to_string())?;
        if let Some(refusal) = local.new_refusals(&self.state.lock().local).first() {
            return Err(refusal.to_string());
        }
        for warning in warnings.into_iter().chain(config::insecure_settings(&local)) {
            tracing::warn!("{warning}");
        }
        let old = {
            let state = self.state.lock();
            let old = &state.local;
            if local.citus != old.citus {
                return Err("a change of the section citus needs a restart of hathi".into());
            }
            let is_same_member = local.name == old.name
                && local.scope == old.scope
                && local.postgresql.data_dir == old.postgresql.data_dir;
            if !is_same_member {
                return Err("name, scope and postgresql.data_dir need a restart of hathi".into());
            }
            for (what, changed) in [
                (
                    "the section of the store, other than its credentials,",
                    local.dcs != old.dcs.with_credentials_of(&local.dcs),
                ),
                ("section guard", local.guard != old.guard),
            ] {
                if changed {
                    tracing::warn!("changes of {what} need a restart");
                }
            }
            old.clone()
        };
        let renewal = self.consumers.store_credentials.prepare_reload(&local.dcs).await?;
        (self.consumers.on_reload)(&local)?;
        // Certificates are read again even if only the files changed.
        if (local.restapi != old.restapi || local.restapi.certfile.is_some())
            && let Err(why) = self.reconfigure_api(&local).await
        {
            // A reload applies the whole file or nothing of it.
            (self.consumers.on_reload)(&old)?;
            return Err(why);
        }
        renewal.apply();
        let login_options =
            |local: &Local| local.postgresql.authentication.superuser.options.clone();
        let has_new_login = login_options(&local) != login_options(&old);
        // Read only now, because a cycle may have applied a new document during the waits above.
        let (dynamic, source) = {
            let state = self.state.lock();
            (state.dynamic.clone(), state.source)
        };
        let (settings, _) = config::effective(&local, &dynamic);
        self.put_in_force(local, dynamic, source, &settings).await?;
        if has_new_login {
            self.consumers.postgres.monitor.renew_session(hathi_dcs::Deadline::in_ms(2_000)).await;
        }
        Ok(())
    }

    /// Gives the REST server its new settings. On an error the old listener continues.
    async fn reconfigure_api(&self, local: &Local) -> Result<(), String> {
        let outcome = self.consumers.api.reconfigure(local.restapi.clone());
        match tokio::time::timeout(REST_RELOAD_LIMIT, outcome).await {
            Ok(outcome) => outcome.map_err(|error| error.to_string()),
            Err(_) => Err("the REST server did not take its new settings".into()),
        }
    }
}

//! The settings in use: the configured ones, with the values of the last start and the passwords that are in force.

use crate::known_passwords::{AgentUser, KnownPasswords, passwords_file};
use crate::last_start::{StartMemory, StartedConfiguration, record_file};
use crate::protections::is_tls;
use crate::{PostgresSettings, auto_conf, programs, role_of_settings};
use hathi_dcs::{Deadline, Role};
use hathi_model::operation::Operations;
use hathi_pgclient::ping::certificate_hosts;
use hathi_postgres_data_dir::agent_files::LAST_START_FILE;
use hathi_postgres_data_dir::atomic_files::replace_if_changed;
use hathi_postgres_data_dir::blocking::{run_blocking, run_blocking_until};
use hathi_postgres_data_dir::cluster_notes::first_operations;
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::Arc;
use tokio::sync::watch;

/// Derives the settings in use, and keeps the two records from which they follow.
pub struct ActiveSettings {
    current: RwLock<Arc<PostgresSettings>>,
    last_start: Mutex<StartMemory>,
    /// `postgresql.bin_dir`. The settings in use have the programs of the data instead.
    configured_bin_dir: Mutex<Option<std::path::PathBuf>>,
    /// The last restore and upgrade of the cluster. They outlast an empty data directory.
    operations: Mutex<Arc<Operations>>,
    /// The passwords that the settings in use contain.
    passwords: Mutex<KnownPasswords>,
    /// The users whose configured password is not in force yet.
    pending_users: watch::Sender<BTreeSet<AgentUser>>,
    /// One writer of configuration files and records at a time.
    files: tokio::sync::Mutex<()>,
}

fn with_programs(
    settings: &Arc<PostgresSettings>,
    bin_dir: Option<std::path::PathBuf>,
) -> Arc<PostgresSettings> {
    if settings.bin_dir == bin_dir {
        settings.clone()
    } else {
        Arc::new(PostgresSettings { bin_dir, ..(**settings).clone() })
    }
}

impl ActiveSettings {
    /// Reads the records of an earlier agent. Blocks on the disk.
    pub fn load(settings: Arc<PostgresSettings>, role: Role) -> Self {
        let configured_bin_dir = settings.bin_dir.clone();
        let operations = first_operations(&settings.data_dir);
        let bin_dir =
            programs::for_data(&settings, configured_bin_dir.as_deref(), &operations, None);
        let settings = with_programs(&settings, bin_dir);
        let passwords = KnownPasswords::load(&settings);
        let last_start = StartMemory::load(settings, role_of_settings(role));
        Self {
            current: RwLock::new(passwords.applied_to(last_start.settings())),
            pending_users: watch::Sender::new(passwords.users_with_pending_password()),
            passwords: Mutex::new(passwords),
            last_start: Mutex::new(last_start),
            configured_bin_dir: Mutex::new(configured_bin_dir),
            operations: Mutex::new(operations),
            files: tokio::sync::Mutex::default(),
        }
    }

    pub fn current(&self) -> Arc<PostgresSettings> {
        self.current.read().clone()
    }

    /// Returns the configured settings, without those of any one role.
    pub fn of_all_roles(&self) -> Arc<PostgresSettings> {
        self.last_start.lock().all_roles.clone()
    }

    pub fn configure(self: &Arc<Self>, settings: Arc<PostgresSettings>) {
        let before =
            std::mem::replace(&mut *self.configured_bin_dir.lock(), settings.bin_dir.clone());
        let is_as_configured = settings.bin_dir == before;
        self.change_start_memory_and_passwords(|memory, passwords| {
            passwords.configure(&settings);
            let bin_dir =
                if is_as_configured { &memory.all_roles.bin_dir } else { &settings.bin_dir };
            memory.configure(with_programs(&settings, bin_dir.clone()));
        });
    }

    pub fn operations(&self) -> Arc<Operations> {
        self.operations.lock().clone()
    }

    pub fn set_operations(&self, operations: Arc<Operations>) {
        *self.operations.lock() = operations;
    }

    /// Returns the major versions that the cluster has had, and whose programs are not found. One that is not known by
    /// `by` is left out.
    pub async fn missing_majors(&self, by: Deadline) -> Vec<u32> {
        let (settings, configured) = (self.current(), self.configured_bin_dir.lock().clone());
        let operations = self.operations();
        let find = move || programs::missing_majors(&settings, configured.as_deref(), &operations);
        run_blocking_until(by, find).await.unwrap_or_default()
    }

    /// Uses the programs of this major version. `None`: of the data that are in the data directory now, or that a copy
    /// will bring.
    pub async fn select_programs(&self, major: Option<u32>) {
        let (settings, configured) = (self.current(), self.configured_bin_dir.lock().clone());
        let operations = self.operations();
        let find = move || {
            let chosen = programs::for_data(&settings, configured.as_deref(), &operations, major);
            programs::note_used(&settings, configured.as_deref(), chosen.as_deref());
            chosen
        };
        let Some(bin_dir) = run_blocking(find).await else { return };
        self.change_start_memory(|memory| {
            memory.configure(with_programs(&memory.all_roles, bin_dir))
        });
    }

    /// Locks the record of the last start for reading. A change goes through [`Self::change_start_memory`].
    pub fn start_memory(&self) -> impl Deref<Target = StartMemory> {
        self.last_start.lock()
    }

    /// Locks the passwords for reading. A change goes through [`Self::change_known_passwords`].
    pub fn known_passwords(&self) -> impl Deref<Target = KnownPasswords> {
        self.passwords.lock()
    }

    /// Waits until no other task writes configuration files or records.
    pub async fn lock_files(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.files.lock().await
    }

    /// Changes the record of the last start, and updates the settings in use.
    pub fn change_start_memory<T>(&self, change: impl FnOnce(&mut StartMemory) -> T) -> T {
        let mut memory = self.last_start.lock();
        let result = change(&mut memory);
        let settings = self.passwords.lock().applied_to(memory.settings());
        *self.current.write() = settings;
        result
    }

    /// Changes what is known of the passwords, and with it the logins in use. Returns whether something changed.
    pub fn change_known_passwords(
        self: &Arc<Self>,
        change: impl FnOnce(&mut KnownPasswords),
    ) -> bool {
        self.change_start_memory_and_passwords(|_, known| change(known))
    }

    /// Changes both of what the settings in use are made of. Returns whether the passwords have changed.
    fn change_start_memory_and_passwords(
        self: &Arc<Self>,
        change: impl FnOnce(&mut StartMemory, &mut KnownPasswords),
    ) -> bool {
        let (is_new, pending_users) = self.change_start_memory(|memory| {
            let mut known = self.passwords.lock();
            let before = known.clone();
            change(memory, &mut known);
            (*known != before, known.users_with_pending_password())
        });
        if is_new {
            self.pending_users.send_if_modified(|now| {
                let is_other = *now != pending_users;
                *now = pending_users;
                is_other
            });
            self.save_passwords();
        }
        is_new
    }

    /// Notes whether another member has refused the password for replication.
    pub fn note_upstream_login(self: &Arc<Self>, is_refused: bool) {
        if self.passwords.lock().is_refused_upstream() != is_refused {
            self.change_known_passwords(|known| known.record_upstream_login(is_refused));
        }
    }

    /// Watches the users whose configured password the local server does not accept yet.
    pub fn awaited_passwords(&self) -> watch::Receiver<BTreeSet<AgentUser>> {
        self.pending_users.subscribe()
    }

    /// Returns the users for whom a new password is configured, while the old one is in force.
    pub fn changed_passwords(&self) -> BTreeSet<AgentUser> {
        self.passwords.lock().changed()
    }

    /// Saves the passwords for the next agent, beside the caller.
    pub fn save_passwords(self: &Arc<Self>) {
        let active = self.clone();
        hathi_tasks::spawn(async move {
            // One after the other, so that the last one writes what is known last.
            let _writing = active.files.lock().await;
            let settings = active.current();
            let Some(text) = active.passwords.lock().record(&settings) else { return };
            let saved = run_blocking(move || match passwords_file(&settings) {
                Some(path) => replace_if_changed(&path, &text, 0o600).map(|_| ()),
                None => Ok(()),
            });
            if let Some(Err(why)) = saved.await {
                tracing::debug!("the passwords for the next agent: {why}");
            }
        });
    }

    /// Records the configuration of this attempt. [`Self::record_start`] confirms it.
    pub async fn record_start_attempt(&self, settings: Arc<PostgresSettings>) {
        let start_in_progress = run_blocking(move || StartedConfiguration::of(&settings)).await;
        self.last_start.lock().start_in_progress = start_in_progress;
    }

    /// Records that PostgreSQL started with this configuration.
    pub fn record_start(self: &Arc<Self>) {
        let mut memory = self.last_start.lock();
        let Some(start_in_progress) = memory.start_in_progress.take() else { return };
        memory.started = Some(start_in_progress);
        drop(memory);
        let active = self.clone();
        hathi_tasks::spawn(async move { active.save_last_start().await });
    }

    /// Reads the configuration from the existing files, if there is no record. They are about to be
    /// overwritten.
    pub async fn load_last_start(&self, settings: Arc<PostgresSettings>) {
        if self.last_start.lock().started.is_some() {
            return;
        }
        let started = run_blocking(move || StartedConfiguration::of_files(&settings)).await;
        self.last_start.lock().started = started.flatten();
    }

    /// Notes for good if the running server offers TLS. `SHOW ssl` does not tell: it is on even after a reload that
    /// could not load the certificate. `reachable` has the addresses of that server.
    pub async fn note_tls(&self, reachable: &PostgresSettings, by: Deadline) {
        if self.last_start.lock().has_served_tls {
            return;
        }
        let data_dir = reachable.data_dir.clone();
        let altered = run_blocking_until(by, move || auto_conf::entries(&data_dir)).await;
        if !reachable
            .parameters
            .keys()
            .chain(altered.unwrap_or_default().keys())
            .any(|it| is_tls(it))
        {
            return;
        }
        let host = reachable.local_host(false);
        let offer = tokio::time::timeout(by.left(), certificate_hosts(&host, reachable.port)).await;
        if matches!(offer, Ok(Ok(Some(_)))) {
            self.last_start.lock().has_served_tls = true;
            self.save_last_start().await;
        }
    }

    pub async fn save_last_start(&self) {
        // Otherwise an older record could overwrite a newer one, and revert values that were released.
        let _writing = self.files.lock().await;
        let record = self.last_start.lock().record();
        let path = record_file(&self.current());
        let saved = run_blocking(move || {
            let text = serde_json::to_vec(&record)?;
            replace_if_changed(&path, &text, 0o600)
        });
        if let Some(Err(why)) = saved.await {
            tracing::debug!("{LAST_START_FILE}: {why}");
        }
    }
}

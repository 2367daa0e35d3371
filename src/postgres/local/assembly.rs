//! [`LocalPostgres`], which creates and owns the parts of the local server.

use crate::follow::Follower;
use crate::observer::{Observer, ObserverMemory};
use hathi_dcs::Timeline;
use hathi_model::effects::PgError;
use hathi_postgres_copy::bootstrap::Bootstrapper;
use hathi_postgres_copy::clone::Cloner;
use hathi_postgres_copy::copy_progress::CopyStatus;
use hathi_postgres_copy::copy_target::CopyTarget;
use hathi_postgres_copy::delta::copier::DeltaCopier;
use hathi_postgres_copy::delta::page_lsns::PageLsnService;
use hathi_postgres_copy::rewind::Rewinder;
use hathi_postgres_lifecycle::archive_catch_up::ArchiveCatchUp;
use hathi_postgres_lifecycle::archiver::Archiver;
use hathi_postgres_lifecycle::promote::Promoter;
use hathi_postgres_lifecycle::single_user::SingleUserMode;
use hathi_postgres_lifecycle::slot_copy::SlotCopier;
use hathi_postgres_lifecycle::start::Starter;
use hathi_postgres_lifecycle::stop::Stopper;
use hathi_postgres_server::accepted_settings::ParameterChecker;
use hathi_postgres_server::callbacks::CallbackRunner;
use hathi_postgres_server::config_files::ConfigFiles;
use hathi_postgres_server::config_files::commit_wait::CommitWait;
use hathi_postgres_server::directory::DataDirectory;
use hathi_postgres_server::monitor::Monitor;
use hathi_postgres_server::password_change::PasswordChanger;
use hathi_postgres_server::profile::Profiler;
use hathi_postgres_server::state::ServerState;
use hathi_postgres_server::supervisor::{PostmasterHooks, Supervisor};
use hathi_postgres_settings::PostgresSettings;
use hathi_postgres_slots::SlotManager;
use std::sync::Arc;

/// Creates a part, and gives it a handle to each of the parts that it uses.
macro_rules! wire {
    ($part:ident::new($($used:ident),+)) => {
        Arc::new($part::new($($used.clone()),+))
    };
    ($part:ident { $($used:ident),+ $(; $field:ident: $value:expr)* }) => {
        Arc::new($part { $($used: $used.clone(),)+ $($field: $value,)* })
    };
}

/// The local PostgreSQL. Clones refer to the same server.
///
/// Each part knows only parts above it in this list, and gets them when it is created.
#[derive(Clone)]
pub struct LocalPostgres {
    pub server: Arc<ServerState>,
    pub callbacks: Arc<CallbackRunner>,
    pub data_dir: Arc<DataDirectory>,
    pub supervisor: Arc<Supervisor>,
    pub monitor: Arc<Monitor>,
    pub profiler: Arc<Profiler>,
    pub parameter_checker: Arc<ParameterChecker>,
    pub config_files: Arc<ConfigFiles>,
    pub passwords: Arc<PasswordChanger>,
    pub(crate) archiver: Arc<Archiver>,
    pub(crate) slots: Arc<SlotManager>,
    pub(crate) starter: Arc<Starter>,
    pub(crate) stopper: Arc<Stopper>,
    pub(crate) promoter: Arc<Promoter>,
    pub(crate) single_user: Arc<SingleUserMode>,
    pub(crate) slot_copier: Arc<SlotCopier>,
    pub delta_copier: Arc<DeltaCopier>,
    pub page_lsns: Arc<PageLsnService>,
    pub(crate) cloner: Arc<Cloner>,
    pub rewinder: Arc<Rewinder>,
    pub(crate) bootstrapper: Arc<Bootstrapper>,
    pub observer: Arc<Observer>,
    pub follower: Arc<Follower>,
}

impl LocalPostgres {
    /// Creates the parts without touching the server. The first observation takes over a running one.
    #[rustfmt::skip] // It reads as a table of which part uses which.
    pub fn new(settings: Arc<PostgresSettings>, hooks: PostmasterHooks) -> Self {
        let hooks = Arc::new(hooks);
        let server = Arc::new(ServerState::new(settings));
        let callbacks = Arc::new(CallbackRunner::new(server.clone(), server.role()));
        let data_dir = wire!(DataDirectory::new(server));
        let supervisor = wire!(Supervisor::new(server, data_dir, hooks));
        let monitor = wire!(Monitor::new(server, data_dir, supervisor));
        let profiler = wire!(Profiler::new(supervisor, monitor));
        let parameter_checker = wire!(ParameterChecker { server, supervisor, hooks; memory: Default::default() });
        let commit_wait = wire!(CommitWait::new(server, supervisor));
        let config_files = wire!(ConfigFiles {
            server, callbacks, data_dir, supervisor, monitor, parameter_checker, commit_wait;
            is_archive_withheld: false.into(); has_client_lockout: false.into(); memory: Default::default()
        });
        let passwords = wire!(PasswordChanger { server, supervisor, config_files });
        let archiver = wire!(Archiver { server, data_dir, monitor; memory: Default::default() });
        let slots = wire!(SlotManager::new(server, supervisor, monitor, config_files));
        let starter = wire!(Starter {
            server, callbacks, data_dir, supervisor, monitor, parameter_checker, config_files, archiver, slots
        });
        let stopper = wire!(Stopper { server, callbacks, data_dir, supervisor, monitor, hooks; memory: Default::default() });
        let promoter = wire!(Promoter { server, callbacks, data_dir, supervisor, config_files, archiver });
        let single_user = wire!(SingleUserMode { server, data_dir, supervisor, config_files, archiver });
        let slot_copier = wire!(SlotCopier { server, callbacks, supervisor, config_files, slots, starter, stopper });
        let copy_status = wire!(CopyStatus::new(server));
        let copy_target = wire!(CopyTarget::new(data_dir));
        let delta_copier =
            wire!(DeltaCopier { server, data_dir, supervisor, config_files, copy_status, copy_target; memory: Default::default() });
        let page_lsns = wire!(PageLsnService::new(server, data_dir));
        let cloner = wire!(Cloner {
            server, data_dir, supervisor, config_files, copy_status, copy_target, delta_copier
        });
        let rewinder = wire!(Rewinder {
            server, data_dir, supervisor, monitor, config_files, archiver, single_user, copy_target;
            early_logins: None.into()
        });
        let bootstrapper = wire!(Bootstrapper {
            server, callbacks, data_dir, supervisor, monitor, config_files, starter, single_user, copy_target
        });
        let observer = wire!(Observer {
            server, callbacks, data_dir, supervisor, monitor, parameter_checker, config_files, slots, starter, stopper,
            copy_status, hooks; memory: ObserverMemory::default()
        });
        let follower = wire!(Follower {
            server, callbacks, data_dir, supervisor, monitor, config_files, observer; is_detached: false.into()
        });

        let settings = server.settings();
        data_dir.health.monitor(settings.watch_disk.then(|| settings.data_dir.clone()));
        Self {
            server, callbacks, data_dir, supervisor, monitor, parameter_checker, config_files, passwords, archiver,
            slots, starter, stopper, promoter, single_user, slot_copier, delta_copier, page_lsns, cloner, rewinder,
            bootstrapper, observer, follower, profiler
        }
    }

    /// Returns the settings in use: the configured ones, except for those that are reverted.
    pub fn settings(&self) -> Arc<PostgresSettings> {
        self.server.settings()
    }

    /// Returns the configured settings in each role that this member can get.
    pub fn settings_in_each_role(&self) -> Vec<Arc<PostgresSettings>> {
        Arc::unwrap_or_clone(self.server.active_settings.of_all_roles()).in_each_role()
    }

    /// Returns the archiving of this server as the primary on `timeline`.
    ///
    /// # Errors
    /// The server does not answer.
    pub async fn open_archive_catch_up(
        &self,
        timeline: Timeline,
    ) -> Result<ArchiveCatchUp, PgError> {
        let (server, supervisor) = (self.server.clone(), self.supervisor.clone());
        ArchiveCatchUp::open(server, supervisor, self.monitor.clone(), timeline).await
    }

    /// Sets other settings; [`ConfigFiles::apply_configuration`] puts them in force.
    pub fn set_settings(&self, settings: Arc<PostgresSettings>) {
        self.data_dir.health.monitor(settings.watch_disk.then(|| settings.data_dir.clone()));
        self.server.active_settings.configure(settings);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Deadline, State};
    use hathi_model::effects::StartMode;

    /// A missing directory is made, and one that cannot be made ends the start.
    #[tokio::test]
    async fn a_start_fails_without_its_directories() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        std::fs::create_dir(at("data")).unwrap();
        std::fs::write(at("data/PG_VERSION"), "15\n").unwrap();
        std::fs::write(at("file"), "").unwrap();
        let mut settings = PostgresSettings::new("a", "demo", at("data"), 1);
        settings.bin_dir = Some(at("no programs"));
        let sockets = format!("{}, {}", at("run").display(), at("file/run").display());
        settings.parameters.insert("unix_socket_directories".into(), sockets);
        let postgres = LocalPostgres::new(Arc::new(settings), PostmasterHooks::default());
        let started =
            postgres.starter.start_server(StartMode::AsPrimary, Deadline::in_ms(60_000)).await;
        let why = started.unwrap_err().to_string();
        assert!(why.contains("file/run"), "{why}");
        assert_eq!(postgres.server.state(), State::StartFailed);
        assert!(at("run").is_dir());
    }
}

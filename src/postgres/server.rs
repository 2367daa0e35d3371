//! [`LocalPostgres`], which creates and owns the parts of this crate.

use crate::callbacks::CallbackRunner;
use crate::config::PostgresSettings;
use crate::config::accepted_settings::ParameterChecker;
use crate::config::files::ConfigFiles;
use crate::config::files::commit_wait::CommitWait;
use crate::data_dir::directory::DataDirectory;
use crate::observer::{Observer, ObserverMemory};
use crate::process::archive_catch_up::ArchiveCatchUp;
use crate::process::archiver::Archiver;
use crate::process::promote::Promoter;
use crate::process::single_user::SingleUserMode;
use crate::process::start::Starter;
use crate::process::stop::Stopper;
use crate::process::supervisor::{PostmasterHooks, Supervisor};
use crate::replication::bootstrap::Bootstrapper;
use crate::replication::clone::Cloner;
use crate::replication::copy_progress::CopyStatus;
use crate::replication::copy_target::CopyTarget;
use crate::replication::delta::copier::DeltaCopier;
use crate::replication::delta::page_lsns::PageLsnService;
use crate::replication::follow::Follower;
use crate::replication::rewind::Rewinder;
use crate::replication::slot_copy::SlotCopier;
use crate::replication::slots::SlotManager;
use crate::sql::monitor::Monitor;
use crate::sql::password_change::PasswordChanger;
use crate::sql::profile::Profiler;
use crate::state::ServerState;
use hathi_dcs::Timeline;
use hathi_model::effects::PgError;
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
    pub(crate) supervisor: Arc<Supervisor>,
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
    pub(crate) rewinder: Arc<Rewinder>,
    pub(crate) bootstrapper: Arc<Bootstrapper>,
    pub observer: Arc<Observer>,
    pub follower: Arc<Follower>,
}

impl LocalPostgres {
    /// Creates the parts without touching the server. The first observation takes over a running one.
    /// (PG-014)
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
            server, data_dir, supervisor, monitor, config_files, archiver, single_user, copy_target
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

    /// Returns the settings in use: the configured ones, except for those that are reverted. (PG-544)
    pub fn settings(&self) -> Arc<PostgresSettings> {
        self.server.settings()
    }

    /// Returns the configured settings in each role that this member can get. (PG-392)
    pub fn settings_in_each_role(&self) -> Vec<Arc<PostgresSettings>> {
        Arc::unwrap_or_clone(self.server.active_settings.of_all_roles()).in_each_role()
    }

    /// Returns the archiving of this server as the primary on `timeline`. (PG-950)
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

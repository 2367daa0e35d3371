//! The configuration of a command, and the choice of the cluster and of the Citus group to which it connects.

use super::{Cluster, MemberClient, api_url, node_files, rest_store};
use crate::console::Console;
use crate::model::groups::Groups;
use crate::options::GlobalOptions;
use crate::outcome::CtlError;
use hathi_config::{self as config, CtlConfig, DcsSection, DcsUrl, Environment};
use hathi_dcs::{CitusGroup, Scope, Timing};
use hathi_postgres::{PostgresSettings, repository};
use hathi_process::owner;
use rustix::fs::{Access, access};
use rustix::io::Errno;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The stores that a configuration may name, as `patronictl` lists them.
const STORES: &str = "consul, etcd, etcd3, kubernetes, raft, redis, zookeeper";

/// The refusal of `patronictl`, with its slip, because scripts may match on it.
pub const GROUP_IS_REQUIRED: &str = "For Citus clusters the --group must me specified";

/// What every command has: the configuration, the console, and the clients.
#[derive(Clone)]
pub struct Context<'a> {
    pub console: &'a Console,
    pub config: CtlConfig,
    /// Returns the definition of the whole command line, for completions and man pages.
    pub program: fn() -> clap::Command,
    /// The file that was read. It may be that of a node.
    pub config_file: Option<PathBuf>,
    /// The variables at the start.
    pub environment: Environment,
    /// Sends requests to members.
    pub members: MemberClient,
    /// `--api-url` as `scheme://host:port`: the only way to the cluster.
    pub api_url: Option<String>,
    /// `--group`.
    named_group: Option<CitusGroup>,
    /// Time limit of one request to the DCS.
    pub limit: Duration,
}

impl<'a> Context<'a> {
    /// Reads the configuration. Nothing is connected yet.
    ///
    /// # Errors
    /// A wrong URL, or a wrong section of the DCS.
    pub fn new(
        console: &'a Console,
        options: &GlobalOptions,
        program: fn() -> clap::Command,
    ) -> Result<Self, CtlError> {
        let environment: Environment = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
            .collect();
        let url = options.dcs_url.as_deref().filter(|url| !url.is_empty());
        let url = url.map(DcsUrl::parse).transpose().map_err(CtlError::refused)?;
        let config_file = options.config_file.clone();
        let mut config = config::load_ctl(
            config_file.as_deref(),
            &environment,
            url.as_ref(),
            hathi_stores::COMPILED_STORES,
        )
        .map_err(|error| CtlError::refused(error.to_string()))?;
        let seconds = if options.time_limit.is_finite() { options.time_limit } else { 10.0 };
        let limit = Duration::from_secs_f64(seconds.clamp(0.1, 86_400.0));
        let api_url = options.api_url.as_deref().filter(|url| !url.is_empty());
        let (api_url, login) = api_url.map(api_url::parse).transpose()?.unzip();
        if api_url.is_some() && options.group.is_some() {
            return Err(CtlError::refused(
                "--api-url reaches only the Citus group of its member: leave out --group, or name the store with -c or -d",
            ));
        }
        config.ctl.authentication = login.flatten().or(config.ctl.authentication);
        let members = MemberClient::new(&config.ctl, options.insecure, limit, api_url.clone())
            .map_err(|error| CtlError::refused(error.to_string()))?;
        Ok(Self {
            console,
            program,
            config,
            config_file,
            environment,
            members,
            api_url,
            named_group: options.group,
            limit,
        })
    }

    /// Returns the same context with another console, for a command whose lines are not printed.
    pub fn with_console(&self, console: &'a Console) -> Self {
        Self { console, ..self.clone() }
    }

    /// Returns the same context for the other clusters of the store, which need not have Citus.
    pub fn without_group(&self) -> Self {
        Self {
            config: CtlConfig { citus: None, ..self.config.clone() },
            named_group: None,
            ..self.clone()
        }
    }

    /// Returns the same context as if `--group` named this group.
    pub fn with_group(&self, group: Option<CitusGroup>) -> Self {
        Self { named_group: group, ..self.clone() }
    }

    /// Refuses `--group` for a command that acts on all groups, for this reason.
    ///
    /// # Errors
    /// The option was given.
    pub fn refuse_named_group(&self, why: &str) -> Result<(), CtlError> {
        self.named_group
            .map_or(Ok(()), |_| Err(CtlError::refused(format!("{why}: leave out --group"))))
    }

    /// Reads the configuration as that of a node. `None`: an agent would not start with it.
    pub fn load_local(&self) -> Option<config::Local> {
        let file = self.config_file.as_deref();
        Some(config::load(file, &self.environment, hathi_stores::COMPILED_STORES).ok()?.0)
    }

    /// As [`Self::load_local`], if that node belongs to this cluster and to its group.
    pub fn load_local_of(&self, cluster: &Cluster) -> Option<config::Local> {
        self.load_local()
            .filter(|it| it.scope.scope() == cluster.name && it.scope.group() == cluster.group)
    }

    /// Returns the repository in this node's file, as the group of `cluster` has it, with the major version and the
    /// settings of this node's PostgreSQL.
    ///
    /// # Errors
    /// PostgreSQL's programs cannot be run.
    pub async fn load_repository(
        &self,
        cluster: &Cluster,
    ) -> Result<Option<(config::Repository, u32, PostgresSettings)>, repository::BackupError> {
        let Some(local) = self.load_local().filter(|it| it.scope.scope() == cluster.name) else {
            return Ok(None);
        };
        let Some(found) = local.repository() else { return Ok(None) };
        let settings = PostgresSettings::from_config(
            &local,
            &config::effective(&local, &local.first_dynamic()).0,
        );
        Ok(Some((
            found.of_group(&cluster.name, cluster.group),
            repository::major_of(&settings).await?,
            settings,
        )))
    }

    /// True if a file, an option or a variable tells how to reach a cluster.
    pub fn has_store(&self) -> bool {
        self.config.dcs.is_some() || self.api_url.is_some()
    }

    /// Checks that the command is not left to guess among the clusters of this machine.
    ///
    /// # Errors
    /// It has no store, and the machine has several files of nodes.
    pub fn check_unambiguous(&self) -> Result<(), CtlError> {
        let files = if self.has_store() {
            Vec::new()
        } else {
            node_files::list(node_files::DIRECTORY.as_ref())
        };
        if files.len() < 2 {
            return Ok(());
        }
        Err(CtlError::Usage(format!(
            "this machine has the clusters {}; name exactly one of them, or its file, as in -c {}",
            Vec::from_iter(files.iter().map(|it| node_files::cluster_of(it))).join(", "),
            files[0].display()
        )))
    }

    /// Returns the name that a command was given, or the default of the configuration.
    ///
    /// # Errors
    /// There is neither.
    pub fn cluster_name(&self, argument: Option<&str>) -> Result<String, CtlError> {
        self.check_unambiguous()?;
        let name = argument.or(self.config.scope.as_deref()).map(str::to_owned);
        match (name, &self.api_url) {
            (Some(name), _) => Ok(name),
            // The member itself says which cluster it belongs to.
            (None, Some(_)) => Ok(String::new()),
            (None, None) => Err(CtlError::Usage(
                "Missing argument 'CLUSTER_NAME'. Name the cluster, or set scope in the configuration; on a member, \
                 run this as root or as postgres".into(),
            )),
        }
    }

    /// Returns the group of a command that acts on one: that of `--group`, or of the configuration. Behind `--api-url` the
    /// member's group appears as a cluster without Citus, because the REST API does not name it.
    pub fn group(&self) -> Option<CitusGroup> {
        let of_file = self.config.citus.as_ref().map(|citus| citus.group);
        self.named_group.or(of_file).filter(|_| self.api_url.is_none())
    }

    /// Refuses to take the group from the configuration, for a command that is too grave for a default.
    ///
    /// # Errors
    /// Only the configuration names a group.
    pub fn require_named_group(&self) -> Result<(), CtlError> {
        if self.group() == self.named_group {
            Ok(())
        } else {
            Err(CtlError::refused(GROUP_IS_REQUIRED))
        }
    }

    /// Connects to a cluster, and with Citus to the group of [`Self::group`].
    ///
    /// # Errors
    /// No DCS is configured, or its client cannot be made.
    pub async fn connect(&self, name: &str) -> Result<Cluster, CtlError> {
        self.connect_with_retries(name, Instant::now()).await
    }

    /// Like [`Self::connect`], but waits until `end` for an answer from `--api-url`.
    pub async fn connect_with_retries(
        &self,
        name: &str,
        end: Instant,
    ) -> Result<Cluster, CtlError> {
        if let Some(url) = &self.api_url {
            let store =
                rest_store::RestStore::connect(self.members.clone(), url, self.limit, end).await?;
            let member_scope = store.scope.clone();
            if !name.is_empty() && name != member_scope {
                return Err(CtlError::refused(format!(
                    "{url} belongs to cluster {member_scope}, not to {name}"
                )));
            }
            return Ok(Cluster::new(member_scope, Arc::new(store), self.limit));
        }
        self.check_unambiguous()?;
        let Some(section) = &self.config.dcs else {
            return Err(CtlError::refused(format!(
                "Can not find suitable configuration of distributed configuration store\n\
                 Available implementations: {STORES}{}",
                node_files::hint()
            )));
        };
        self.connect_to(section, self.config.namespace(), name)
    }

    /// Connects to a cluster in this DCS, whatever the configuration names.
    ///
    /// # Errors
    /// The client cannot be made.
    pub fn connect_to(
        &self,
        section: &DcsSection,
        namespace: &str,
        name: &str,
    ) -> Result<Cluster, CtlError> {
        self.open(section, Scope::new(namespace, name).with_group(self.group()))
    }

    /// Connects to one of the groups that [`Cluster::load_groups`] has returned.
    ///
    /// # Errors
    /// The client cannot be made.
    pub fn connect_to_group(
        &self,
        cluster: &Cluster,
        group: Option<CitusGroup>,
    ) -> Result<Cluster, CtlError> {
        match &cluster.section {
            Some(section) if group != cluster.group => {
                let scope = Scope::new(self.config.namespace(), &cluster.name);
                self.open(section, scope.with_group(group))
            }
            Some(_) | None => Ok(cluster.clone()),
        }
    }

    /// Connects to each of these groups of a cluster, in their order.
    ///
    /// # Errors
    /// A client cannot be made.
    pub fn connect_to_groups(
        &self,
        cluster: &Cluster,
        groups: &Groups,
    ) -> Result<Vec<Cluster>, CtlError> {
        groups.views.iter().map(|(group, _)| self.connect_to_group(cluster, *group)).collect()
    }

    fn open(&self, section: &DcsSection, scope: Scope) -> Result<Cluster, CtlError> {
        let (name, group) = (scope.scope().to_owned(), scope.group());
        let dcs = hathi_stores::client(section, scope, Timing::default());
        let dcs = dcs.map_err(|error| CtlError::refused(error.to_string()))?;
        let mut cluster = Cluster::new(name, dcs, self.limit);
        (cluster.group, cluster.is_group_named) = (group, self.named_group.is_some());
        cluster.section = Some(section.clone());
        Ok(cluster)
    }
}

/// Checks that the named file exists, and that the operator may read it.
///
/// # Errors
/// The line of `patronictl`.
pub fn check_config_file(options: &GlobalOptions) -> Result<(), CtlError> {
    let Some(file) = &options.config_file else { return Ok(()) };
    match access(owner::resolve(file), Access::READ_OK) {
        Ok(()) => Ok(()),
        // The operator is root, who has read the file or was told why not.
        Err(Errno::ACCESS) if owner::assumed_user().is_some() => Ok(()),
        Err(_) => Err(CtlError::refused(format!(
            "Provided config file {} not existing or no read rights. Check the -c/--config-file parameter",
            file.display()
        ))),
    }
}

//! Answers the requests that need the cluster's secret or a token.

use crate::active_config::ActiveConfig;
use hathi_dcs::{CitusGroup, ClusterView, Dcs, Deadline, Freshness};
use hathi_postgres::LocalPostgres;
use hathi_postgres::repository::{self, BackupError};
use hathi_postgres::settings::citus;
use hathi_secret::channel::{Invitation, RepositoryRequest, Request, Response};
use hathi_secret::{Caller, Keyring, NodeFile, Replacement, Rotation, RotationStep, SecretError};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Time limit in milliseconds for reading the store or the roles.
const LOAD_LIMIT_MS: u64 = 3_000;
/// Time limit for the work on the files.
const DISK_LIMIT: Duration = Duration::from_secs(10);
/// A password in one of these variables would override the new one in the file.
const PASSWORD_VARIABLES: [&str; 6] = [
    "PATRONI_RESTAPI_PASSWORD",
    "PATRONI_CTL_PASSWORD",
    "PATRONI_RAFT_PASSWORD",
    "PATRONI_SUPERUSER_PASSWORD",
    "PATRONI_REPLICATION_PASSWORD",
    "PATRONI_REWIND_PASSWORD",
];

/// Executes one such request at a time.
pub struct SecretService {
    /// The agent's configuration file.
    pub path: Option<PathBuf>,
    pub environment: hathi_config::Environment,
    pub keyring: Arc<Keyring>,
    pub dcs: Arc<dyn Dcs>,
    pub postgres: LocalPostgres,
    pub configuration: Arc<ActiveConfig>,
    pub turn: tokio::sync::Mutex<()>,
}

async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, SecretError> + Send + 'static,
) -> Result<T, SecretError> {
    let done = tokio::time::timeout(DISK_LIMIT, hathi_tasks::spawn_blocking(work)).await;
    done.ok().and_then(Result::ok).ok_or(SecretError("its disk does not answer".to_owned()))?
}

fn list_members(view: &ClusterView) -> Vec<(String, String)> {
    let members = view.members.iter().filter_map(|member| {
        let address = hathi_rest::client::address_of(member.data.api_url.as_deref()?)?;
        Some((member.name.to_string(), address.to_string()))
    });
    members.collect()
}

impl SecretService {
    /// Returns the response for the client at `address`. The log says who got or changed what.
    pub async fn respond(&self, request: Request, caller: &Caller, address: IpAddr) -> Response {
        let _turn = self.turn.lock().await;
        self.execute(request, caller, address).await.unwrap_or_else(|SecretError(why)| {
            tracing::warn!("a request of {address} with {caller} is refused: {why}");
            Response::Refused(why)
        })
    }

    /// Reads the file, and accepts its secrets from now on.
    async fn read_file(&self) -> Result<NodeFile, SecretError> {
        let path = self.path.clone().unwrap_or_default();
        let file = on_disk(move || {
            for line in hathi_secret::undo_unfinished_changes(&path) {
                tracing::warn!("{line}");
            }
            NodeFile::read(&path)
        });
        let file = file.await?;
        self.keyring.use_file(Some(&file));
        Ok(file)
    }

    async fn execute(
        &self,
        request: Request,
        caller: &Caller,
        address: IpAddr,
    ) -> Result<Response, SecretError> {
        let file = self.read_file().await?;
        if !self.keyring.accepts(caller) {
            return Err(SecretError("this secret or token is no longer valid".to_owned()));
        }
        match request {
            Request::Invite => {
                let invitation = self.invite(file).await?;
                tracing::warn!(
                    "{address} has fetched this node's file and its passwords, with {caller}"
                );
                Ok(Response::Invitation(invitation))
            }
            _ if caller.is_token => Err(SecretError("a token allows only to join".to_owned())),
            Request::ListHosts => on_disk(move || file.hosts()).await.map(Response::Names),
            Request::AddToken { token, seconds } => {
                let name = hathi_secret::credential_name(&token);
                self.keyring.add_token(token, Deadline::in_ms(1_000 * u64::from(seconds)))?;
                tracing::info!(
                    "{address} has made the token {name}, which is valid for {seconds} s"
                );
                Ok(Response::Done)
            }
            Request::RevokeTokens => {
                let names = self.keyring.revoke_tokens();
                tracing::info!("{address} has withdrawn all tokens: [{}]", names.join(", "));
                Ok(Response::Names(names))
            }
            Request::SetRepository(request) => {
                self.set_repository(file, request).await.map_err(|why| SecretError(why.into_line()))
            }
            Request::Rotate { .. } if citus::needs_passwords(&self.postgres.settings()) => {
                let why = "its Citus groups log in to each other with passwords; change those by hand (docs/citus.md)";
                Err(SecretError(why.to_owned()))
            }
            Request::Rotate { rotation, step } => self.rotate(file, rotation, step, address).await,
        }
    }

    async fn invite(&self, file: NodeFile) -> Result<Invitation, SecretError> {
        // The file has the next secrets then, which the old ones must not fetch.
        if let Some(rotation) = file.rotation() {
            let command = rotation.kind.command();
            return Err(SecretError(format!(
                "{} until `{command}` is finished",
                hathi_secret::channel::JOINING_IS_BLOCKED
            )));
        }
        let view = self.dcs.load(Freshness::Latest, Deadline::in_ms(LOAD_LIMIT_MS)).await;
        let view = view.map_err(|why| SecretError(why.to_string()))?;
        let (members, store) = (list_members(&view), view.store.clone());
        let groups = self.list_groups().await.map_err(|why| {
            SecretError(format!(
                "it cannot list the Citus groups; try again when its PostgreSQL runs: {}",
                why.into_line()
            ))
        })?;
        on_disk(move || {
            Ok(Invitation {
                chain: file.chain()?,
                configuration: file.text,
                members,
                store,
                groups,
            })
        })
        .await
    }

    /// Returns the Citus groups that have or have had data, with their members.
    async fn list_groups(
        &self,
    ) -> Result<BTreeMap<CitusGroup, Option<Vec<(String, String)>>>, BackupError> {
        if self.postgres.settings().citus.is_none() {
            return Ok(BTreeMap::new());
        }
        let by = Deadline::in_ms(LOAD_LIMIT_MS);
        // After a rebuild, or the loss of the store, only Citus knows that a group has shards.
        let session = self.postgres.supervisor.open_citus_session(None, None, by).await?;
        let rows = session.rows("SELECT groupid FROM pg_catalog.pg_dist_node", by).await?;
        let known = rows.iter().filter_map(|row| Some((row.get(0)?.parse().ok()?, None)));
        let mut groups = BTreeMap::from_iter(known);
        let views = self.dcs.load_groups(None, by).await?;
        let created = views.iter().filter(|(_, view)| view.system_id().is_some());
        groups.extend(created.map(|(group, view)| (*group, Some(list_members(view)))));
        Ok(groups)
    }

    async fn set_repository(
        &self,
        file: NodeFile,
        request: RepositoryRequest,
    ) -> Result<Response, BackupError> {
        let RepositoryRequest { location, tool, shared_file, retention_days } = request;
        let text = hathi_config::with_repository(
            &file.text,
            &location,
            tool.as_deref(),
            retention_days.unwrap_or(1),
        );
        let (text, path) =
            (text.ok_or("its file cannot be edited")?, self.path.clone().unwrap_or_default());
        let edit = move || {
            let environment = [("PATRONI_CONFIGURATION".to_owned(), text.clone())].into();
            let loaded = hathi_config::load(None, &environment, hathi_stores::COMPILED_STORES);
            let in_file = |why: hathi_config::ConfigError| {
                SecretError(
                    why.to_string().replace("PATRONI_CONFIGURATION", &path.to_string_lossy()),
                )
            };
            let (local, staged) = (loaded.map_err(in_file)?.0, Replacement::stage(&path, &text)?);
            retention_days.map_or(Ok(()), |_| staged.commit())?;
            Ok((local, shared_file.is_none_or(|it| it.exists())))
        };
        let (local, is_shared) = on_disk(edit).await?;
        let repository = local.repository().ok_or("its file cannot be edited")?;
        if retention_days.is_some() {
            tracing::info!("backup.repository is now {}", repository.location);
            self.configuration.reload().await?;
            let by = Deadline::in_ms(LOAD_LIMIT_MS);
            let session = self.postgres.supervisor.connect(LOAD_LIMIT_MS, by).await?;
            let archives = session.row("SHOW archive_mode", by).await?.get(0) == Some("on");
            return Ok(if archives {
                Response::Done
            } else {
                Response::NotYet("a restart".into())
            });
        }
        let view = self.dcs.load(Freshness::Latest, Deadline::in_ms(LOAD_LIMIT_MS)).await?;
        let is_own = |id: &str| view.initialize.as_deref() == Some(id);
        let days = repository::check(repository, &self.postgres.settings(), is_own).await?;
        if !is_shared {
            return Err(format!("its {location} is not the directory of this node: mount the same storage on all nodes").into());
        }
        let own =
            local.backup.as_ref().filter(|_| !file.document["backup"]["retention_days"].is_null());
        Ok(Response::RetentionDays(own.map_or(days, |it| it.retention_days)))
    }

    async fn rotate(
        &self,
        file: NodeFile,
        rotation: Rotation,
        step: RotationStep,
        address: IpAddr,
    ) -> Result<Response, SecretError> {
        if let Some(name) =
            PASSWORD_VARIABLES.iter().find(|name| self.environment.contains_key(**name))
        {
            return Err(SecretError(format!(
                "its agent has {name}; write that password into its file"
            )));
        }
        let (path, environment) = (self.path.clone(), self.environment.clone());
        let (command, changes_roles) = (rotation.kind.command(), rotation.changes_roles);
        // The leader changes only a password that it knows.
        let is_first = step == RotationStep::Check && file.rotation().is_none();
        if is_first && changes_roles && self.postgres.monitor.is_primary() {
            self.check_roles().await.map_err(|why| {
                SecretError(format!(
                    "{why}; if that lasts, give the role the password of the file with ALTER ROLE"
                ))
            })?;
        }
        let needs_reload = on_disk(move || {
            // An edit that the reload would refuse must show before the file is changed.
            hathi_config::load(path.as_deref(), &environment, hathi_stores::COMPILED_STORES)
                .map_err(|why| SecretError(why.to_string()))?;
            file.rotate(&rotation, step)
        });
        if needs_reload.await? {
            self.read_file().await?;
            self.configuration.reload().await.map_err(SecretError)?;
            tracing::info!("{address} runs `{command}`: this node has taken the step {step:?}");
        }
        if step == RotationStep::Confirm && changes_roles {
            return Ok(self.check_roles().await.map_or_else(Response::NotYet, |()| Response::Done));
        }
        Ok(Response::Done)
    }

    /// Asks the local server whether its roles have the configured passwords.
    async fn check_roles(&self) -> Result<(), String> {
        let by = Deadline::in_ms(LOAD_LIMIT_MS);
        match self.postgres.passwords.users_with_other_password(by).await {
            Ok(names) if names.is_empty() => Ok(()),
            Ok(names) => {
                Err(format!("its PostgreSQL has another password for {}", names.join(", ")))
            }
            Err(why) => Err(format!("its PostgreSQL does not answer: {why}")),
        }
    }
}

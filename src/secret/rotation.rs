//! Replaces the passwords, or also the secret and the authority, in the files of one node.
//!
//! ```text
//!           the node accepts    the node uses   its certificate is from        it trusts
//!  before   old                 old             the old authority              the old authority
//!  Prepare  old and new         old             the old authority              the old authority
//!  Switch   old and new         new             the new one, and has a chain   the old authority
//!  Finish   new                 new             to the old one                 the new authority
//! ```
//! Nodes in neighbouring rows can work together. So no step begins before all nodes have taken the one before, and the
//! cluster may stay between two rows for any time. The whole state is one comment in the node's file.
//! A rotation uses neither the HA loop nor the store, whose `/config` every client may read. `hathi ctl` sends the
//! steps over a channel whose key is the secret, and each agent rewrites its own file and reloads.

use crate::authority::to_pem;
use crate::node_file::{SECRET_LINE, read_certificates};
use crate::{Authority, ClusterSecret, DEFAULT_DAYS, NodeFile, Replacement, SecretError};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;

/// The beginning of the comment that has the [`Progress`].
const PROGRESS_LINE: &str = "# rotation: ";
const PASSWORD: &str = "password";
const PREVIOUS_PASSWORD: &str = "previous_password";

/// The keys that may name a certificate from the cluster's authority.
const CERTIFICATE_KEYS: [&str; 4] =
    ["/restapi/certfile", "/ctl/certfile", "/raft/cert", "/postgresql/parameters/ssl_cert_file"];
/// The keys that may name the certificate of that authority.
const AUTHORITY_KEYS: [&str; 7] = [
    "/restapi/cafile",
    "/ctl/cacert",
    "/raft/cacert",
    "/postgresql/parameters/ssl_ca_file",
    "/postgresql/authentication/superuser/sslrootcert",
    "/postgresql/authentication/replication/sslrootcert",
    "/postgresql/authentication/rewind/sslrootcert",
];

/// What a rotation replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RotationKind {
    Passwords,
    /// The secret, the authority, and the passwords, which the old secret could fetch.
    Secret,
}

impl RotationKind {
    /// Returns the command that begins or continues such a rotation.
    pub fn command(self) -> &'static str {
        match self {
            Self::Passwords => "hathi ctl change-passwords",
            Self::Secret => "hathi ctl rotate-secret",
        }
    }
}

/// One rotation; the same on all nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotation {
    pub kind: RotationKind,
    /// The new passwords are derived from it. With [`RotationKind::Secret`] it becomes the secret.
    pub seed: ClusterSecret,
    /// False in a standby cluster, whose roles are those of another cluster.
    pub changes_roles: bool,
}

impl Rotation {
    /// Returns the new `raft.password`.
    pub fn store_password(&self) -> String {
        self.seed.password("raft")
    }
}

/// The steps, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RotationStep {
    /// Changes nothing, and fails if a later step would.
    Check,
    Prepare,
    Switch,
    /// Changes nothing. The agent answers when its PostgreSQL has the new passwords.
    Confirm,
    Finish,
}

/// A rotation that a node has prepared.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Progress {
    #[serde(flatten)]
    pub(crate) rotation: Rotation,
    is_switched: bool,
}

impl Progress {
    pub(crate) fn read(text: &str) -> Result<Option<Self>, &'static str> {
        let line = text.lines().find_map(|line| line.strip_prefix(PROGRESS_LINE));
        let damaged = |_| "the line `# rotation:` is damaged; copy it from another node";
        line.map(|line| serde_json::from_str(line).map_err(damaged)).transpose()
    }
}

/// A section of the file that has a password.
struct Login {
    path: Vec<&'static str>,
    old: Value,
    new: String,
    /// The section has `previous_password`. For PostgreSQL's roles the agents remember the old one.
    accepts_two: bool,
}

impl NodeFile {
    /// Takes a step on the disk. Returns whether the agent has to reload. Blocks on the files. After a crash at any
    /// moment and [`crate::undo_unfinished_changes`], the files are usable, and the step can be taken again.
    ///
    /// # Errors
    /// The step is out of order, or a file cannot be read or replaced.
    pub fn rotate(&self, rotation: &Rotation, step: RotationStep) -> Result<bool, SecretError> {
        let own = self.progress.as_ref().filter(|progress| progress.rotation == *rotation);
        let other = self.progress.as_ref().filter(|_| own.is_none());
        // One that was only prepared has no effect yet, and its command may have run on a machine that is lost.
        if let Some(other) = other.filter(|other| other.is_switched) {
            let command = other.rotation.kind.command();
            return Err(SecretError(format!(
                "another rotation is not finished; finish it by running `{command}` on that node"
            )));
        }
        let replacements = match (step, own.map(|own| own.is_switched)) {
            (RotationStep::Check, _) => return self.check(rotation).map(|()| false),
            (RotationStep::Confirm, Some(true)) => return Ok(false),
            (RotationStep::Prepare, None) => vec![self.prepare(rotation)?],
            // The node's file comes first here, so that no other rotation meets the certificates of this one.
            (RotationStep::Switch, Some(is_switched)) => {
                let file = (!is_switched).then(|| self.switch(rotation)).transpose()?;
                file.into_iter().chain(self.reissue(rotation)?).collect()
            }
            (RotationStep::Finish, Some(true)) => {
                self.distrust(rotation)?.into_iter().chain([self.finish(rotation)?]).collect()
            }
            // The files have the step. The reload after it may have been lost.
            (RotationStep::Prepare, Some(_)) => Vec::new(),
            (RotationStep::Switch | RotationStep::Confirm | RotationStep::Finish, _) => {
                return Err(SecretError("it has not taken the step before, perhaps because the command runs on two nodes".to_owned()));
            }
        };
        replacements.into_iter().try_for_each(Replacement::commit).map(|()| true)
    }

    fn check(&self, rotation: &Rotation) -> Result<(), SecretError> {
        self.prepare(rotation)?;
        self.reissue(rotation)?;
        self.distrust(rotation).map(drop)
    }

    fn prepare(&self, rotation: &Rotation) -> Result<Replacement, SecretError> {
        let mut changes = Vec::new();
        for login in self.logins(rotation)?.into_iter().filter(|login| login.accepts_two) {
            if self.progress.is_none() && !self.section(&login.path)[PREVIOUS_PASSWORD].is_null() {
                let key = format!("{}.{PREVIOUS_PASSWORD}", login.path.join("."));
                let why = format!("it has {key}; finish that change, and remove the key");
                return Err(SecretError::in_file(&self.path, why));
            }
            changes.push((login.path, PREVIOUS_PASSWORD, login.new.into()));
        }
        let progress = Progress { rotation: rotation.clone(), is_switched: false };
        self.stage(changes, &self.secret, Some(progress))
    }

    fn switch(&self, rotation: &Rotation) -> Result<Replacement, SecretError> {
        let mut changes = Vec::new();
        for Login { path, old, new, accepts_two } in self.logins(rotation)? {
            changes.extend(accepts_two.then(|| (path.clone(), PREVIOUS_PASSWORD, old)));
            changes.push((path, PASSWORD, new.into()));
        }
        let progress = Progress { rotation: rotation.clone(), is_switched: true };
        self.stage(changes, &self.secret, Some(progress))
    }

    fn finish(&self, rotation: &Rotation) -> Result<Replacement, SecretError> {
        let logins = self.logins(rotation)?.into_iter().filter(|login| login.accepts_two);
        let changes = logins.map(|login| (login.path, PREVIOUS_PASSWORD, Value::Null));
        let secret = match rotation.kind {
            RotationKind::Passwords => &self.secret,
            RotationKind::Secret => &rotation.seed,
        };
        self.stage(changes.collect(), secret, None)
    }

    fn section(&self, path: &[&str]) -> &Value {
        path.iter().fold(&self.document, |value, key| &value[key])
    }

    /// Lists the sections whose password changes.
    fn logins(&self, rotation: &Rotation) -> Result<Vec<Login>, SecretError> {
        let api_password = rotation.seed.password("restapi");
        let mut all = vec![
            (vec!["restapi", "authentication"], api_password.clone(), true),
            (vec!["ctl", "authentication"], api_password, false),
            (vec!["raft"], rotation.store_password(), true),
        ];
        for user in
            ["superuser", "replication", "rewind"].into_iter().filter(|_| rotation.changes_roles)
        {
            let path = vec!["postgresql", "authentication", user];
            // Two of the users may be one role.
            let purpose = format!("role {}", self.section(&path)["username"]);
            all.push((path, rotation.seed.password(&purpose), false));
        }
        let mut logins = Vec::new();
        for (path, new, accepts_two) in all {
            let section = self.section(&path);
            if !section[PASSWORD].is_null() {
                logins.push(Login { path, old: section[PASSWORD].clone(), new, accepts_two });
            } else if !section["password_file"].is_null() {
                let why = format!(
                    "it has {}.password_file, and only passwords in the node's file are replaced; write the password there",
                    path.join(".")
                );
                return Err(SecretError::in_file(&self.path, why));
            }
        }
        Ok(logins)
    }

    /// Returns the node's file with these values and comments. A null value removes its key.
    fn stage(
        &self,
        changes: Vec<(Vec<&str>, &str, Value)>,
        secret: &ClusterSecret,
        progress: Option<Progress>,
    ) -> Result<Replacement, SecretError> {
        let mut heading = format!("{SECRET_LINE}{}\n", secret.text(&self.cluster));
        if let Some(progress) = progress {
            heading += &format!("{PROGRESS_LINE}{}\n", serde_json::json!(progress));
        }
        let lines = self.text.split_inclusive('\n').filter(|line| !line.starts_with(PROGRESS_LINE));
        let mut text: String =
            lines.map(|line| if line.starts_with(SECRET_LINE) { &heading } else { line }).collect();
        for (section, key, value) in changes {
            text = hathi_config::with_value(&text, &section, key, value)
                .ok_or_else(|| SecretError::in_file(&self.path, "it cannot be edited as YAML"))?;
        }
        Replacement::stage(&self.path, &text)
    }

    /// Returns the old and the new authority, if they differ.
    fn authorities(&self, rotation: &Rotation) -> Result<Option<[Authority; 2]>, SecretError> {
        if rotation.kind == RotationKind::Passwords || rotation.seed == self.secret {
            return Ok(None);
        }
        let derive = |secret| Authority::derive(secret, &self.cluster);
        Ok(Some([derive(&self.secret)?, derive(&rotation.seed)?]))
    }

    /// Returns the files that these keys name. `hathi init` writes no relative path.
    fn files(&self, keys: &[&str]) -> BTreeSet<&Path> {
        let named = keys.iter().filter_map(|key| self.document.pointer(key)?.as_str());
        named.map(Path::new).filter(|file| file.is_absolute()).collect()
    }

    /// Returns the files, apart from this one, that a rotation may change.
    pub(crate) fn certificate_files(&self) -> BTreeSet<&Path> {
        &self.files(&CERTIFICATE_KEYS) | &self.files(&AUTHORITY_KEYS)
    }

    /// Returns a certificate from the new authority for each one from the old authority.
    fn reissue(&self, rotation: &Rotation) -> Result<Vec<Replacement>, SecretError> {
        let Some([old, new]) = self.authorities(rotation)? else { return Ok(Vec::new()) };
        let mut replacements = Vec::new();
        for file in self.files(&CERTIFICATE_KEYS) {
            let present = read_certificates(file)?;
            if let Some((own, chain)) = present.split_first().filter(|(own, _)| old.has_signed(own))
            {
                if !std::fs::read_to_string(file).is_ok_and(|text| text.contains("PRIVATE KEY")) {
                    let why = "its key is in another file; put both into one, as `hathi init` does";
                    return Err(SecretError::in_file(file, why));
                }
                let chain = old.vouch_for(&new)? + &to_pem(chain.iter())?;
                let content = new.issue(&hathi_tls::hosts(own), DEFAULT_DAYS, &chain)?;
                replacements.push(Replacement::stage(file, &content)?);
            }
        }
        Ok(replacements)
    }

    /// Returns each file of authorities that has the old one, with the new one in its place.
    fn distrust(&self, rotation: &Rotation) -> Result<Vec<Replacement>, SecretError> {
        let Some([old, new]) = self.authorities(rotation)? else { return Ok(Vec::new()) };
        let mut replacements = Vec::new();
        for file in self.files(&AUTHORITY_KEYS) {
            let (of_old, others): (Vec<_>, Vec<_>) =
                read_certificates(file)?.into_iter().partition(|one| old.has_signed(one));
            if !of_old.is_empty() {
                let content = new.certificate()? + &to_pem(others.iter())?;
                replacements.push(Replacement::stage(file, &content)?);
            }
        }
        Ok(replacements)
    }
}

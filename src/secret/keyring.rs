//! The secrets and the tokens that one agent accepts.
//!
//! Tokens are in memory only. An agent that starts again has none, which is the safe way to lose them.

use crate::{NodeFile, SecretError, credential_name};
use hathi_dcs::Deadline;
use parking_lot::Mutex;

/// The largest number of valid tokens.
const MAX_TOKENS: usize = 64;

/// What a client has proved in the handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// See [`credential_name`].
    pub(crate) name: String,
    /// A token allows only to join.
    pub is_token: bool,
}

impl std::fmt::Display for Caller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.is_token {
            write!(f, "the token {}", self.name)
        } else {
            f.write_str("the cluster's secret")
        }
    }
}

/// The credentials of the channel. Without a secret it accepts none.
#[derive(Default)]
pub struct Keyring(Mutex<Credentials>);

#[derive(Default)]
struct Credentials {
    secrets: Vec<String>,
    tokens: Vec<(String, Deadline)>,
}

impl Credentials {
    fn forget_expired_tokens(&mut self) {
        self.tokens.retain(|(_, end)| !end.left().is_zero());
    }
}

impl std::fmt::Debug for Keyring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Keyring")
    }
}

impl Keyring {
    /// Accepts the secrets of this file from now on. No token outlives a change of them.
    pub fn use_file(&self, file: Option<&NodeFile>) {
        let secrets = file.map(NodeFile::credentials).unwrap_or_default();
        let mut credentials = self.0.lock();
        if credentials.secrets != secrets {
            *credentials = Credentials { secrets, tokens: Vec::new() };
        }
    }

    /// Accepts a token until `end`.
    ///
    /// # Errors
    /// There are too many.
    pub fn add_token(&self, token: String, end: Deadline) -> Result<(), SecretError> {
        let mut credentials = self.0.lock();
        credentials.forget_expired_tokens();
        if credentials.tokens.len() >= MAX_TOKENS {
            return Err(SecretError(format!(
                "{MAX_TOKENS} tokens are valid already; `hathi ctl dcs token --revoke` withdraws them"
            )));
        }
        credentials.tokens.push((token, end));
        Ok(())
    }

    /// Withdraws all tokens, and returns the names of those that were valid.
    pub fn revoke_tokens(&self) -> Vec<String> {
        let mut credentials = self.0.lock();
        credentials.forget_expired_tokens();
        credentials.tokens.drain(..).map(|(token, _)| credential_name(&token)).collect()
    }

    /// True if the credential is still valid. A client may wait between its handshake and its request.
    pub fn accepts(&self, caller: &Caller) -> bool {
        self.find(caller.name.as_bytes()).is_some_and(|(found, _)| found == *caller)
    }

    /// Returns the valid credential of this name.
    pub(crate) fn find(&self, offered: &[u8]) -> Option<(Caller, String)> {
        let mut credentials = self.0.lock();
        credentials.forget_expired_tokens();
        let secrets = credentials.secrets.iter().map(|secret| (secret, false));
        let tokens = credentials.tokens.iter().map(|(token, _)| (token, true));
        secrets.chain(tokens).find_map(|(credential, is_token)| {
            let name = credential_name(credential);
            (name.as_bytes() == offered).then(|| (Caller { name, is_token }, credential.clone()))
        })
    }
}

//! Gives a new node the configuration of a member. (DCS-346)
//!
//! The node has no password or certificate yet. Its pre-shared key is derived from the cluster's secret and from the
//! name under which it is offered. A token is such a key whose name has an end, so no member has to remember it. The
//! store's own credentials get no invitation: a witness has them, and must not learn PostgreSQL's passwords.

use crate::client_requests::{self, CLIENT, ClientRequest, ClientResponse};
use crate::credentials::{Keyring, SharedKey};
use crate::roster::unix_seconds;
use crate::rpc::Caller;
use crate::wire::WireError;
use hathi_dcs::{Invitation, timestamp};
use openssl::base64;
use openssl::error::ErrorStack;
use openssl::hash::MessageDigest;
use openssl::pkey::PKey;
use openssl::sign::Signer;
use std::path::PathBuf;

/// The name of a key is this, and its end in seconds since 1970.
const IDENTITY_PREFIX: &str = "join until ";
const TOKEN_PREFIX: &str = "token:";
const CONNECT_TIMEOUT_MS: u64 = 5_000;

/// What a member needs to invite nodes.
#[derive(Clone, PartialEq, Eq)]
pub struct InvitationSource {
    /// The cluster's secret, which is random.
    pub secret: String,
    /// The member's configuration. It is read for each invitation.
    pub file: PathBuf,
}

impl std::fmt::Debug for InvitationSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.file.fmt(f)
    }
}

fn derive_key(secret: &str, end: i64) -> Result<SharedKey, ErrorStack> {
    let (identity, secret) =
        (format!("{IDENTITY_PREFIX}{end}"), PKey::hmac(secret.trim().as_bytes())?);
    let mut key = [0; 32];
    Signer::new(MessageDigest::sha256(), &secret)?.sign_oneshot(&mut key, identity.as_bytes())?;
    Ok(SharedKey { key, identity })
}

/// Returns the key that a joining node has offered by this name; `None` if it is no such name, or its time is over.
pub(crate) fn find_key(secret: &str, identity: &[u8]) -> Option<SharedKey> {
    let end = std::str::from_utf8(identity).ok()?.strip_prefix(IDENTITY_PREFIX)?.parse().ok()?;
    (end >= unix_seconds()).then(|| derive_key(secret, end).ok())?
}

/// Returns a token that serves in place of the secret until `end`, in seconds since 1970 by the clock of the member
/// that is asked.
///
/// # Errors
/// OpenSSL has failed.
pub fn make_token(secret: &str, end: i64) -> Result<String, String> {
    let key = derive_key(secret, end).map_err(|why| why.to_string())?.key;
    Ok(format!("{TOKEN_PREFIX}{end}:{}", base64::encode_block(&key)))
}

fn parse_credential(text: &str) -> Result<SharedKey, String> {
    let Some(token) = text.trim().strip_prefix(TOKEN_PREFIX) else {
        return derive_key(text, i64::MAX)
            .map_err(|_| "neither a secret nor a token was given".to_owned());
    };
    let parts = token.split_once(':').and_then(|(end, key)| {
        Some((end.parse().ok()?, base64::decode_block(key).ok()?.try_into().ok()?))
    });
    match parts {
        None => Err("the token is incomplete".to_owned()),
        Some((end, _)) if end < unix_seconds() => Err(format!(
            "the token expired at {}; `hathi ctl dcs token` makes a new one",
            timestamp::utc(end)
        )),
        Some((end, key)) => Ok(SharedKey { key, identity: format!("{IDENTITY_PREFIX}{end}") }),
    }
}

/// Asks the member at `addr`, with the cluster's secret or a token. Nothing is changed there.
///
/// # Errors
/// One line for the operator.
pub async fn fetch_invitation(addr: &str, credential: &str) -> Result<Invitation, String> {
    let keyring = Keyring::with_keys(None, vec![parse_credential(credential)?], None, Vec::new());
    let keyring = keyring.map_err(|why| why.to_string())?;
    let caller = Caller {
        cluster: String::new(),
        from: CLIENT.to_owned(),
        keyring,
        timeout_ms: CONNECT_TIMEOUT_MS,
    };
    match client_requests::request(addr, &caller, &ClientRequest::Invite).await {
        Ok(ClientResponse::Invitation { configuration, store }) => {
            Ok(Invitation { configuration, store })
        }
        Ok(ClientResponse::No(why) | ClientResponse::Never(why)) => Err(format!("{addr}: {why}")),
        Ok(_) => Err(format!("{addr}: an unexpected answer; update hathi there")),
        Err(WireError::Credentials(_)) => Err(format!(
            "{addr} does not accept this secret or token, or is not the raft.self_addr of a node; the secret is written after `# secret:` in that node's file, \
             and a witness has none"
        )),
        Err(why) => Err(format!("{addr}: {why}; name the raft.self_addr of a member that runs")),
    }
}

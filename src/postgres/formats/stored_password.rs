//! The form in which PostgreSQL stores a password (`pg_authid.rolpassword`): whether a password belongs to it, and
//! the making of a new one here, so that no statement contains the password itself.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit, Mac};
use postgres_protocol::authentication::sasl::{ChannelBinding, ScramSha256};
use sha2::Sha256;

const SCRAM_PREFIX: &str = "SCRAM-SHA-256$";
/// The value of `password_encryption`, and the beginning of such a password.
const MD5: &str = "md5";
/// The number of hashes in a stored password that is made here, and PostgreSQL's default.
const ITERATIONS: &str = "4096";

/// True if `stored` was made of this password. Costs as much as a login.
pub fn matches_password(stored: &str, username: &str, password: &str) -> bool {
    if stored.starts_with(MD5) {
        return postgres_protocol::password::md5(password.as_bytes(), username) == stored;
    }
    is_scram_of(stored, password).unwrap_or(false)
}

/// Plays the server in a SCRAM exchange with the client that also logs in to real servers. That client accepts the
/// server's signature only if both have the same password. `None`: `stored` has another form.
fn is_scram_of(stored: &str, password: &str) -> Option<bool> {
    let (parameters, keys) = stored.strip_prefix(SCRAM_PREFIX)?.split_once('$')?;
    let (iterations, salt) = parameters.split_once(':')?;
    let server_key = STANDARD.decode(keys.split_once(':')?.1).ok()?;

    let mut client = ScramSha256::new(password.as_bytes(), ChannelBinding::unsupported());
    let first = std::str::from_utf8(client.message()).ok()?.strip_prefix("n,,")?.to_owned();
    let nonce = first.strip_prefix("n=,r=")?;
    let challenge = format!("r={nonce}server,s={salt},i={iterations}");
    client.update(challenge.as_bytes()).ok()?;
    let (answer, _proof) = std::str::from_utf8(client.message()).ok()?.rsplit_once(",p=")?;

    let mut signature = Hmac::<Sha256>::new_from_slice(&server_key).ok()?;
    signature.update(format!("{first},{challenge},{answer}").as_bytes());
    let signature = STANDARD.encode(signature.finalize().into_bytes());
    Some(client.finish(format!("v={signature}").as_bytes()).is_ok())
}

/// The settings of a server that determine how it stores a password.
#[derive(Clone, Debug, Default)]
pub struct PasswordStorage {
    /// `password_encryption`
    pub encryption: String,
    /// `scram_iterations`; `None` before PostgreSQL 16.
    pub iterations: Option<String>,
}

impl PasswordStorage {
    /// Returns what `ALTER ROLE … PASSWORD` gets for this password. A role whose `old` password is stored for SCRAM
    /// stays able to log in by SCRAM. Only for another number of iterations, the server has to hash the password.
    pub fn hash_for_alter_role(&self, old: &str, username: &str, password: &str) -> String {
        let is_md5 = self.encryption == MD5;
        if is_md5 && !old.starts_with(SCRAM_PREFIX) {
            return postgres_protocol::password::md5(password.as_bytes(), username);
        }
        let iterations = self.iterations.as_deref().unwrap_or(ITERATIONS);
        if is_md5 || iterations == ITERATIONS {
            return postgres_protocol::password::scram_sha_256(password.as_bytes());
        }
        password.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What PostgreSQL 16 stored for these users and passwords. The last one has another number of iterations.
    const STORED: [(&str, &str, &str); 4] = [
        (
            "a",
            "dummy-old",
            "SCRAM-SHA-256$4096:gAxjGlXhgKZSSqy5oqorEg==$ThP+Ge5f+TAYMf5KdP//K0qBDwmX8APtrnmip23I5ws=:\
             uJYNozqff9u9IaMIh4iAy0QDFHigvdBcDw/O+GntHe0=",
        ),
        (
            "ü b",
            "pä ss'w$:,=ord",
            "SCRAM-SHA-256$4096:ECfvmzzRPxy68KOKl/nvIw==$C/wnR07osgx7WfURqU8D8/xYD4xud7B2peRNiBfOVdM=:\
             QPCVN6o/KZXPpc8E5AnZJeRxcljkbgbWqptdfAT4zKQ=",
        ),
        ("m", "dummy-old", "md5be8b9ae9a26ab9f6c52056622a86d9b7"),
        (
            "i",
            "dummy-old",
            "SCRAM-SHA-256$1000:TpUp+CDe2E+OhGA7XmoX5g==$ofkypX33Fmg1tsR/TsQl1Cs9/px2ZF2AJHa5uh50yOw=:\
             8bAuHb48ruCN8lIx/PgXcUUzIGl7mKA9gZ4nzD8MeZU=",
        ),
    ];

    #[test]
    fn a_stored_password_belongs_to_one_password() {
        for (username, password, stored) in STORED {
            assert!(matches_password(stored, username, password), "{username}");
            assert!(!matches_password(stored, username, "dummy-new"), "{username}");
        }
        for other in ["", "dummy-old", "SCRAM-SHA-256$", "SCRAM-SHA-256$4096:x$y:z", "md5"] {
            assert!(!matches_password(other, "a", "dummy-old"), "{other:?}");
        }
    }

    /// `password_encryption` counts, but a role that can log in by SCRAM stays able to.
    #[test]
    fn a_new_password_is_stored_as_the_server_would() {
        let storage = |encryption: &str, iterations: Option<&str>| PasswordStorage {
            encryption: encryption.to_owned(),
            iterations: iterations.map(str::to_owned),
        };
        let [(_, _, scram), _, (_, _, md5), _] = STORED;
        for (storage, old, expected) in [
            (storage("scram-sha-256", None), scram, "SCRAM-SHA-256$4096:"),
            (storage("scram-sha-256", Some("4096")), md5, "SCRAM-SHA-256$4096:"),
            (storage("md5", None), scram, "SCRAM-SHA-256$4096:"),
            (storage("md5", Some("9000")), md5, "md5"),
            (storage("scram-sha-256", Some("9000")), scram, "dummy-new"),
        ] {
            let stored = storage.hash_for_alter_role(old, "a", "dummy-new");
            assert!(stored.starts_with(expected), "{storage:?}");
            assert_eq!(
                matches_password(&stored, "a", "dummy-new"),
                stored != "dummy-new",
                "{storage:?}"
            );
        }
    }
}

//! The passwords that a rotation has given to a witness. (PKG-147)
//!
//! A witness cannot write to its configuration file, so it keeps them in its data directory. They are used in place of each password
//! of the file that they have replaced; any other password there is a later decision of the operator.

use crate::credentials::Credentials;
use crate::disk;
use crate::node::RaftNode;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::Path;

const FILE: &str = "passwords";

#[derive(Default, Serialize, Deserialize)]
struct PasswordRecord {
    in_force: Vec<String>,
    /// These, and all before them.
    known: BTreeSet<String>,
}

fn read(data_dir: &Path) -> Option<PasswordRecord> {
    serde_json::from_slice(&disk::read_single_record(&data_dir.join(FILE)).ok()??).ok()
}

impl Credentials {
    /// Returns the configured credentials of the member with this data directory, with the passwords that a rotation has
    /// put in their place. Blocks on the disk.
    pub fn after_rotations(self, data_dir: &Path) -> Self {
        let Some(PasswordRecord { in_force, known }) = read(data_dir) else { return self };
        let mut passwords = Vec::new();
        for configured in self.passwords {
            let meant =
                if known.contains(&configured) { in_force.clone() } else { vec![configured] };
            passwords.extend(
                meant.into_iter().filter(|one| !passwords.contains(one)).collect::<Vec<_>>(),
            );
        }
        Self { passwords, certificate: self.certificate }
    }
}

fn write(data_dir: &Path, earlier: &[String], passwords: &[String]) -> std::io::Result<()> {
    let mut known = read(data_dir).unwrap_or_default().known;
    known.extend(earlier.iter().chain(passwords).cloned());
    let record = serde_json::to_vec(&PasswordRecord { in_force: passwords.to_vec(), known })?;
    disk::replace(&data_dir.join(FILE), &disk::record(&record)?)
}

/// Keeps the passwords, and then puts them in force. Without any it changes nothing.
///
/// # Errors
/// One line for the operator.
pub(crate) async fn set(node: &RaftNode, passwords: Vec<String>) -> Result<(), String> {
    if !node.config.is_witness {
        return Err("it is no witness".to_owned());
    }
    if passwords.is_empty() {
        return Ok(());
    }
    let (data_dir, first) = (node.data.path.clone(), node.config.credentials.clone());
    let credentials = Credentials { passwords: passwords.clone(), ..first.clone() };
    let written = tokio::task::spawn_blocking(move || {
        let written = write(&data_dir, &first.passwords, &passwords);
        written.map_err(|why| format!("{}: {why}", data_dir.display()))
    });
    written.await.map_err(|why| why.to_string())??;
    node.set_credentials(credentials).await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves PKG-147.
    #[test]
    fn a_rotation_replaces_only_the_passwords_that_it_knows() {
        let dir = tempfile::tempdir().unwrap();
        let list = |words: &str| words.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let in_force = |of_file: &str| {
            Credentials { certificate: None, passwords: list(of_file) }
                .after_rotations(dir.path())
                .passwords
        };
        assert_eq!(in_force("a"), ["a"]);
        for passwords in ["a b", "b", "b c", "c"] {
            write(dir.path(), &list("a"), &list(passwords)).unwrap();
            assert_eq!(in_force("a"), list(passwords));
        }
        for (of_file, expected) in
            [("b", "c"), ("x c", "x c"), ("x a", "x c"), ("b a", "c"), ("x", "x"), ("", "")]
        {
            assert_eq!(in_force(of_file), list(expected));
        }
    }
}

//! The passwords that a rotation has given to a witness.
//!
//! A witness cannot write to its configuration file, so it keeps them in its data directory. They are used in place of each password
//! of the file that they have replaced; any other password there is a later decision of the operator.

use crate::disk;
use hathi_dcs::Secret;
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

/// Returns the passwords that are in force in place of the configured ones. Blocks on the disk.
pub(crate) fn after_rotations(configured: Vec<Secret>, data_dir: &Path) -> Vec<Secret> {
    let Some(PasswordRecord { in_force, known }) = read(data_dir) else { return configured };
    let mut passwords: Vec<Secret> = Vec::new();
    for password in configured {
        let mut meant = vec![password.clone()];
        if known.contains(password.expose()) {
            meant = in_force.iter().map(Secret::new).collect();
        }
        meant.retain(|one| !passwords.contains(one));
        passwords.extend(meant);
    }
    passwords
}

/// Records that `passwords` replace `earlier`, and all that were recorded before. Blocks on the disk.
pub(crate) fn write(
    data_dir: &Path,
    earlier: &[Secret],
    passwords: &[String],
) -> std::io::Result<()> {
    let mut known = read(data_dir).unwrap_or_default().known;
    known.extend(earlier.iter().map(|secret| secret.expose().to_owned()));
    known.extend(passwords.iter().cloned());
    let record = serde_json::to_vec(&PasswordRecord { in_force: passwords.to_vec(), known })?;
    disk::replace(&data_dir.join(FILE), &disk::record(&record)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rotation_replaces_only_the_passwords_that_it_knows() {
        let dir = tempfile::tempdir().unwrap();
        let list = |words: &str| words.split_whitespace().map(Secret::new).collect::<Vec<_>>();
        let in_force = |of_file: &str| after_rotations(list(of_file), dir.path());
        assert_eq!(in_force("a"), list("a"));
        for passwords in ["a b", "b", "b c", "c"] {
            let sent: Vec<_> = passwords.split(' ').map(str::to_owned).collect();
            write(dir.path(), &list("a"), &sent).unwrap();
            assert_eq!(in_force("a"), list(passwords), "{passwords}");
        }
        for (of_file, expected) in
            [("b", "c"), ("x c", "x c"), ("x a", "x c"), ("b a", "c"), ("x", "x"), ("", "")]
        {
            assert_eq!(in_force(of_file), list(expected), "{of_file}");
        }
    }
}

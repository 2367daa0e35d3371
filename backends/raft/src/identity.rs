//! The file `owner`: the identity of this member and of its store.

use crate::config::{RaftConfig, node_id};
use crate::disk::REJOINING_FILE;
use crate::error::StartError;
use crate::{disk, wire};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;

const FILE: &str = "owner";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    cluster: String,
    /// The name and the address at the last start. One of them may change at a time.
    name: String,
    addr: String,
    pub(crate) id: u64,
    /// Tells this store from another one of the same name; `None` until a leader has told it.
    pub(crate) store_id: Option<u64>,
    /// The words in which the store said that this member was removed.
    pub(crate) removal: Option<String>,
}

impl Identity {
    /// Reads the file, or writes it in a new directory.
    ///
    /// # Errors
    /// The directory belongs to another member, or this one was removed.
    pub(crate) fn open(config: &RaftConfig, cluster: &str) -> Result<Self, StartError> {
        let path = &config.data_dir;
        let dir = path.display().to_string();
        let new = Self::new(cluster, &config.name, &config.self_addr);
        let other_owner =
            |actual| StartError::OtherOwner { dir: dir.clone(), actual, expected: new.to_string() };
        let old = disk::read_single_record(&path.join(FILE))?
            .map(|bytes| serde_json::from_slice::<Self>(&bytes).ok());
        let identity = match old.clone() {
            None if !path.join("log").exists() && !path.join("vote").exists() => new.clone(),
            None | Some(None) => return Err(other_owner("an unknown owner".to_owned())),
            // With another name and another address, this is a copy of another member's disk.
            Some(Some(old))
                if old.cluster != cluster || (old.name != new.name && old.addr != new.addr) =>
            {
                return Err(other_owner(old.to_string()));
            }
            Some(Some(Self { removal: Some(why), .. })) => {
                return Err(StartError::Removed { why, dir });
            }
            // Until the member has a place in a store, its ID follows its address.
            Some(Some(_))
                if !["vote", REJOINING_FILE].iter().any(|file| path.join(file).exists()) =>
            {
                new.clone()
            }
            Some(Some(old)) => Self { id: old.id, store_id: old.store_id, ..new.clone() },
        };
        if old.flatten().as_ref() != Some(&identity) {
            identity.save(path).map_err(|why| StartError::data_dir(path, why))?;
        }
        Ok(identity)
    }

    fn new(cluster: &str, name: &str, addr: &str) -> Self {
        let (id, store_id, removal) = (node_id(addr), None, None);
        Self {
            cluster: cluster.to_owned(),
            name: name.to_owned(),
            addr: addr.to_owned(),
            id,
            store_id,
            removal,
        }
    }

    /// Takes an ID that no member has ever had.
    pub(crate) fn renew(&mut self) -> io::Result<()> {
        (self.id, self.store_id) = (wire::random_id()?, None);
        Ok(())
    }

    pub(crate) fn save(&self, dir: &Path) -> io::Result<()> {
        disk::replace(&dir.join(FILE), &disk::record(&serde_json::to_vec(self)?)?)
    }
}

impl std::fmt::Display for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "cluster {} member {} at {}", self.cluster, self.name, self.addr)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_or_address_may_change_but_not_both() {
        let dir = tempfile::tempdir().unwrap();
        let open = |name: &str, addr: &str| {
            let config = RaftConfig { name: name.to_owned(), ..RaftConfig::new(addr, dir.path()) };
            Identity::open(&config, "/c/").map(|identity| identity.id).ok()
        };
        assert_eq!(open("a", "typo:1"), Some(node_id("typo:1")));
        assert_eq!(open("a", "h:1"), Some(node_id("h:1")), "it has never voted");
        std::fs::write(dir.path().join("vote"), "").unwrap();
        for (name, addr, is_accepted) in
            [("a", "h:1", true), ("a", "h:2", true), ("b", "h:3", false), ("b", "h:2", true)]
        {
            assert_eq!(open(name, addr), is_accepted.then(|| node_id("h:1")), "{name} {addr}");
        }
    }
}

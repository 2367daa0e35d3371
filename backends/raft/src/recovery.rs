//! Makes one member a store of its own, after a majority was lost for good.
//!
//! The member appends two entries of a new term to its log, as if a leader had sent them: a membership that has only
//! itself, and a roster in which all others are removed. It then wins the election, and so commits its whole log. The
//! leases stay, so that a leader lock ends no sooner than its owner expects.
//!
//! That happens at a start, while the engine does not run. A file asks for it, and is deleted last.

use crate::config::RaftConfig;
use crate::disk::REJOINING_FILE;
use crate::identity::Identity;
use crate::log::LogStore;
use crate::node::RaftNode;
use crate::roster::{ROSTER_KEY, Removal};
use crate::state_machine::{Command, Condition, Effects, RequestId, StateOperation};
use crate::state_storage::{StateCopy, StateStorage};
use crate::types::{LogEntry, LogId, Vote};
use crate::{disk, wire};
use hathi_dcs::json;
use openraft::storage::RaftLogStorage;
use openraft::{BasicNode, CommittedLeaderId, EntryPayload};
use std::collections::BTreeMap;
use std::io;

const RECOVERING_FILE: &str = "recovering";

/// Returns the state that this member would have if its whole log were committed. After a start, the state itself is
/// that of the snapshot until a leader is there.
pub(crate) fn state_with_whole_log(state: &StateStorage, log: &LogStore) -> StateCopy {
    let mut copy = state.copy().clone();
    for entry in log.entries_after(copy.applied) {
        copy.apply(entry, &mut Effects::default());
    }
    copy
}

/// Asks for the recovery. The caller then starts the member again.
pub(crate) fn request(node: &RaftNode) -> Result<(), String> {
    let dir = &node.data.path;
    disk::replace(&dir.join(RECOVERING_FILE), b"")
        .map_err(|why| format!("{}: {why}", dir.display()))
}

/// Makes a data directory with which a member begins a store of one, also if its configuration says that the store
/// exists. So the permission to begin is lost together with the data.
///
/// # Errors
/// The directory exists, or cannot be made.
pub fn prepare_first_member(dir: &std::path::Path) -> io::Result<()> {
    std::os::unix::fs::DirBuilderExt::mode(&mut std::fs::DirBuilder::new(), 0o700).create(dir)?;
    std::fs::File::create_new(dir.join(RECOVERING_FILE)).map(drop)
}

pub(crate) fn is_requested(dir: &std::path::Path) -> bool {
    dir.join(RECOVERING_FILE).exists()
}

/// Recovers if that was asked for. After a crash, the next start does it again.
pub(crate) async fn finish(
    config: &RaftConfig,
    identity: &mut Identity,
    state: &StateStorage,
    log: &mut LogStore,
) -> io::Result<()> {
    let (dir, id) = (&config.data_dir, identity.id);
    if !is_requested(dir) {
        return Ok(());
    }
    let StateCopy { applied, membership, mut roster, .. } = state_with_whole_log(state, log);
    let command = format!("`hathi ctl dcs recover` on {}", config.name);
    for (other, server) in roster.servers(&membership) {
        roster.removed.insert(other, Removal::now(&server.name, &command));
    }
    roster.removed.remove(&id);
    let store_id = wire::random_id()?;
    (roster.store_id, identity.store_id) = (Some(store_id), Some(store_id));

    let known_term =
        log.vote().map(|vote| vote.leader_id.term).max(applied.map(|last| last.leader_id.term));
    let term = known_term.unwrap_or(0) + 1;
    log.save_vote(&Vote::new(term, id)).await.map_err(io::Error::other)?;
    if let Some(snapshot_end) = applied.filter(|_| log.last_log_id() < applied) {
        log.purge(snapshot_end).await.map_err(io::Error::other)?;
    }
    let nodes = BTreeMap::from([(id, BasicNode::new(&config.self_addr))]);
    let op = StateOperation::Put {
        key: ROSTER_KEY.to_owned(),
        value: json::compact(&roster),
        cond: Condition::Any,
        lease: None,
    };
    let payloads = [
        EntryPayload::Membership(openraft::Membership::new(vec![[id].into()], nodes)),
        EntryPayload::Normal(Command { id: RequestId(store_id, 0), op }),
    ];
    let entry = |(index, payload)| LogEntry {
        log_id: LogId::new(CommittedLeaderId::new(term, id), index),
        payload,
    };
    log.append_entries(
        (applied.map_or(0, |last| last.index + 1)..).zip(payloads).map(entry).collect(),
    )?;
    identity.save(dir)?;
    for file in
        [disk::LOG_IN_DOUBT_FILE, REJOINING_FILE, RECOVERING_FILE].map(|name| dir.join(name))
    {
        if file.exists() {
            std::fs::remove_file(file)?;
            hathi_disk::sync(dir)?;
        }
    }
    match applied {
        Some(_) => {
            tracing::warn!("store: this member is now a store of one; the others are removed")
        }
        None => tracing::info!("store: a new store was created"),
    }
    Ok(())
}

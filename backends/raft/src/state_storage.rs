//! The state machine behind openraft's storage traits: applies entries, keeps snapshots, sends events.

use crate::disk;
use crate::error::StartError;
use crate::roster::{ROSTER_KEY, Roster};
use crate::state_machine::{Effects, StateMachine};
use crate::types::{Applied, LogEntry, LogId, Membership, Raft};
use hathi_dcs::{Millis, StoreRecord, boottime};
use openraft::storage::{RaftStateMachine, Snapshot, SnapshotMeta};
use openraft::{
    AnyError, BasicNode, EntryPayload, OptionalSend, RaftSnapshotBuilder, StorageError,
    StorageIOError, StoredMembership,
};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, HashSet};
use std::io::{self, Cursor};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::{Notify, broadcast, watch};

type Failure = StorageError<u64>;
type Meta = SnapshotMeta<u64, BasicNode>;

/// Event: one key changed, or any key may have changed. A receiver that lagged must assume the latter.
#[derive(Clone, Debug)]
pub(crate) enum StateEvent {
    Key(String),
    Everything,
}

#[derive(Serialize, Deserialize)]
struct SavedState {
    meta: Meta,
    machine: StateMachine,
}

#[derive(Clone, Default)]
pub(crate) struct StateCopy {
    pub(crate) machine: StateMachine,
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: Membership,
    /// The parsed value of its key.
    pub(crate) roster: Roster,
    /// Time at which this member saw each lease renewed, by its own clock. That is later than the moment from
    /// which the owner counts, whichever member leads. So any leader may end the lease one ttl after it.
    pub(crate) renewals: HashMap<u64, LastRenewal>,
    /// Leases that this member has proposed to end, with the index of the entry that last renewed them.
    proposed_ends: HashSet<(u64, u64)>,
}

/// Time at which this member last saw a lease renewed, and the ttl that the lease had then.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LastRenewal {
    pub(crate) at: Millis,
    pub(crate) ttl_ms: u64,
}

/// Cheap to clone; all clones are the same state.
#[derive(Clone)]
pub(crate) struct StateStorage {
    copy: Arc<Mutex<StateCopy>>,
    path: PathBuf,
    events: broadcast::Sender<StateEvent>,
    /// The index that was applied last.
    applied: watch::Sender<u64>,
    /// Notified when a lease may end sooner than the leader expects: it is new, or its ttl changed.
    pub(crate) leases: Arc<Notify>,
}

impl StateStorage {
    pub(crate) fn open(
        dir: &Path,
        events: broadcast::Sender<StateEvent>,
    ) -> Result<Self, StartError> {
        let path = dir.join("snapshot");
        let mut copy = StateCopy::default();
        if let Some(bytes) = disk::read_single_record(&path)? {
            let saved: SavedState =
                serde_json::from_slice(&bytes).map_err(|e| disk::damaged(&path, 0, e))?;
            copy.install(saved);
        }
        let (applied, _) = watch::channel(copy.applied.map_or(0, |id| id.index));
        let copy = Arc::new(Mutex::new(copy));
        Ok(Self { copy, path, events, applied, leases: Arc::default() })
    }

    pub(crate) fn copy(&self) -> MutexGuard<'_, StateCopy> {
        self.copy.lock()
    }

    /// Waits until this member has applied `index`. The caller limits the time.
    pub(crate) async fn wait_until_applied(&self, index: u64) {
        let mut applied = self.applied.subscribe();
        // Cannot fail, because `self` holds the sender.
        let _ = applied.wait_for(|applied| *applied >= index).await;
    }

    fn save(&self, saved: &SavedState) -> io::Result<()> {
        disk::replace(&self.path, &disk::record(&serde_json::to_vec(saved)?)?)
    }

    fn publish(&self, effects: &Effects) {
        for key in &effects.keys {
            // Fails if there is no receiver, which is fine.
            let _ = self.events.send(StateEvent::Key(key.clone()));
        }
    }
}

impl StateCopy {
    pub(crate) fn apply(&mut self, entry: LogEntry, effects: &mut Effects) -> Applied {
        self.applied = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => None,
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                effects.keys.push(ROSTER_KEY.to_owned());
                None
            }
            EntryPayload::Normal(command) => {
                let reply = self.machine.apply(entry.log_id.index, &command, effects);
                if effects.keys.last().is_some_and(|key| key == ROSTER_KEY) {
                    self.roster = Roster::of(&self.machine);
                }
                Some(reply)
            }
        }
    }

    pub(crate) fn store_record(&self) -> StoreRecord {
        self.roster.record(&self.membership)
    }

    /// Notes that the lease was renewed at that moment; `false` if there is no such lease.
    pub(crate) fn record_renewal(&mut self, lease: u64, at: Millis) -> bool {
        let Some(ttl_ms) = self.machine.leases.get(&lease).map(|lease| lease.ttl_ms) else {
            return false;
        };
        let renewal = self.renewals.entry(lease).or_insert(LastRenewal { at, ttl_ms });
        renewal.at = renewal.at.max(at);
        true
    }

    /// Notes that this member is about to propose the end of a lease that was last renewed by the entry
    /// `seen`.
    pub(crate) fn record_proposed_expiry(&mut self, lease: u64, seen: u64) {
        let leases = &self.machine.leases;
        self.proposed_ends.retain(|(id, seen)| leases.get(id).is_some_and(|l| l.kept_at == *seen));
        self.proposed_ends.insert((lease, seen));
    }

    #[cfg(test)]
    pub(crate) fn proposed_ends(&self) -> usize {
        self.proposed_ends.len()
    }

    /// True if this lease may be renewed without a log entry. Not after its end was proposed: only a later
    /// entry is known to win against the proposal.
    pub(crate) fn may_renew_in_memory(&self, lease: u64) -> bool {
        let seen = self.machine.leases.get(&lease).map(|lease| lease.kept_at);
        seen.is_some_and(|seen| !self.proposed_ends.contains(&(lease, seen)))
    }

    fn install(&mut self, saved: SavedState) {
        let now = boottime();
        let leases = saved.machine.leases.iter();
        self.renewals = leases
            .map(|(id, lease)| (*id, LastRenewal { at: now, ttl_ms: lease.ttl_ms }))
            .collect();
        self.machine = saved.machine;
        self.roster = Roster::of(&self.machine);
        self.applied = saved.meta.last_log_id;
        self.membership = saved.meta.last_membership;
    }
}

impl RaftStateMachine<Raft> for StateStorage {
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogId>, StoredMembership<u64, BasicNode>), Failure> {
        let copy = self.copy();
        Ok((copy.applied, copy.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Applied>, Failure>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut replies = Vec::new();
        let mut effects = Effects::default();
        let (last, sooner) = {
            let mut copy = self.copy();
            replies.extend(entries.into_iter().map(|entry| copy.apply(entry, &mut effects)));
            let now = boottime();
            let mut sooner = false;
            for id in &effects.leases {
                if let Some(lease) = copy.machine.leases.get(id) {
                    let renewal = LastRenewal { at: now, ttl_ms: lease.ttl_ms };
                    let before = copy.renewals.insert(*id, renewal);
                    sooner |= before.is_none_or(|before| before.ttl_ms != renewal.ttl_ms);
                } else {
                    copy.renewals.remove(id);
                }
            }
            (copy.applied.map_or(0, |id| id.index), sooner)
        };
        self.applied.send_replace(last);
        if sooner {
            self.leases.notify_one();
        }
        self.publish(&effects);
        Ok(replies)
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, Failure> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &Meta,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), Failure> {
        let failed = |error: io::Error| {
            StorageIOError::write_snapshot(Some(meta.signature()), AnyError::new(&error))
        };
        let machine = serde_json::from_slice(snapshot.get_ref())
            .map_err(|error| failed(io::Error::from(error)))?;
        let saved = SavedState { meta: meta.clone(), machine };
        self.save(&saved).map_err(failed)?;
        self.copy().install(saved);
        self.applied.send_replace(meta.last_log_id.map_or(0, |id| id.index));
        self.leases.notify_one();
        let _ = self.events.send(StateEvent::Everything);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Raft>>, Failure> {
        let Some(bytes) = disk::read_single_record(&self.path)
            .map_err(|error| StorageIOError::read_snapshot(None, AnyError::new(&error)))?
        else {
            return Ok(None);
        };
        let saved: SavedState = serde_json::from_slice(&bytes)
            .map_err(|error| StorageIOError::read_snapshot(None, AnyError::new(&error)))?;
        let data = serde_json::to_vec(&saved.machine)
            .map_err(|error| StorageIOError::read_snapshot(None, AnyError::new(&error)))?;
        Ok(Some(Snapshot { meta: saved.meta, snapshot: Box::new(Cursor::new(data)) }))
    }
}

impl RaftSnapshotBuilder<Raft> for StateStorage {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Raft>, Failure> {
        let failed = |error: io::Error| StorageIOError::write_snapshot(None, AnyError::new(&error));
        let saved = {
            let copy = self.copy();
            let (term, index) = copy.applied.map_or((0, 0), |id| (id.leader_id.term, id.index));
            let meta = Meta {
                last_log_id: copy.applied,
                last_membership: copy.membership.clone(),
                snapshot_id: format!("{term}-{index}-{}", boottime().0),
            };
            SavedState { meta, machine: copy.machine.clone() }
        };
        self.save(&saved).map_err(failed)?;
        let data =
            serde_json::to_vec(&saved.machine).map_err(|error| failed(io::Error::from(error)))?;
        Ok(Snapshot { meta: saved.meta, snapshot: Box::new(Cursor::new(data)) })
    }
}

//! Short names for openraft's types, as this crate uses them.

use crate::runtime::RuntimeWithoutTicks;
use crate::state_machine::{Command, Reply};
use std::io::Cursor;

openraft::declare_raft_types!(
    /// The types that openraft uses here: this crate's commands in openraft's log.
    pub Raft:
        D = Command,
        R = Applied,
        NodeId = u64,
        Node = openraft::BasicNode,
        Entry = openraft::Entry<Raft>,
        SnapshotData = Cursor<Vec<u8>>,
        AsyncRuntime = RuntimeWithoutTicks,
);

/// Reply to a command; `None` for log entries that are no command.
pub type Applied = Option<Reply>;
pub(crate) type LogEntry = openraft::Entry<Raft>;
pub(crate) type LogId = openraft::LogId<u64>;
pub(crate) type Vote = openraft::Vote<u64>;
pub(crate) type Engine = openraft::Raft<Raft>;
pub(crate) type Append = openraft::raft::AppendEntriesRequest<Raft>;
pub(crate) type AppendReply = openraft::raft::AppendEntriesResponse<u64>;
pub(crate) type VoteRequest = openraft::raft::VoteRequest<u64>;
pub(crate) type VoteReply = openraft::raft::VoteResponse<u64>;
pub(crate) type Chunk = openraft::raft::InstallSnapshotRequest<Raft>;
pub(crate) type ChunkReply = openraft::raft::InstallSnapshotResponse<u64>;
pub(crate) type Membership = openraft::StoredMembership<u64, openraft::BasicNode>;

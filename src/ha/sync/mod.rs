//! Synchronous replication: the standbys that a commit waits for, and the members that may be
//! promoted afterwards.
//!
//! Two settings must agree at every moment. `/sync` in the DCS names the members that may be
//! promoted, and `synchronous_standby_names` in PostgreSQL names the standbys that a commit waits
//! for. They cannot be changed in one step, so the order of the changes decides whether a confirmed
//! commit can be lost:
//!
//! ```text
//! reconcile         the leader's part of a cycle: observes, makes one change after the other
//! snapshot          both settings and the standbys, as sets of members (member_set)
//! candidates        the standbys that the primary would choose now
//! absent_standbys   those for which commits would wait in vain: silent ones, and those with a backlog
//! priority, quorum  the next single change, for every state: pure functions
//! proof             what may be written while commits may not wait for the names
//! commits           whether synchronous_commit lets all commits wait, for /status
//! promotion         /sync, before a standby becomes a primary
//! succession        the agent of a stopped leader tells a candidate where its WAL ends
//! detachment        the standbys detach from a primary that may still run, before another member is promoted
//! unknown_standbys  connections under a member's name that are not the member's
//! ```

mod absent_standbys;
pub(crate) mod candidates;
pub mod commits;
pub mod detachment;
mod member_set;
mod priority;
pub mod promotion;
mod proof;
mod quorum;
pub mod reconcile;
mod snapshot;
pub mod succession;
pub mod unknown_standbys;

#[cfg(test)]
mod exhaustive;

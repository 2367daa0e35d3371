//! Decides whether a lease may be renewed without a log entry. `RaftNode` then sends the renewal.
//!
//! Renewals are all that an idle cluster writes. As log entries, each would be a sync on every member's disk.
//! So the leader sends the renewal to every member instead, and each member notes in memory when the renewal
//! arrived, as it does when it applies such an entry. The next leader is one of these members. It has that
//! note, or it has restarted since and counts from its start, which is later. So no leader ends the lease
//! before the owner does.
//!
//! Every member must have answered, not a majority, because nothing makes one of *that* majority the next
//! leader. If an answer is missing, the renewal becomes a log entry like any other command.
//!
//! An `Expire` command on its way could still end the lease. Therefore the log must hold nothing that is not
//! applied, and this leader must never have proposed to end this lease in its present state: a proposal whose
//! outcome is unknown may still be committed.

use crate::state_machine::{LeaseRequest, Reply, StateOperation};
use crate::state_storage::StateCopy;
use crate::types::LogId;

/// Returns the applied index and the command's reply, if the command changes nothing but the end of the
/// lease: exactly this lease exists, it holds that key, and nothing on its way could end it.
pub(crate) fn reply_if_only_renewal(
    copy: &StateCopy,
    last: Option<LogId>,
    op: &StateOperation,
) -> Option<(u64, Reply)> {
    let applied = copy.applied.filter(|_| copy.applied == last)?.index;
    let (request, version) = match op {
        StateOperation::KeepAlive { lease } => (lease, applied),
        StateOperation::Hold { key, lease, force: _, renewal: _ } => {
            let entry = copy.machine.keys.get(key)?;
            let held = entry.value == lease.owner && entry.lease == Some(lease.id);
            (lease, held.then_some(entry.mod_index)?)
        }
        _ => return None,
    };
    let LeaseRequest { id, ttl_ms, owner } = request;
    let lease = copy.machine.leases.get(id)?;
    let same = lease.ttl_ms == *ttl_ms && lease.owner == *owner && copy.may_renew_in_memory(*id);
    same.then_some((applied, Reply::Done(version)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state_machine::{Command, Effects, RequestId};
    use openraft::CommittedLeaderId;

    fn id(index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(1, 1), index)
    }

    fn request(id: u64) -> LeaseRequest {
        LeaseRequest { id, ttl_ms: 1_000, owner: "a".into() }
    }

    fn hold(lease: LeaseRequest) -> StateOperation {
        StateOperation::Hold { key: "leader".into(), lease, force: false, renewal: true }
    }

    /// State in which "a" holds the key by lease 7 since entry 3, which is the last entry.
    fn held() -> StateCopy {
        let mut copy = StateCopy::default();
        copy.applied = Some(id(3));
        let first = StateOperation::Hold {
            key: "leader".into(),
            lease: request(7),
            force: false,
            renewal: false,
        };
        let command = Command { id: RequestId(1, 1), op: first };
        copy.machine.apply(3, &command, &mut Effects::default());
        copy
    }

    /// A command that is more than a renewal becomes an entry, and so does a renewal while something on
    /// its way could end the lease.
    #[test]
    fn only_a_pure_renewal_needs_no_entry() {
        let now = |op: &StateOperation| reply_if_only_renewal(&held(), Some(id(3)), op);
        let keep_alive = |lease| StateOperation::KeepAlive { lease };
        assert_eq!(now(&hold(request(7))), Some((3, Reply::Done(3))));
        assert_eq!(now(&keep_alive(request(7))), Some((3, Reply::Done(3))));
        assert_eq!(now(&keep_alive(request(8))), None, "no such lease");
        assert_eq!(now(&hold(request(8))), None, "held by another lease");
        assert_eq!(
            now(&keep_alive(LeaseRequest { ttl_ms: 2_000, ..request(7) })),
            None,
            "another ttl"
        );
        assert_eq!(
            now(&keep_alive(LeaseRequest { owner: "b".into(), ..request(7) })),
            None,
            "another owner"
        );
        let other = StateOperation::Hold {
            key: "other".into(),
            lease: request(7),
            force: true,
            renewal: false,
        };
        assert_eq!(now(&other), None, "nobody holds that key");
        assert_eq!(now(&StateOperation::Nothing), None);
        let open = reply_if_only_renewal(&held(), Some(id(4)), &hold(request(7)));
        assert_eq!(open, None, "entry 4 may be the end of the lease");
    }

    /// Only an entry is known to win against a proposed end.
    #[test]
    fn a_proposed_end_asks_for_an_entry() {
        let mut copy = held();
        copy.record_proposed_expiry(7, 3);
        assert_eq!(reply_if_only_renewal(&copy, Some(id(3)), &hold(request(7))), None);
        let command = Command { id: RequestId(1, 2), op: hold(request(7)) };
        copy.machine.apply(4, &command, &mut Effects::default());
        copy.applied = Some(id(4));
        assert!(reply_if_only_renewal(&copy, Some(id(4)), &hold(request(7))).is_some());
        copy.record_proposed_expiry(8, 1);
        copy.record_proposed_expiry(7, 4);
        assert_eq!(copy.proposed_ends(), 1, "what is settled is forgotten");
    }
}

//! The replicated state and the commands that change it.
//!
//! Never in here: a clock, a file, a socket, anything random. The same log gives the same
//! state on every member.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// Number of replies that are kept so that a repeated command is not applied twice. Repeats come within one
/// call's deadline; so many other commands do not.
const MAX_KEPT_REPLIES: usize = 1024;

/// A command in the log. Commands with the same `id` are applied once, however often they are sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    pub id: RequestId,
    pub op: StateOperation,
}

/// Identity of a command: a random number per process, and the number of the command in that process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestId(pub u64, pub u64);

/// Condition of a write on its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    Any,
    Absent,
    /// The key's `mod_index` is this.
    Index(u64),
}

/// A lease that a command uses: granted if it does not exist, renewed if it does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRequest {
    pub id: u64,
    pub ttl_ms: u64,
    pub owner: String,
}

/// Operation of a command. Part of the log on disk and of the protocol between members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StateOperation {
    /// Sets `key` to `lease.owner` if the key is absent or has that value already, and renews the lease. With
    /// `force`, also if the key has another value. With `renewal`, only if the key is bound to this lease
    /// already: a renewal that arrives late, after a release, must create nothing.
    Hold {
        key: String,
        lease: LeaseRequest,
        force: bool,
        renewal: bool,
    },
    /// Deletes `key` if its value is `me`, after writing the key and value in `first`.
    Release {
        key: String,
        me: String,
        first: Option<(String, String)>,
    },
    Put {
        key: String,
        value: String,
        cond: Condition,
        lease: Option<LeaseRequest>,
    },
    Delete {
        key: String,
        cond: Condition,
    },
    DeletePrefix {
        prefix: String,
    },
    KeepAlive {
        lease: LeaseRequest,
    },
    /// Ends every lease of `owner`, with the keys that are bound to them.
    Revoke {
        owner: String,
    },
    /// Ends `lease`, because the leader saw it expire. `seen` is the index at which the leader last saw it
    /// renewed; a later renewal wins.
    Expire {
        lease: u64,
        seen: u64,
    },
    /// Changes nothing; its index orders a read.
    Nothing,
}

/// Result of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Done. Holds the key's new `mod_index`.
    Done(u64),
    /// Not done: the key has this value, or does not exist (`None`).
    Held(Option<String>),
    /// The condition was not met.
    Refused,
}

/// Value of a key. Each index is that of the command that created the key or wrote it last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub value: String,
    pub create_index: u64,
    pub mod_index: u64,
    pub lease: Option<u64>,
}

/// A lease. Keys that are bound to it are deleted when it ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    pub ttl_ms: u64,
    pub owner: String,
    /// The index of the command that last renewed the lease.
    pub kept_at: u64,
}

/// The replicated keys and leases, and the replies to the last commands.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateMachine {
    pub keys: BTreeMap<String, Entry>,
    pub leases: BTreeMap<u64, Lease>,
    answers: VecDeque<(RequestId, Reply)>,
}

/// Changes by one command, for the readers of this member's events. Never part of the state.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Effects {
    /// Keys whose value appeared, changed, was written again or vanished.
    pub keys: Vec<String>,
    pub leases: Vec<u64>,
}

impl StateMachine {
    /// Applies the command at `index` of the log. A repeated command only gets its first reply again.
    pub fn apply(&mut self, index: u64, command: &Command, effects: &mut Effects) -> Reply {
        if let Some(reply) = self.reply_to(command.id) {
            return reply;
        }
        let reply = self.run(index, &command.op, effects);
        self.answers.push_back((command.id, reply.clone()));
        if self.answers.len() > MAX_KEPT_REPLIES {
            self.answers.pop_front();
        }
        reply
    }

    /// Returns the reply that a command has got, if it was applied lately.
    pub fn reply_to(&self, command: RequestId) -> Option<Reply> {
        self.answers.iter().rev().find(|(id, _)| *id == command).map(|(_, reply)| reply.clone())
    }

    fn run(&mut self, index: u64, op: &StateOperation, effects: &mut Effects) -> Reply {
        match op {
            StateOperation::Hold { key, lease, force, renewal } => {
                let current = self.keys.get(key);
                let is_own_binding =
                    |entry: &Entry| entry.value == lease.owner && entry.lease == Some(lease.id);
                match current {
                    current if *renewal && !current.is_some_and(is_own_binding) => {
                        Reply::Held(current.map(|entry| entry.value.clone()))
                    }
                    Some(entry) if entry.value == lease.owner => {
                        let bound = entry.lease == Some(lease.id);
                        let mod_index = entry.mod_index;
                        self.renew_lease(index, lease, effects);
                        if !bound && let Some(entry) = self.keys.get_mut(key) {
                            entry.lease = Some(lease.id);
                        }
                        Reply::Done(mod_index)
                    }
                    Some(entry) if !force => Reply::Held(Some(entry.value.clone())),
                    Some(_) | None => {
                        self.renew_lease(index, lease, effects);
                        self.set(index, key, &lease.owner, Some(lease.id), effects);
                        Reply::Done(index)
                    }
                }
            }
            StateOperation::Release { key, me, first } => match self.keys.get(key) {
                Some(entry) if entry.value == *me => {
                    if let Some((other, value)) = first {
                        self.set(index, other, value, None, effects);
                    }
                    self.unset(key, effects);
                    Reply::Done(index)
                }
                Some(entry) => Reply::Held(Some(entry.value.clone())),
                None => Reply::Held(None),
            },
            StateOperation::Put { key, value, cond, lease } => {
                if !self.meets(key, *cond) {
                    return Reply::Refused;
                }
                if let Some(lease) = lease {
                    self.renew_lease(index, lease, effects);
                }
                self.set(index, key, value, lease.as_ref().map(|lease| lease.id), effects);
                Reply::Done(index)
            }
            StateOperation::Delete { key, cond } => {
                if !self.meets(key, *cond) {
                    return Reply::Refused;
                }
                self.unset(key, effects);
                Reply::Done(index)
            }
            StateOperation::DeletePrefix { prefix } => {
                let keys = self.keys.keys().filter(|key| key.starts_with(prefix)).cloned();
                for key in keys.collect::<Vec<_>>() {
                    self.unset(&key, effects);
                }
                Reply::Done(index)
            }
            StateOperation::KeepAlive { lease } => {
                self.renew_lease(index, lease, effects);
                Reply::Done(index)
            }
            StateOperation::Revoke { owner } => {
                let owned = self.leases.iter().filter(|(_, lease)| lease.owner == *owner);
                for id in owned.map(|(id, _)| *id).collect::<Vec<_>>() {
                    self.end_lease(id, effects);
                }
                Reply::Done(index)
            }
            StateOperation::Expire { lease, seen } => {
                let due = self.leases.get(lease).is_some_and(|lease| lease.kept_at == *seen);
                if due {
                    self.end_lease(*lease, effects);
                }
                Reply::Done(index)
            }
            StateOperation::Nothing => Reply::Done(index),
        }
    }

    fn meets(&self, key: &str, cond: Condition) -> bool {
        match (cond, self.keys.get(key)) {
            (Condition::Any, Some(_) | None) | (Condition::Absent, None) => true,
            (Condition::Absent, Some(_)) | (Condition::Index(_), None) => false,
            (Condition::Index(index), Some(entry)) => entry.mod_index == index,
        }
    }

    fn renew_lease(&mut self, index: u64, request: &LeaseRequest, effects: &mut Effects) {
        let lease =
            Lease { ttl_ms: request.ttl_ms.max(1), owner: request.owner.clone(), kept_at: index };
        self.leases.insert(request.id, lease);
        effects.leases.push(request.id);
    }

    fn end_lease(&mut self, id: u64, effects: &mut Effects) {
        self.leases.remove(&id);
        let bound = self.keys.iter().filter(|(_, entry)| entry.lease == Some(id));
        for key in bound.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.unset(&key, effects);
        }
        effects.leases.push(id);
    }

    fn set(&mut self, at: u64, key: &str, value: &str, lease: Option<u64>, effects: &mut Effects) {
        let create_index = self.keys.get(key).map_or(at, |entry| entry.create_index);
        let entry = Entry { value: value.to_owned(), create_index, mod_index: at, lease };
        self.keys.insert(key.to_owned(), entry);
        effects.keys.push(key.to_owned());
    }

    fn unset(&mut self, key: &str, effects: &mut Effects) {
        if self.keys.remove(key).is_some() {
            effects.keys.push(key.to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(id: u64, owner: &str) -> LeaseRequest {
        LeaseRequest { id, ttl_ms: 1000, owner: owner.to_owned() }
    }

    struct Log(StateMachine, u64);

    impl Log {
        fn run(&mut self, op: StateOperation) -> Reply {
            self.1 += 1;
            let command = Command { id: RequestId(1, self.1), op };
            self.0.apply(self.1, &command, &mut Effects::default())
        }
    }

    fn hold(id: u64, owner: &str) -> StateOperation {
        StateOperation::Hold {
            key: "leader".into(),
            lease: lease(id, owner),
            force: false,
            renewal: false,
        }
    }

    #[test]
    fn one_holds_and_a_renewal_is_no_write() {
        let mut log = Log(StateMachine::default(), 0);
        assert_eq!(log.run(hold(1, "a")), Reply::Done(1));
        assert_eq!(log.run(hold(2, "b")), Reply::Held(Some("a".into())));
        assert_eq!(log.0.leases.len(), 1, "a loser leaves no lease");
        assert_eq!(log.run(hold(1, "a")), Reply::Done(1), "same version");
        assert_eq!(log.0.leases[&1].kept_at, 3);
        assert_eq!(log.run(hold(9, "a")), Reply::Done(1), "another life of the same member");
        assert_eq!(log.run(StateOperation::Expire { lease: 1, seen: 3 }), Reply::Done(5));
        assert_eq!(log.0.keys["leader"].lease, Some(9), "the old lease takes nothing with it");
        let release =
            |me: &str| StateOperation::Release { key: "leader".into(), me: me.into(), first: None };
        assert_eq!(log.run(release("b")), Reply::Held(Some("a".into())));
        assert_eq!(log.run(release("a")), Reply::Done(7));
        assert_eq!(log.run(release("a")), Reply::Held(None));
    }

    /// A renewal that was held up creates nothing and binds nothing to its lease.
    #[test]
    fn a_late_renewal_makes_no_key() {
        let mut log = Log(StateMachine::default(), 0);
        let renew = |id| StateOperation::Hold {
            key: "leader".into(),
            lease: lease(id, "a"),
            force: false,
            renewal: true,
        };
        log.run(hold(1, "a"));
        assert_eq!(log.run(renew(1)), Reply::Done(1));
        log.run(StateOperation::Release { key: "leader".into(), me: "a".into(), first: None });
        assert_eq!(log.run(renew(1)), Reply::Held(None));
        log.run(hold(2, "a"));
        assert_eq!(log.run(renew(1)), Reply::Held(Some("a".into())), "of a former life");
        assert_eq!(log.0.keys["leader"].lease, Some(2));
        log.run(StateOperation::Revoke { owner: "a".into() });
        log.run(hold(3, "b"));
        assert_eq!(log.run(renew(1)), Reply::Held(Some("b".into())));
        assert_eq!(log.0.leases.len(), 1, "it leaves no lease");
    }

    #[test]
    fn an_expiry_loses_to_a_later_keepalive() {
        let mut log = Log(StateMachine::default(), 0);
        log.run(hold(1, "a"));
        log.run(StateOperation::KeepAlive { lease: lease(1, "a") });
        log.run(StateOperation::Expire { lease: 1, seen: 1 });
        assert!(log.0.keys.contains_key("leader"));
        log.run(StateOperation::Expire { lease: 1, seen: 2 });
        assert!(log.0.keys.is_empty() && log.0.leases.is_empty());
    }

    #[test]
    fn a_repeated_command_is_applied_once() {
        let mut machine = StateMachine::default();
        let put = StateOperation::Put {
            key: "k".into(),
            value: "v".into(),
            cond: Condition::Absent,
            lease: None,
        };
        let command = Command { id: RequestId(7, 1), op: put };
        let mut effects = Effects::default();
        assert_eq!(machine.apply(4, &command, &mut effects), Reply::Done(4));
        assert_eq!(machine.apply(5, &command, &mut effects), Reply::Done(4));
        assert_eq!(effects.keys, ["k"]);
        let other = Command { id: RequestId(7, 2), ..command };
        assert_eq!(machine.apply(6, &other, &mut effects), Reply::Refused);
    }

    /// Zero is a version like any other. (INV-25)
    #[test]
    fn versions_compare() {
        let mut log = Log(StateMachine::default(), 10);
        let put = |cond| StateOperation::Put {
            key: "sync".into(),
            value: "{}".into(),
            cond,
            lease: None,
        };
        assert_eq!(log.run(put(Condition::Index(0))), Reply::Refused);
        assert_eq!(log.run(put(Condition::Absent)), Reply::Done(12));
        assert_eq!(log.run(put(Condition::Index(11))), Reply::Refused);
        assert_eq!(log.run(put(Condition::Index(12))), Reply::Done(14));
        let delete = |cond| StateOperation::Delete { key: "sync".into(), cond };
        assert_eq!(log.run(delete(Condition::Index(12))), Reply::Refused);
        assert_eq!(log.run(delete(Condition::Absent)), Reply::Refused);
        assert_eq!(log.run(delete(Condition::Index(14))), Reply::Done(17));
        assert_eq!(log.run(delete(Condition::Any)), Reply::Done(18));
    }
}

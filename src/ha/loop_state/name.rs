//! The evidence that this agent, and no other one, is the member of its name.

use hathi_dcs::{MemberData, Millis};
use hathi_model::namesake::Namesake;
use serde::{Deserialize, Serialize};

/// The right of this agent to act under its name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NameClaim {
    #[default]
    Held,
    /// The leader lock has the name, and nothing shows yet whose it is.
    UnprovenLock { has_own_record: bool },
    /// Another agent has the member record.
    Taken,
    /// The agent that had the name is gone, and may have had the only copy of some commits.
    Vacant,
}

/// The record of another agent in this member's name.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sighting {
    pub record: MemberData,
    /// The first and the last view with this content. Both are moved forward while the DCS cannot be read.
    pub since: Millis,
    pub last_at: Millis,
    /// The last view had this record.
    pub is_shown: bool,
    pub is_living: bool,
}

/// What an agent remembers of the use of its name.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NameState {
    /// As of the last view.
    pub claim: NameClaim,
    /// The first view, or the last one with the record of another agent.
    pub uncontested_since: Option<Millis>,
    /// No other agent can be acting under this name, so a leader lock with the name is this member's.
    pub is_established: bool,
    /// A view has shown the record of this agent, so none from before a reboot can follow.
    pub has_seen_own_record: bool,
    /// Each view so far had the lock in this name, and none had the record of another agent.
    pub is_lock_from_start: bool,
    pub other: Option<Sighting>,
}

impl NameState {
    pub fn is_held(&self) -> bool {
        self.claim == NameClaim::Held
    }

    /// True if this agent may write the member record.
    pub fn may_publish(&self) -> bool {
        match self.claim {
            NameClaim::Held => true,
            NameClaim::UnprovenLock { has_own_record } => has_own_record,
            NameClaim::Taken | NameClaim::Vacant => false,
        }
    }

    pub fn duplicate_name(&self) -> Option<Namesake> {
        self.other.as_ref().map(|other| Namesake {
            api_url: other.record.api_url.clone().unwrap_or_default(),
            is_living: other.is_living,
            has_the_name: !self.is_held(),
        })
    }

    /// Takes the time since the last cycle out of the age of the other agent's record: a DCS that is down lets no record
    /// expire.
    pub fn on_unreadable_dcs(&mut self, now: Millis) {
        if let Some(other) = self.other.as_mut().filter(|other| other.is_shown) {
            other.since = other.since.plus(now.since(other.last_at));
            other.last_at = now;
        }
    }

    /// Notes the record of another agent. A store may keep the record of an agent that has ended for twice the ttl.
    pub fn on_other_record(
        &mut self,
        record: &MemberData,
        now: Millis,
        expires_after_ms: Option<u64>,
    ) -> Sighting {
        let before = self.other.take();
        let unchanged =
            before.as_ref().filter(|before| before.is_shown && before.record == *record);
        let since = unchanged.map_or(now, |before| before.since);
        let is_living = match unchanged {
            Some(before) => {
                before.is_living || expires_after_ms.is_some_and(|limit| now.since(since) > limit)
            }
            None => before.is_some(),
        };
        (self.uncontested_since, self.is_established) = (Some(now), false);
        self.is_lock_from_start = false;
        let record = record.clone();
        self.other
            .insert(Sighting { record, since, last_at: now, is_shown: true, is_living })
            .clone()
    }
}

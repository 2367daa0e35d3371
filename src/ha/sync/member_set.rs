//! Sets of members as bits, so that tests can try the order of changes for every possible state.

use crate::rules::sync::is_same_name;
use hathi_dcs::MemberName;

/// A set of the members of one [`MemberIndex`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberSet(pub u128);

impl MemberSet {
    pub const EMPTY: Self = Self(0);

    pub fn len(self) -> u32 {
        self.0.count_ones()
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    pub fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    pub fn is_subset(self, other: Self) -> bool {
        self.without(other).is_empty()
    }
}

/// Assigns a bit to each member. Names that differ only in case are one member.
#[derive(Clone, Debug, Default)]
pub struct MemberIndex {
    names: Vec<MemberName>,
}

/// More members than one set can hold. Synchronous replication is left as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooManyMembers;

impl MemberIndex {
    /// The set of one member, which gets a bit if it has none.
    pub fn set(&mut self, name: &MemberName) -> Result<MemberSet, TooManyMembers> {
        let at = match self.names.iter().position(|known| is_same_name(known, name)) {
            Some(at) => at,
            None => {
                self.names.push(name.clone());
                self.names.len() - 1
            }
        };
        u32::try_from(at)
            .ok()
            .and_then(|at| 1_u128.checked_shl(at))
            .map(MemberSet)
            .ok_or(TooManyMembers)
    }

    /// The set of several members.
    pub fn set_of_all<'a>(
        &mut self,
        names: impl IntoIterator<Item = &'a MemberName>,
    ) -> Result<MemberSet, TooManyMembers> {
        let mut all = MemberSet::EMPTY;
        for name in names {
            all = all.union(self.set(name)?);
        }
        Ok(all)
    }

    /// The members of a set, sorted.
    pub fn names(&self, set: MemberSet) -> Vec<MemberName> {
        let mut names: Vec<_> = self
            .names
            .iter()
            .enumerate()
            .filter(|(at, _)| set.0 >> at & 1 == 1)
            .map(|(_, name)| name.clone())
            .collect();
        names.sort();
        names
    }
}

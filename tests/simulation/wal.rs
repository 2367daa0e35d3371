//! The true history of all WAL that was ever written: a tree of branches. A position in it says exactly which
//! commits a data directory holds.

use hathi_dcs::{Lsn, Timeline};
use hathi_model::upstream::TimelineEnd;

/// Bytes of WAL without rows that a shutdown or a promotion writes.
pub const RECORDS_WITHOUT_ROWS: u64 = 0x200;

/// A place in the tree: the branch, and the WAL position on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tip {
    pub branch: usize,
    pub lsn: u64,
}

#[derive(Clone, Debug)]
struct Branch {
    timeline: u32,
    /// Position at which it leaves its parent.
    parent: Option<Tip>,
}

/// Answer of a WAL sender to a standby at some position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stream {
    Sends,
    /// The standby is ahead of the sender, or past the point where the timelines part.
    Refuses,
    /// The timeline numbers match but the content differs: both wrote a timeline of the same number.
    SendsAnotherHistory,
}

#[derive(Clone, Debug, Default)]
pub struct Wal {
    branches: Vec<Branch>,
    /// All servers share an archive, so that each promotion takes the next number that is free there.
    pub is_archived: bool,
}

impl Wal {
    /// Adds the WAL of a new cluster.
    pub fn plant(&mut self) -> usize {
        self.branches.push(Branch { timeline: 1, parent: None });
        self.branches.len() - 1
    }

    /// Adds the branch of a promotion.
    pub fn fork(&mut self, at: Tip) -> usize {
        self.fork_above(at, 0)
    }

    /// Adds the branch of a promotion that passes over the numbers up to `skipped`.
    pub fn fork_above(&mut self, at: Tip, skipped: u32) -> usize {
        let timeline = self.timeline(self.newest_in_archive().unwrap_or(at)).max(skipped) + 1;
        self.branches.push(Branch { timeline, parent: Some(at) });
        self.branches.len() - 1
    }

    /// The highest timeline whose history the archive has.
    pub fn newest_in_archive(&self) -> Option<Tip> {
        self.is_archived.then(|| Tip { branch: self.branches.len() - 1, lsn: u64::MAX })
    }

    pub fn timeline(&self, tip: Tip) -> u32 {
        self.branches[tip.branch].timeline
    }

    /// The path from a tip back to the root: each branch, with the position where it was left.
    fn way_back(&self, tip: Tip) -> impl Iterator<Item = Tip> + '_ {
        std::iter::successors(Some(tip), |at| self.branches[at.branch].parent)
    }

    /// True if a data directory that ends at `tip` holds everything up to `other`.
    pub fn holds(&self, tip: Tip, other: Tip) -> bool {
        self.way_back(tip).any(|at| at.branch == other.branch && other.lsn <= at.lsn)
    }

    /// Returns the place at which this position was written, on the way to `tip`.
    pub fn place(&self, tip: Tip, lsn: u64) -> Tip {
        let mut place = Tip { lsn, ..tip };
        for left in self.way_back(tip).skip(1).take_while(|left| lsn <= left.lsn) {
            place.branch = left.branch;
        }
        place
    }

    /// The place at which the branch of `tip` leaves its parent.
    pub fn fork_of(&self, tip: Tip) -> Option<Tip> {
        self.branches[tip.branch].parent
    }

    /// Returns the last place that both have.
    pub fn shared(&self, one: Tip, other: Tip) -> Tip {
        let common = self.way_back(one).find_map(|mine| {
            let theirs = self.way_back(other).find(|at| at.branch == mine.branch)?;
            Some(Tip { lsn: mine.lsn.min(theirs.lsn), ..mine })
        });
        common.unwrap_or(Tip { branch: one.branch, lsn: 0 })
    }

    pub fn stream(&self, from: Tip, to: Tip) -> Stream {
        let wanted = self.timeline(to);
        match self.way_back(from).find(|at| self.timeline(*at) == wanted) {
            Some(at) if to.lsn > at.lsn => Stream::Refuses,
            Some(_) if self.holds(from, to) => Stream::Sends,
            Some(_) => Stream::SendsAnotherHistory,
            None => Stream::Refuses,
        }
    }

    /// True if both wrote a timeline of the same number from different points. pg_rewind finds nothing to do
    /// then.
    pub fn only_share_the_number(&self, one: Tip, other: Tip) -> bool {
        let wanted = self.timeline(other);
        let there = self.way_back(one).find(|at| self.timeline(*at) == wanted);
        there.is_some_and(|at| at.branch != other.branch)
    }

    /// True if the history files of both are equal although their WAL differs. Two nodes were promoted from
    /// the very same position, and the first one died before any other member knew of it. PostgreSQL has
    /// nothing that tells them apart.
    pub fn are_twins(&self, one: Tip, other: Tip) -> bool {
        let history = |tip| {
            let mut back: Vec<(u32, u64)> =
                self.way_back(tip).skip(1).map(|at| (self.timeline(at), at.lsn)).collect();
            back.reverse();
            back
        };
        let (one, other) = (history(one), history(other));
        let shared = one.len().min(other.len());
        one[..shared] == other[..shared]
    }

    /// Returns the ends of the timelines before this one, oldest first.
    pub fn ends(&self, tip: Tip, wall: &dyn Fn(usize) -> String) -> Vec<TimelineEnd> {
        let mut ends: Vec<TimelineEnd> = Vec::new();
        let mut child = tip.branch;
        for at in self.way_back(tip).skip(1) {
            ends.push(TimelineEnd {
                timeline: Timeline(self.timeline(at)),
                switch_lsn: Lsn(at.lsn),
                reason: "no recovery target specified".to_owned(),
                at: Some(wall(child)),
            });
            child = at.branch;
        }
        ends.reverse();
        ends
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tip(branch: usize, lsn: u64) -> Tip {
        Tip { branch, lsn }
    }

    #[test]
    fn what_a_data_directory_holds_follows_from_its_place() {
        let mut wal = Wal::default();
        let root = wal.plant();
        let left = wal.fork(tip(root, 100));
        let right = wal.fork(tip(root, 150));
        assert!(wal.holds(tip(left, 300), tip(root, 100)));
        assert!(!wal.holds(tip(left, 300), tip(root, 101)), "written after the switch");
        assert!(!wal.holds(tip(left, 300), tip(right, 1)));
        assert_eq!(wal.stream(tip(left, 300), tip(root, 100)), Stream::Sends);
        assert_eq!(wal.stream(tip(left, 300), tip(root, 101)), Stream::Refuses);
        assert_eq!(wal.stream(tip(left, 300), tip(right, 301)), Stream::Refuses);
        assert_eq!(wal.stream(tip(left, 300), tip(right, 200)), Stream::SendsAnotherHistory);
        assert_eq!(wal.place(tip(left, 300), 100), tip(root, 100));
        assert_eq!(wal.place(tip(left, 300), 101), tip(left, 101));
        assert_eq!(wal.shared(tip(left, 300), tip(right, 300)), tip(root, 100));
        assert_eq!(wal.shared(tip(left, 300), tip(left, 200)), tip(left, 200));
        let third = wal.fork(tip(left, 300));
        assert_eq!(wal.timeline(tip(third, 0)), 3);
        let ends = wal.ends(tip(third, 400), &|_| "then".into());
        let ends: Vec<_> = ends.iter().map(|end| (end.timeline.0, end.switch_lsn.0)).collect();
        assert_eq!(ends, [(1, 100), (2, 300)]);
    }
}

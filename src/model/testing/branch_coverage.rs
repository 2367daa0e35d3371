//! Records which branches of the decisions were taken. The simulator prints those that no run
//! reached. A normal build records nothing.

/// A place in the source: file and line.
#[cfg(feature = "mutations")]
pub type BranchLocation = (&'static str, u32);

#[cfg(feature = "mutations")]
mod recorder {
    use super::BranchLocation;
    use std::cell::RefCell;
    use std::collections::HashSet;
    use std::panic::Location;

    thread_local! {
        static REACHED: RefCell<HashSet<BranchLocation>> = RefCell::default();
    }

    /// Records that the caller's branch was taken on this thread.
    #[track_caller]
    pub fn mark_reached() {
        let location = Location::caller();
        REACHED.with(|reached| reached.borrow_mut().insert((location.file(), location.line())));
    }

    /// Returns the branches that this thread reached since the last call.
    pub fn take() -> HashSet<BranchLocation> {
        REACHED.with(RefCell::take)
    }
}

#[cfg(feature = "mutations")]
pub use recorder::{mark_reached, take};

/// Does nothing in a normal build.
#[cfg(not(feature = "mutations"))]
#[inline]
pub const fn mark_reached() {}

//! The section `guard`.

use crate::reader::Reader;

/// The section `guard`, which Patroni does not have: the process that stops PostgreSQL when the
/// agent cannot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Guard {
    pub mode: GuardMode,
}

/// Requirement for the guard of a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum GuardMode {
    /// Without a running guard this member cannot become leader.
    #[default]
    Required,
    Off,
}

pub(crate) fn read(section: &Reader<'_>) -> Guard {
    section.map();
    let modes =
        [("required", GuardMode::Required), ("on", GuardMode::Required), ("off", GuardMode::Off)];
    Guard { mode: section.get("mode").choice(&modes) }
}

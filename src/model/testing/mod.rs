//! Support for the simulator: deliberate faults, and a record of the branches that a run reached.

pub mod branch_coverage;
pub mod mutation;

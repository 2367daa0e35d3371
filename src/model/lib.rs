//! Plain data of the core: the state that one cycle leaves to the next, and the settings.

pub mod cluster_settings;
pub mod command;
pub mod decision;
pub mod delta_copy;
pub mod effects;
pub mod event;
pub mod handover;
pub mod loop_state;
pub mod observation;
pub mod peers;
pub mod problem;
pub mod serde_help;
pub mod settings;
pub mod slots;
pub mod status;
pub mod task;
pub mod upstream;

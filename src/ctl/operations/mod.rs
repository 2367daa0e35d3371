//! The steps that several commands share: selecting members, sending a request, and following it to its end.

pub mod applied_config;
pub mod driver;
pub mod leader_change;
pub mod new_copy;
pub mod ongoing_operation;
pub mod preflight;
pub mod replies;
pub mod selection;
pub mod survey;
pub mod wait;

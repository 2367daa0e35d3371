//! Manual switchover and failover, from the request of an operator to the reply.

pub mod completed;
pub mod failback;
pub mod failover_slots;
pub mod handover_progress;
pub mod on_leader;
pub mod preparation;
pub mod request;

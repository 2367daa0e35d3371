//! What commands conclude from the records of a cluster and from their arguments. Nothing here sends a request.

pub mod cluster_health;
pub mod consumers;
pub mod copy_progress;
pub mod drivers;
pub mod dynamic_settings;
pub mod failover_time;
pub mod groups;
pub mod protection;
pub mod restored_version;
pub mod schedule;
pub mod store_health;

//! The source of this server's data: bootstrap, clone, rewind, upstream, timelines and slots.

pub mod bootstrap;
pub mod clone;
pub mod copy_check;
pub mod copy_progress;
pub mod copy_slot;
pub mod delta;
pub mod failover_slots;
pub mod follow;
pub mod logical_slots;
pub mod missing_wal;
pub mod preserved_slots;
pub mod reconnect;
pub mod restore;
pub mod retained_rows;
pub mod rewind;
pub mod slot_safety;
pub mod slots;
pub mod standby_status;
pub mod timeline_history;
pub mod unfinished_copy;
pub mod wal_end;
pub mod wal_record;
pub mod wal_summaries;
pub mod waldump;

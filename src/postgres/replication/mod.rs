//! The source of this server's data: bootstrap, clone, rewind, upstream, timelines and slots.

pub mod basebackup;
pub mod bootstrap;
pub mod clone;
pub mod cluster_restore;
pub mod copy_check;
pub mod copy_progress;
pub mod copy_slot;
pub mod copy_target;
pub mod delta;
pub mod detach;
pub mod divergence;
pub mod follow;
pub mod missing_wal;
pub mod preserved_slots;
pub mod reconnect;
pub mod restore;
pub mod rewind;
pub mod slot_copy;
pub mod slots;
pub mod survey;
pub mod timeline_history;
pub mod unfinished_copy;
pub mod wal_end;
pub mod wal_record;
pub mod wal_summaries;
pub mod waldump;

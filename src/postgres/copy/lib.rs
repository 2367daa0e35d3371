//! Gets the data of this server: a full copy (`clone`), a delta copy, a rewind, or initdb and a restore (`bootstrap`).

pub mod basebackup;
pub mod bootstrap;
pub mod clone;
pub mod copy_check;
pub mod copy_progress;
pub mod copy_slot;
pub mod copy_target;
pub mod delta;
mod free_space;
pub mod kept_wal;
mod named_files;
pub mod preserved_files;
pub mod repository;
pub mod rewind;
pub mod wal_summaries;

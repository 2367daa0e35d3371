//! Starts, promotes and stops the server, and archives the WAL that these steps leave behind.

pub mod archive_catch_up;
pub mod archiver;
pub mod prewarm;
pub mod promote;
pub mod single_user;
mod skipped_timelines;
pub mod slot_copy;
pub mod start;
pub mod stop;

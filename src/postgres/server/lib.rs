//! The running server: its postmaster, its state, its SQL, and the configuration files that are in force.

pub mod accepted_settings;
pub mod callbacks;
pub mod citus;
pub mod config_files;
pub mod directory;
pub mod monitor;
pub mod password_change;
pub mod profile;
pub mod scripts;
pub mod sql;
pub mod state;
pub mod stop_watcher;
pub mod supervisor;
pub mod waldump;

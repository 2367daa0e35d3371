//! The work that runs beside the HA loop: commands of the REST API, backups, the archive, passwords, and the like.

pub mod account;
pub mod archive;
pub mod backup;
pub mod citus;
pub mod command_handler;
pub mod cycle_views;
pub mod known_members_file;
pub mod member_addresses;
pub mod mounted_secrets;
pub mod password_change;
pub mod refused_change;
pub mod removal;
pub mod replacement;
pub mod secret;
pub mod survey;
pub mod systemd_watchdog;
pub mod upgrade;

//! Reads what PostgreSQL writes, without a server: the control file, WAL, timelines and configuration files.

pub mod backup_label;
pub mod control_file;
pub mod file_bytes;
pub mod hba;
pub mod included_files;
pub mod postmaster_opts;
pub mod stored_password;
pub mod timeline_history;
pub mod wal_end;
pub mod wal_record;

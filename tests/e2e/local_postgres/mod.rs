//! Tests of the port to PostgreSQL on a real PostgreSQL: the result of every operation is checked.
//!
//! PostgreSQL refuses to run as root. Each test is a process of its own, which becomes the OS user `postgres` if
//! it is started as root.

mod citus;
mod cluster;
mod commit_wait;
mod copy_progress;
mod detach;
mod monitoring;
mod new;
mod node;
mod old_data;
mod releases;
mod replay;
mod restore;
mod rewinds;
mod roles;
mod running;
mod sessions;
mod settings;
mod wal_end;

//! Tests of the port to PostgreSQL on a real PostgreSQL: the result of every operation is checked.
//!
//! PostgreSQL refuses to run as root. If this test program is started as root, it becomes the OS user
//! `postgres` before its first test does anything.

mod cluster;
mod copy_progress;
mod monitoring;
mod new;
mod node;
mod releases;
mod restore;
mod rewinds;
mod roles;
mod running;
mod settings;

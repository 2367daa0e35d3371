//! Redis backend: one script for all operations, on one writable server. Patroni has no such backend, so the
//! layout is hathi's own.
//!
//! ```text
//! agent
//!   │ Dcs
//! Redis ── store, lock, records ──> server: one connection, one deadline per call ──> Redis
//!   │                                 ├─ failover_safety: when a server may give the lock away
//!   │                                 └─ sentinel: finds the writable server, and counts its replicas
//!   └─ reads as `Watched` <── copy of all keys <── watcher: a subscription, and a timer for the next expiry
//! ```
//! [`open`] makes a [`Redis`] from a [`RedisSection`], which may name [`RedisSentinels`].
//!
//! ```
//! use hathi_dcs::sections::RedisSection;
//! use hathi_redis::open;
//! use hathi_dcs::{Address, Dcs, DcsError, Deadline, Scope, Timing};
//!
//! /// Takes the leader lock of the cluster "demo" for the member "node1", if the lock is free.
//! async fn take_lock() -> Result<(), DcsError> {
//!     let hosts = vec![Address { host: "10.0.0.1".to_owned(), port: 6379 }];
//!     let config = RedisSection { hosts, ..RedisSection::default() };
//!     let scope = Scope::new("service", "demo");
//!     let dcs = open(config, scope, "node1".into(), Timing::default());
//!     dcs.acquire_leader(Deadline::in_ms(3_000)).await
//! }
//! ```
//!
//! Redis acknowledges a write before the write is safe: a server that was restarted or promoted may have lost
//! the lock. The module `failover_safety` describes what this crate does about it, docs/stores.md what it cannot
//! do.
//!
//! Never in here: a decision about leadership, the agent's configuration file, a global TLS
//! provider (the program installs one, this crate only uses it).
//!
//! [`RedisSection`]: hathi_dcs::sections::RedisSection
//! [`RedisSentinels`]: hathi_dcs::sections::RedisSentinels

mod config;
mod failover_safety;
mod lock;
mod records;
mod sentinel;
mod server;
mod store;
mod transport;
mod watcher;

pub use store::{Redis, open};

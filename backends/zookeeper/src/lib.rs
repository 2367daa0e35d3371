//! ZooKeeper backend: Patroni's nodes and values.
//!
//! ```text
//! agent
//!   │ Dcs
//! ZooKeeper ── store, lock, records ──> call: one deadline ──> session: one for all ──> ZooKeeper servers
//!   │                                                            └─ tls_relay: encryption, if configured
//!   └─ reads as `Watched` <── copy of all keys <── watcher: one recursive watch
//! ```
//! [`open`] makes a [`ZooKeeper`] from a [`ZooKeeperSection`].
//!
//! ```
//! use hathi_dcs::sections::ZooKeeperSection;
//! use hathi_zookeeper::open;
//! use hathi_dcs::{Address, Dcs, DcsError, Deadline, Scope, Timing};
//!
//! /// Takes the leader lock of the cluster "demo" for the member "node1", if the lock is free.
//! async fn take_lock() -> Result<(), DcsError> {
//!     let hosts = vec![Address { host: "10.0.0.1".to_owned(), port: 2181 }];
//!     let config = ZooKeeperSection { hosts, ..ZooKeeperSection::default() };
//!     let scope = Scope::new("service", "demo");
//!     let dcs = open(config, scope, "node1".into(), Timing::default());
//!     dcs.acquire_leader(Deadline::in_ms(3_000)).await
//! }
//! ```
//!
//! This crate makes up for two properties of ZooKeeper:
//! * A read is answered by one server, which may be behind or cut off. Before a read for a decision, this
//!   crate sends a write that a majority must accept (the barrier in the module `call`).
//! * A session lives as long as its connection, even if the HA loop hangs. Here a session that carries keys
//!   ends a ttl after its last renewal, as a lease would.
//!
//! Never in here: a decision about leadership, the agent's configuration file, a global TLS
//! provider (the program installs one, this crate only uses it).
//!
//! [`ZooKeeperSection`]: hathi_dcs::sections::ZooKeeperSection

mod call;
mod config;
mod lock;
mod records;
mod session;
mod store;
mod tls_relay;
mod watcher;

pub use store::{ZooKeeper, open};

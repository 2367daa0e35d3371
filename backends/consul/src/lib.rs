//! Consul backend: Patroni's keys and values over Consul's HTTP API.
//!
//! ```text
//! agent
//!   │ Dcs
//! Consul ── store, lock, records ──> txn: one atomic step each ──> http: one deadline per call ──> Consul
//!   │        session: carries the leader key and the member record                                   │
//!   └─ reads as `Watched` <── copy of all keys <── watcher: one blocking query <─────────────────────┘
//! ```
//! [`open`] makes a [`Consul`] from a [`ConsulSection`]. With a [`ConsulService`] the member is also
//! registered in Consul's service catalogue.
//!
//! ```
//! use hathi_dcs::sections::ConsulSection;
//! use hathi_consul::open;
//! use hathi_dcs::{Address, Dcs, DcsError, Deadline, Scope, Timing};
//!
//! /// Takes the leader lock of the cluster "demo" for the member "node1", if the lock is free.
//! async fn take_lock() -> Result<(), DcsError> {
//!     let hosts = vec![Address { host: "10.0.0.1".to_owned(), port: 8500 }];
//!     let config = ConsulSection { hosts, ..ConsulSection::default() };
//!     let scope = Scope::new("service", "demo");
//!     let dcs = open(config, scope, "node1".into(), Timing::default());
//!     dcs.acquire_leader(Deadline::in_ms(3_000)).await
//! }
//! ```
//!
//! Never in here: a decision about leadership, the agent's configuration file, a global TLS provider.
//!
//! [`ConsulSection`]: hathi_dcs::sections::ConsulSection
//! [`ConsulService`]: hathi_dcs::sections::ConsulService

mod credentials;
mod http;
mod lock;
mod records;
mod servers;
mod service;
mod session;
mod store;
mod txn;
mod watcher;

pub use store::{Consul, open};

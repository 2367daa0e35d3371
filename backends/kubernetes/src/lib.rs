//! Kubernetes backend: Patroni's objects, annotations and labels.
//!
//! ```text
//! agent
//!   │ Dcs
//! Kubernetes ── store, lock, records, pod ──> servers: one deadline, one client per server ──> API servers
//!   │                                           └─ access: service account or kubeconfig          │
//!   └─ reads as `Watched` <── flat copy <── cache <── answers, and watcher: objects and Pods <─────┘
//! ```
//! [`open`] makes a [`Kubernetes`] from a [`KubernetesSection`]. [`missing_rights`] checks the Role.
//!
//! ```
//! use hathi_dcs::sections::KubernetesSection;
//! use hathi_kubernetes::open;
//! use hathi_dcs::{Dcs, DcsError, Deadline, Scope, Timing};
//!
//! /// Takes the leader lock of the cluster "demo" for the member "node1", if the lock is free.
//! async fn take_lock() -> Result<(), DcsError> {
//!     // Inside a Pod, its service account gives access.
//!     let namespace = "databases".to_owned();
//!     let config = KubernetesSection { namespace, ..KubernetesSection::default() };
//!     let scope = Scope::new("service", "demo");
//!     let dcs = open(config, scope, "node1".into(), Timing::default());
//!     dcs.acquire_leader(Deadline::in_ms(3_000)).await
//! }
//! ```
//!
//! This crate makes up for two things that Kubernetes does not have:
//! * Leases. The owner of the lock renews its record again and again. Every other member measures, by its own
//!   clock, how long ago it last saw that record change (module `cache`).
//! * Transactions. Every write that decides something names the version of the object that it changes.
//!
//! The lock has no copy in a `Lease` object: Patroni would not read it, and it would need one more right. The control
//! plane itself mirrors the Endpoints to EndpointSlices.
//!
//! Never in here: a decision about leadership, the agent's configuration file.
//!
//! [`KubernetesSection`]: hathi_dcs::sections::KubernetesSection

mod access;
mod cache;
mod layout;
mod lock;
mod objects;
mod pod;
mod rbac;
mod records;
mod servers;
mod store;
mod watcher;

pub use crate::access::{credential_files, server_address};
pub use crate::rbac::missing_rights;
pub use store::{Kubernetes, open};

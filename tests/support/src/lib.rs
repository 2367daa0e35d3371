//! Runs whole clusters of real processes for the black-box tests and the bench: agents (hathi or real
//! Patroni, by command line), PostgreSQL through them, etcd, clients that write to every node, and the check
//! of the acknowledged rows. It uses agents only as a user does: through a command, a YAML file, the REST API
//! and SQL. It must not depend on hathi's own code.
//!
//! Every process that is started here is ended here, also when a test panics: by pid, never by name.

pub mod absence;
pub mod certs;
pub mod chaos;
pub mod check;
pub mod citus;
pub mod cluster;
pub mod consul;
pub mod disk;
pub mod dns;
pub mod etcd;
pub mod fast_failover;
pub mod floating_address;
mod flood;
pub mod haproxy;
pub mod kubernetes;
pub mod leftovers;
pub mod neighbours;
pub mod network;
pub mod osuser;
pub mod pgbouncer;
pub mod ports;
pub mod postgresql;
pub mod problems;
pub mod process;
pub mod program;
pub mod proxy;
pub mod redis;
pub mod rest;
pub mod router;
pub mod servers;
pub mod sql;
pub mod stall;
pub mod tls;
pub mod wait;
pub mod writers;
pub mod yaml;
pub mod zookeeper;

pub use cluster::{Agent, Cluster, ClusterOptions, Node, Store};
pub use consul::{Consul, ConsulOptions};
pub use dns::{DnsBehaviour, NameServer};
pub use etcd::{Etcd, EtcdOptions, EtcdVersion};
pub use flood::Flood;
pub use haproxy::{Haproxy, HaproxyOptions};
pub use kubernetes::{Kubernetes, KubernetesOptions};
pub use network::Network;
pub use pgbouncer::{Pgbouncer, PgbouncerOptions};
pub use redis::{MASTER as REDIS_MASTER, Redis, RedisOptions};
pub use router::Router;
pub use servers::{DcsServer, DcsServers, StoreServers};
pub use writers::Writers;
pub use zookeeper::{ZooKeeper, ZooKeeperOptions};

//! Each backend on its real store, without an agent: the conformance suite, and what only that store has. The embedded
//! store needs no server, so its tests are in backends/raft.

mod certificates;
mod consul;
mod etcd;
mod etcd_v2;
mod kubernetes;
mod redis;
mod servers;
mod zookeeper;

//! The backend on real etcd: the conformance suite on 3.4 and 3.5 with one and three members, and tests of
//! what only etcd has: passwords, certificates, quotas, its own count of requests.

mod auth;
mod conformance;
mod harness;
mod layout;
mod members;
mod request_count;
mod srv;
mod tls;

//! The backend on real Consul 1.8: the conformance suite with one and with three servers, and tests of what
//! only Consul has: tokens, certificates, a server's minimum for sessions.

mod agents;
mod conformance;
mod harness;
mod layout;
mod options;
mod service;

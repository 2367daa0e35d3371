//! The backend on real Redis 7.0: the conformance suite on one server, and tests of what only Redis has:
//! servers that may have lost writes, replicas that must confirm writes, Sentinel, passwords, certificates.

mod conformance;
mod harness;
mod layout;
mod options;
mod sentinel;
mod trust;

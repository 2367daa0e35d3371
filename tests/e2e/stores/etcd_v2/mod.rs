//! The backend for etcd's v2 API on real etcd: the conformance suite on 3.4 and 3.5 with one and three members, and
//! tests of what only this API has.

mod conformance;
mod harness;
mod layout;
mod options;

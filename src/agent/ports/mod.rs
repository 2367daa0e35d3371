//! What the HA loop calls, and what wakes it: the clock, the DCS, the other members, the routers, and its status.

pub mod announcer;
pub mod clock;
pub mod dcs_failures;
pub mod event_sources;
pub mod instrumented_dcs;
pub mod kept_connections;
pub mod peers;
pub mod publisher;
pub mod routers;

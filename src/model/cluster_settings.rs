//! The settings of `/config` that the HA loop uses as they are written there.
//!
//! CONTRIBUTING.md has the steps for a new one.

use crate::fast_failover::FastFailoverMode;
use serde::{Deserialize, Serialize};

/// The dynamic settings that are the same for every member. They are part of the HA loop's
/// [`HaSettings`](crate::settings::HaSettings).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// The WAL in bytes that a replica may lack and still take part in an automatic failover.
    /// (CFG-263)
    pub maximum_lag_on_failover: u64,
    /// The number of timelines kept in `history`; 0: all. (CFG-265)
    pub max_timelines_history: u32,
    /// Seconds; 0: fail over at once if another member can take over. (CFG-266)
    pub primary_start_timeout: u32,
    /// Seconds that a stop may take before it turns immediate; 0: no limit; only in synchronous
    /// mode. (HA-106, CFG-267)
    pub primary_stop_timeout: u32,
    /// Seconds that the election waits while WAL still arrives; 0: it begins at once. (CFG-420)
    pub primary_race_backoff: u32,
    /// The number of crashes within `primary_start_timeout` after which the primary is restarted in
    /// place; one more causes a failover if another member can take over. 0: no limit. (HA-313,
    /// CFG-490)
    pub primary_restart_limit: u32,
    /// The primary may continue without the DCS, as long as every member promises not to run for
    /// leader. (CFG-271)
    pub failsafe_mode: bool,
    /// A member on an older timeline than the cluster's takes part in no leader race. (CFG-272)
    pub check_timeline: bool,
    pub pause: bool,
    /// `pause` has a value that is neither true nor false. Fencing stays on, and no member is promoted
    /// without an operator's request. (CFG-495)
    pub pause_is_unclear: bool,
    /// Seconds for which a slot outlives the record of its member; 0: only slots in use are kept.
    /// (CFG-274)
    pub member_slots_ttl: u32,
    /// Milliseconds that a switchover waits for the routers that pause their clients; 0: it does not wait.
    /// (CFG-499)
    pub router_pause_timeout_ms: u64,
    /// Seconds without a reader after which a slot that the agent does not know is dropped; 0: once after each
    /// start of the server. (CFG-489)
    #[serde(default)]
    pub unknown_slots_ttl: u32,
    /// Members use replication slots. (CFG-181)
    pub use_slots: bool,
    /// What the standbys do about a silent primary. (CFG-590)
    pub fast_failover: FastFailoverMode,
    /// Milliseconds of silence after which a primary counts as dead. (CFG-591)
    pub fast_failover_timeout_ms: u64,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self {
            maximum_lag_on_failover: 1_048_576,
            max_timelines_history: 0,
            primary_start_timeout: 300,
            primary_stop_timeout: 0,
            primary_race_backoff: 0,
            primary_restart_limit: 0,
            failsafe_mode: false,
            check_timeline: false,
            pause: false,
            pause_is_unclear: false,
            member_slots_ttl: 1800,
            router_pause_timeout_ms: 0,
            unknown_slots_ttl: 0,
            use_slots: true,
            fast_failover: FastFailoverMode::Off,
            fast_failover_timeout_ms: 1_000,
        }
    }
}

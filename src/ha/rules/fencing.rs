//! Rules for fencing: when it must act, and when it may be disarmed. (INV-26)

use hathi_dcs::{Millis, Timing};
use hathi_model::ha_settings::HaSettings;
use hathi_model::observation::ServerStatus;
use hathi_model::task::TaskKind;

/// The steps of a demotion if the lease is not renewed. All in milliseconds before its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DemotionMargins {
    /// Demotion begins: a fast stop.
    pub demote: u64,
    /// The stop becomes immediate.
    pub immediate: u64,
    /// The guard kills PostgreSQL, whatever the agent does.
    pub guard: u64,
}

impl DemotionMargins {
    /// Derives the margins from the ttl.
    pub fn of(timing: Timing) -> Self {
        let ttl = timing.ttl_ms();
        // However short the lease is: the time that the guard needs to kill, and before that the
        // time for a stop.
        let guard = (ttl / 20).max(350);
        let immediate = (ttl / 12).max(guard + 150);
        Self { demote: (ttl / 6).max(immediate + 300), immediate, guard }
    }
}

/// The most time that asking the members may take, in milliseconds.
pub fn failsafe_request_limit_ms(settings: &HaSettings) -> u64 {
    (settings.timing.retry_timeout_ms() / 2).min(DemotionMargins::of(settings.timing).demote)
}

/// Returns the time at which a lease that is not renewed first requires an action. Without failsafe
/// mode that is the demotion. With it, the members are asked, early enough that a refusal leaves
/// the time for the demotion.
pub fn first_action_at(settings: &HaSettings, until: Millis) -> Millis {
    let demote_at = until.minus(DemotionMargins::of(settings.timing).demote);
    if settings.failsafe_mode {
        demote_at.minus(failsafe_request_limit_ms(settings))
    } else {
        demote_at
    }
}

/// The next moment at which something is due for this lease.
pub fn next_action_at(settings: &HaSettings, until: Millis, now: Millis) -> Millis {
    let act_at = first_action_at(settings, until);
    if now < act_at { act_at } else { until.minus(DemotionMargins::of(settings.timing).demote) }
}

/// True if PostgreSQL is not writable and no running task can make it writable. The observation is
/// older than the cycle, and the end of a task is noticed after it, so a promotion or a bootstrap
/// may have made a primary since. (INV-26)
pub fn can_disarm_fence(server: &ServerStatus, task: Option<TaskKind>) -> bool {
    cannot_write(server) && !task.is_some_and(TaskKind::concerns_a_primary)
}

/// True if PostgreSQL was seen not to be a primary. A server that does not answer may be one.
pub fn cannot_write(server: &ServerStatus) -> bool {
    match server {
        ServerStatus::Down | ServerStatus::Standby(_) => true,
        ServerStatus::Starting | ServerStatus::Primary { .. } | ServerStatus::Unresponsive(_) => {
            false
        }
    }
}

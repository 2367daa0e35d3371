//! The time of day of a member, by the date of its answer.

use chrono::{DateTime, TimeDelta, Utc};
use http::header::{DATE, HeaderMap};

/// The time of a member, and when it was asked for by the clock of this machine.
#[derive(Clone, Copy, Debug)]
pub struct ClockReading {
    sent: DateTime<Utc>,
    received: DateTime<Utc>,
    /// The member's time, without its fraction of a second.
    pub member: DateTime<Utc>,
}

impl ClockReading {
    /// Reads the date of an answer. `None`: it has none.
    pub fn of(headers: &HeaderMap, sent: DateTime<Utc>, received: DateTime<Utc>) -> Option<Self> {
        let date = DateTime::parse_from_rfc2822(headers.get(DATE)?.to_str().ok()?).ok()?;
        Some(Self { sent, received, member: date.to_utc() })
    }

    /// Returns the seconds by which the member's clock is certainly ahead; negative: behind.
    pub fn ahead(&self) -> i64 {
        let early = self.member - self.received;
        let late = self.member + TimeDelta::seconds(1) - self.sent;
        if early > TimeDelta::zero() { early.num_seconds() } else { late.num_seconds().min(0) }
    }

    #[cfg(test)]
    pub fn ahead_by(seconds: i64) -> Self {
        let now = DateTime::UNIX_EPOCH + TimeDelta::days(20_000);
        Self { sent: now, received: now, member: now + TimeDelta::seconds(seconds) }
    }
}

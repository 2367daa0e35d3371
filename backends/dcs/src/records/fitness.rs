//! What a member is fit for: to lead, to confirm commits, and to serve clients.
//!
//! The member record and `GET /patroni` carry the same value, and every reader asks it for an effect. So a new reason reaches
//! the election, `/sync`, a switchover and the forecast together. A reason too many can cost the cluster its successor, and one
//! too few makes a forecast false.

use super::state::wire_names;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

wire_names! {
    /// A reason why a member is not fit for something. It has no free text, because each change of a record wakes all members.
    Unfit {
        /// The operator's tags forbid it to lead. Only the tags carry this reason.
        Nofailover = "nofailover",
        /// The guard could not stop a primary here.
        Guard = "guard",
        /// The watchdog is required and does not work.
        Watchdog = "watchdog",
        /// A write has taken longer than `primary_disk_timeout`.
        DiskTimeout = "disk_timeout",
        /// It does not know the dynamic configuration.
        Configuration = "configuration",
        /// Its data fail the gate, so it casts no vote either.
        Ineligible = "ineligible",
        /// It sorts text by other rules than the leader, whose indexes it has.
        Collation = "collation",
        /// A reason that only a later version knows.
        #[default]
        Unknown = "unknown",
        /// The operator's tags forbid it to be synchronous. Only the tags carry this reason.
        Nosync = "nosync",
        /// Its agent is about to stop this standby.
        Stopping = "stopping",
        /// PostgreSQL assigns no more transaction IDs.
        Wraparound = "wraparound",
        /// The data or the WAL are on a read-only file system.
        ReadOnlyDisk = "read_only_disk",
        /// PostgreSQL lets no new session in. A server that is only full or busy does not count.
        Sessions = "sessions",
        /// A file system is almost full, and a promotion needs new files.
        DiskSpace = "disk_space",
        /// Clients would not find this member at the floating address.
        FloatingAddress = "floating_address",
        /// It differs from the leader in something that clients or backups need.
        Difference = "difference",
        /// No other member can connect to its PostgreSQL.
        Port = "port",
        /// No file can be written in one of its directories.
        DiskWrite = "disk_write",
        /// PostgreSQL has met a page with a wrong checksum here.
        DamagedPage = "damaged_page",
        /// Its `pre_promote` cannot be run.
        Script = "script",
        /// It receives WAL and replays none, which a promotion would have to.
        Replay = "replay",
    }
}

/// What follows from a reason.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    CannotLead,
    CannotConfirm,
    CannotServe,
    ComesLast,
}

impl Unfit {
    fn row(self) -> (Effect, &'static str) {
        use Effect::{CannotConfirm, CannotLead, CannotServe, ComesLast};
        match self {
            Self::Nofailover => (CannotLead, "is tagged nofailover"),
            Self::Guard => (CannotLead, "has no working guard"),
            Self::Watchdog => (CannotLead, "lacks its required watchdog"),
            Self::DiskTimeout => (CannotLead, "has a disk that does not answer"),
            Self::Configuration => (CannotLead, "does not know the dynamic configuration"),
            Self::Ineligible => (CannotLead, "has data that are not eligible"),
            Self::Collation => (CannotLead, "has another collation version than the leader"),
            Self::Unknown => (CannotLead, "reports a fault that this version does not know"),
            Self::Nosync => (CannotConfirm, "is tagged nosync"),
            Self::Stopping => (CannotConfirm, "is about to stop"),
            Self::Wraparound => (CannotServe, "refuses writes to avoid a wraparound"),
            Self::ReadOnlyDisk => (CannotServe, "has a read-only file system"),
            Self::Sessions => (CannotServe, "lets no new session in"),
            Self::DiskSpace => (ComesLast, "has a disk that is almost full"),
            Self::FloatingAddress => (ComesLast, "cannot hold the floating address"),
            Self::Difference => (ComesLast, "differs from the leader"),
            Self::Port => (ComesLast, "accepts no connection from the other members"),
            Self::DiskWrite => (ComesLast, "cannot write in one of its directories"),
            Self::DamagedPage => (ComesLast, "has a damaged page"),
            Self::Script => (ComesLast, "cannot run its pre_promote"),
            Self::Replay => (ComesLast, "has a replay that hangs"),
        }
    }

    /// Returns the reason for an operator, as a predicate that follows the name of the member.
    pub fn describe(self) -> &'static str {
        self.row().1
    }
}

/// All reasons that speak against one member; by default none. It is stored as a list of their names.
///
/// The error of each check is the first reason that has its effect.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Fitness(u32);

impl Fitness {
    /// Checks that the member may take the leader lock. One that may not still votes, unless it is ineligible.
    pub fn to_lead(self) -> Result<(), Unfit> {
        self.check(&[Effect::CannotLead])
    }

    /// Checks that commits may wait for this standby.
    pub fn to_confirm(self) -> Result<(), Unfit> {
        self.check(&[Effect::CannotConfirm])
    }

    /// Checks that a client could commit here, if the member were the primary.
    pub fn to_serve(self) -> Result<(), Unfit> {
        self.check(&[Effect::CannotServe])
    }

    /// Checks that this standby would become a working primary. One that fails this check, but may lead, comes last.
    pub fn to_take_over(self) -> Result<(), Unfit> {
        self.check(&[Effect::CannotLead, Effect::CannotServe, Effect::ComesLast])
    }

    fn check(self, effects: &[Effect]) -> Result<(), Unfit> {
        self.reasons().find(|reason| effects.contains(&reason.row().0)).map_or(Ok(()), Err)
    }

    /// Returns the reasons in the order of their declaration.
    pub fn reasons(self) -> impl Iterator<Item = Unfit> {
        Unfit::ALL.iter().copied().filter(move |reason| self.has(*reason))
    }

    /// True if this reason applies.
    pub fn has(self, reason: Unfit) -> bool {
        self.0 & Self::from(reason).0 != 0
    }

    /// True if no reason applies.
    pub fn is_fit(&self) -> bool {
        self.0 == 0
    }

    /// Adds these reasons.
    #[must_use]
    pub fn with(self, reasons: impl IntoIterator<Item = Unfit>) -> Self {
        Self(reasons.into_iter().fold(self.0, |bits, reason| bits | Self::from(reason).0))
    }

    /// Removes the reasons that an operator overrules with a failover to this member.
    #[must_use]
    pub fn overruled(self) -> Self {
        self.without(Unfit::Ineligible).without(Unfit::Collation)
    }

    /// Removes this reason.
    #[must_use]
    pub fn without(self, reason: Unfit) -> Self {
        Self(self.0 & !Self::from(reason).0)
    }
}

impl From<Unfit> for Fitness {
    fn from(reason: Unfit) -> Self {
        Self(1 << reason as u32)
    }
}

impl std::fmt::Debug for Fitness {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.reasons()).finish()
    }
}

impl Serialize for Fitness {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.reasons())
    }
}

impl<'de> Deserialize<'de> for Fitness {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let names = Vec::<serde_json::Value>::deserialize(deserializer)?;
        Ok(Self::default().with(names.iter().map(|it| Unfit::deserialize(it).unwrap_or_default())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemberData;

    #[test]
    fn a_record_tells_what_its_member_is_fit_for() {
        // The reasons against leading, confirming, serving and taking over.
        for (record, expected) in [
            ("{}", "- - - -"),
            (r#"{"tags":{"failover_priority":0}}"#, "nofailover - - nofailover"),
            (r#"{"tags":{"nosync":true}}"#, "- nosync - -"),
            (r#"{"tags":{"nosync":true,"sync_priority":0}}"#, "- stopping - -"),
            (r#"{"tags":{"nosync":true},"unfit":["stopping"]}"#, "- stopping - -"),
            (r#"{"unfit":["disk_space"]}"#, "- - - disk_space"),
            (r#"{"unfit":["sessions","watchdog"]}"#, "watchdog - sessions watchdog"),
            (r#"{"unfit":["later",{"a":1},"sessions"]}"#, "unknown - sessions unknown"),
        ] {
            let it = MemberData::parse(record).fitness();
            let checks = [it.to_lead(), it.to_confirm(), it.to_serve(), it.to_take_over()];
            let names = checks.map(|check| check.err().map_or("-", Unfit::as_str));
            assert_eq!(names.join(" "), expected, "{record}");
        }
        for reason in Unfit::ALL {
            let wire = format!(r#"{{"unfit":["{reason}"]}}"#);
            assert_eq!(MemberData::parse(&wire).to_wire(), wire);
        }
    }
}

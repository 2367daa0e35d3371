//! The distance of a primary from the wraparound of its transaction IDs and multixact IDs.

use crate::problem::{Problem, ProblemKind};
use hathi_dcs::Unfit;

/// The age at which a counter would wrap around.
const WRAP_AGE: u32 = i32::MAX.cast_unsigned();

/// One of PostgreSQL's two counters that wrap around.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counter {
    Xid,
    Multixact,
}

impl Counter {
    /// Returns the label in the metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Xid => "xid",
            Self::Multixact => "multixact",
        }
    }

    /// Returns the age from which this version of PostgreSQL, such as 170002, assigns no further ID.
    fn stop_age(self, server_version: u32) -> u32 {
        let margin = match self {
            Self::Xid | Self::Multixact if server_version >= 140_000 => 3_000_000,
            Self::Xid => 1_000_000,
            Self::Multixact => 100,
        };
        WRAP_AGE - margin
    }
}

/// The age of the oldest ID of a counter that is not frozen yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CounterAge {
    pub counter: Counter,
    /// The number of IDs that were assigned since.
    pub age: u32,
    /// The age at which autovacuum must freeze a table.
    pub freeze_max_age: u32,
}

/// Where the oldest ID of a counter is, according to the catalogs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OldestId {
    pub database: String,
    pub age: u32,
    /// The slot, prepared transaction, session or standby that keeps `VACUUM` from freezing it.
    pub holder: Option<String>,
}

impl CounterAge {
    /// True if half of the IDs between `freeze_max_age` and the wraparound are used. Autovacuum has fallen far behind
    /// then, whatever the operator has configured.
    pub fn is_near_wraparound(self) -> bool {
        self.age > self.freeze_max_age.midpoint(WRAP_AGE)
    }

    /// Returns the problem, if the wraparound is near. The age in `oldest` counts, because it is newer than that of the
    /// last checkpoint; `None`: the catalogs could not be read.
    pub fn problem(self, oldest: Option<&OldestId>, server_version: u32) -> Option<Problem> {
        let age = oldest.map_or(self.age, |oldest| oldest.age);
        let exact = Self { age, ..self };
        if !exact.is_near_wraparound() {
            return None;
        }
        let (ids, refused) = match self.counter {
            Counter::Xid => ("transaction IDs", "all writes"),
            Counter::Multixact => ("multixact IDs", "shared row locks"),
        };
        let left = self.counter.stop_age(server_version).saturating_sub(age);
        let state = match left {
            0 => format!("PostgreSQL refuses {refused}, to avoid a wraparound of its {ids}"),
            left => format!("{left} {ids} are left until PostgreSQL refuses {refused}"),
        };
        let cause = match oldest {
            None => "the cause is unknown, because the catalogs cannot be read".to_owned(),
            Some(OldestId { database, holder: None, .. }) => {
                format!("VACUUM has not frozen the oldest one, in the database {database}")
            }
            Some(OldestId { database, holder: Some(holder), .. }) => {
                let holds = if self.counter == Counter::Xid { "holds" } else { "may hold" };
                format!("the oldest one is in the database {database}, and {holder} {holds} it")
            }
        };
        // Clients choose some of these names.
        let what = format!("{state}; {cause}").replace(char::is_control, " ");
        let unfit = (left == 0 && self.counter == Counter::Xid).then_some(Unfit::Wraparound);
        Some(Problem { unfit, ..Problem::new(ProblemKind::Wraparound, &what) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_end_of_the_transaction_ids_stops_writes() {
        for (counter, age, expected) in [
            (Counter::Xid, WRAP_AGE, true),
            (Counter::Xid, 2_000_000_000, false),
            (Counter::Multixact, WRAP_AGE, false),
        ] {
            let ids = CounterAge { counter, age, freeze_max_age: 200_000_000 };
            let problem = ids.problem(None, 170_000).unwrap();
            assert_eq!(problem.unfit.is_some(), expected, "{problem:?}");
        }
    }

    #[test]
    fn the_limit_follows_the_settings_of_autovacuum() {
        for (age, freeze_max_age, expected) in [
            (1_173_000_000, 200_000_000, false),
            (1_174_000_000, 200_000_000, true),
            (1_600_000_000, 1_500_000_000, false),
            (2_100_000_000, 2_000_000_000, true),
        ] {
            let counter = CounterAge { counter: Counter::Xid, age, freeze_max_age };
            assert_eq!(counter.is_near_wraparound(), expected, "{age}");
        }
    }

    #[test]
    fn the_problem_tells_what_is_left_and_what_holds_the_oldest_id() {
        let at_checkpoint =
            CounterAge { counter: Counter::Xid, age: 2_145_000_000, freeze_max_age: 200_000_000 };
        let what = |age, version| {
            let holder = Some("the replication slot cdc".to_owned());
            let oldest = OldestId { database: "app".into(), age, holder };
            at_checkpoint.problem(Some(&oldest), version).map(|problem| problem.what)
        };
        let refusal = what(2_145_000_000, 140_000).unwrap();
        assert!(refusal.starts_with("PostgreSQL refuses all writes"), "{refusal}");
        assert!(refusal.ends_with("app, and the replication slot cdc holds it"), "{refusal}");
        let warning = what(2_145_000_000, 130_020).unwrap();
        assert!(warning.starts_with("1483647 transaction IDs are left"), "{warning}");
        assert_eq!(what(1_000, 140_000), None, "VACUUM has run since the checkpoint");
        assert!(at_checkpoint.problem(None, 140_000).is_some());
    }
}

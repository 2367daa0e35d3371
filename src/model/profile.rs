//! The profile of a member: all that replication does not copy, and that a successor needs as its leader has it.
//!
//! Everything is compared, and a parameter that differs does harm unless it is known to be harmless. A harm too many
//! raises a false alarm, and one too few makes a forecast false.

use crate::problem::{Problem, ProblemKind};
use hathi_dcs::{MemberName, Unfit};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The values of an entry for something that a member has or lacks.
pub const PRESENT: &str = "present";
pub const MISSING: &str = "missing";
/// The number of differences that a problem names.
const MAX_NAMES: usize = 4;

/// The body of `GET /profile`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Profile {
    /// By the name of a parameter, or by a kind and a name, as in `collation:en_US.UTF-8`. Secrets are masked.
    pub values: BTreeMap<String, String>,
    /// The parameters whose value comes from `ALTER SYSTEM`.
    pub altered: Vec<String>,
    /// The parameters that are not known to be harmless.
    #[serde(default)]
    pub significant: Vec<String>,
    /// What PostgreSQL refuses in its files: parameters, and `pg_hba`.
    #[serde(default)]
    pub refused: Vec<String>,
}

/// What the promotion of a member would do because of one difference. The worst comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Harm {
    Corruption,
    Safety,
    Writes,
    Logins,
    Archiving,
    Behavior,
}

impl Harm {
    /// Returns the harm as a predicate that follows "would".
    pub fn describe(self) -> &'static str {
        match self {
            Self::Corruption => "corrupt indexes",
            Self::Safety => "put data at risk",
            Self::Writes => "fail statements",
            Self::Logins => "lock clients out",
            Self::Archiving => "break backups",
            Self::Behavior => "treat clients differently",
        }
    }
}

/// One entry in which a member differs from the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference {
    pub name: String,
    pub leader: String,
    pub member: String,
    /// The member's value comes from `ALTER SYSTEM`.
    pub is_altered: bool,
    pub harm: Option<Harm>,
}

impl Difference {
    /// True if `intended_differences` has its name or its kind.
    pub fn is_intended(&self, intended: &[String]) -> bool {
        let names = [self.name.as_str(), kind_of(&self.name)];
        intended.iter().any(|it| names.iter().any(|name| name.eq_ignore_ascii_case(it)))
    }

    /// True if this member would archive, and the leader does not.
    pub fn is_leaders_fault(&self) -> bool {
        self.name == "archive_mode" && self.leader == "off"
    }
}

fn kind_of(name: &str) -> &str {
    name.split_once(':').map_or(name, |(kind, _)| kind)
}

/// Returns the differences, the worst first. An entry that only one side has is none: its database may not be replayed
/// or read yet, and the parameters of a missing library would only repeat that cause.
pub fn compare(leader: &Profile, member: &Profile) -> Vec<Difference> {
    let archives = |it: &Profile| it.values.get("archive_mode").is_some_and(|mode| mode != "off");
    let do_both_archive = archives(leader) && archives(member);
    let differences = member.values.iter().filter_map(|(name, own)| {
        let theirs = leader.values.get(name).filter(|theirs| *theirs != own)?;
        Some(Difference {
            name: name.clone(),
            leader: theirs.clone(),
            member: own.clone(),
            is_altered: member.altered.contains(name),
            harm: find_harm(name, theirs, own, do_both_archive, member.significant.contains(name)),
        })
    });
    let mut differences: Vec<Difference> = differences.collect();
    differences.sort_by_key(|it| (it.harm.is_none(), it.harm));
    differences
}

/// Judges two unequal values. The version of a collation is followed by that in the catalog, if that is another one.
fn find_harm(
    name: &str,
    leader: &str,
    own: &str,
    do_both_archive: bool,
    is_significant: bool,
) -> Option<Harm> {
    let is_off = |value: &str| matches!(value, "off" | "local" | "" | MISSING);
    let is_lost = is_off(own) && !is_off(leader);
    let (harm, applies) = match kind_of(name) {
        "collation" if leader.split(' ').next() == own.split(' ').next() => return None,
        // The leader's library has changed under its indexes, so this member is no worse than the leader.
        "collation" if leader.contains(' ') && !own.contains(' ') => (Harm::Safety, true),
        "collation" => (Harm::Corruption, true),
        "fsync" | "full_page_writes" | "synchronous_commit" => (Harm::Safety, is_lost),
        "zero_damaged_pages" | "ignore_checksum_failure" => (Harm::Safety, own == "on"),
        "session_replication_role" => (Harm::Safety, own == "replica"),
        "default_transaction_read_only" => (Harm::Writes, own == "on"),
        "wal_level" => (Harm::Writes, leader == "logical"),
        "library" | "extension" | "locale" => (Harm::Writes, is_lost),
        "shared_preload_libraries" | "session_preload_libraries" | "local_preload_libraries" => {
            (Harm::Writes, libraries(leader).any(|name| libraries(own).all(|it| it != name)))
        }
        "ssl" | "ssl_ca_file" | "valid_pg_hba" | "login" | "floating_address" => {
            (Harm::Logins, is_lost)
        }
        // The groups of Citus admit each other by that certificate.
        "citus.node_conninfo" => {
            (Harm::Logins, leader.contains("sslcert") && !own.contains("sslcert"))
        }
        "ssl_min_protocol_version" => (Harm::Logins, own > leader),
        "pg_hba" | "pg_ident" => (Harm::Logins, !has_rules(own, leader)),
        "archive_mode" | "program" | "backup" => (Harm::Archiving, is_lost),
        "archive_command" | "archive_library" => (Harm::Archiving, do_both_archive),
        // No limit fails no statement.
        _ => (Harm::Behavior, is_significant && !(name.ends_with("_timeout") && own == "0")),
    };
    applies.then_some(harm)
}

fn libraries(list: &str) -> impl Iterator<Item = &str> {
    let paths = list.split(',').map(|it| it.trim().trim_matches('"').trim_end_matches(".so"));
    paths.filter_map(|path| path.rsplit('/').next()).filter(|name| !name.is_empty())
}

/// True if `own` has the leader's rules in their order. Before the last one that admits clients, a further rule may
/// take their logins over, unless it asks for nothing or for the same.
fn has_rules(own: &str, leader: &str) -> bool {
    let method = |rule: &str| rule.rsplit(' ').next().unwrap_or_default().to_owned();
    let (mut own, theirs) = (own.lines(), Vec::from_iter(leader.lines()));
    let mut admitting = theirs.iter().enumerate().filter(|(_, rule)| method(rule) != "reject");
    admitting.all(|(place, awaited)| {
        let (before, rest) = theirs.split_at(place);
        let is_harmless = |rule: &str| match method(rule).as_str() {
            "trust" => true,
            "reject" => before.contains(&rule),
            other => rest.iter().any(|it| method(it) == other),
        };
        own.find(|rule| rule == awaited || !is_harmless(rule)) == Some(*awaited)
    })
}

/// Returns the problem of the differences that count. It has no values, because anyone may read a problem.
pub fn problem(leader: &MemberName, all: &[Difference], intended: &[String]) -> Option<Problem> {
    let mut unintended = all.iter().filter(|it| !it.is_intended(intended));
    let harmful = unintended.clone().filter(|it| it.harm.is_some());
    let Some(worst) = harmful.clone().filter_map(|it| it.harm).min() else {
        let what =
            format!("the leader {leader} archives no WAL: its archive_mode is off, unlike here");
        let advice =
            format!("set archive_mode on {leader} and restart it, or switch over to this member");
        let problem = Problem::with_advice(ProblemKind::Archive, &what, &advice);
        return unintended.any(Difference::is_leaders_fault).then_some(problem);
    };
    let describe = |it: &Difference| {
        format!("{:.80}{}", it.name, if it.is_altered { " (ALTER SYSTEM)" } else { "" })
    };
    let names: Vec<String> = harmful.take(MAX_NAMES).map(describe).collect();
    let (names, harm) = (names.join(", "), worst.describe());
    let what =
        format!("as the primary it would {harm}, because it differs from {leader} in {names}");
    let kind = ProblemKind::Difference;
    let (unfit, advice) = match worst {
        Harm::Corruption => (
            Unfit::Collation,
            "give both the same C library or ICU, or run REINDEX after its promotion".into(),
        ),
        Harm::Safety | Harm::Writes | Harm::Logins | Harm::Archiving | Harm::Behavior => {
            (Unfit::Difference, kind.advice())
        }
    };
    Some(Problem { unfit: Some(unfit), ..Problem::with_advice(kind, &what, advice) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn differences(name: &str, leader: &str, own: &str) -> Vec<Difference> {
        let [leader, own] = [leader, own].map(|value| {
            let values = [("archive_mode", "on"), (name, value), (value, "only here")];
            Profile {
                values: values.map(|(a, b)| (a.into(), b.into())).into(),
                significant: vec!["search_path".into(), "lock_timeout".into(), "fsync".into()],
                ..Profile::default()
            }
        });
        compare(&leader, &own)
    }

    #[test]
    fn a_difference_harms_in_one_direction_or_in_both() {
        use Harm::*;
        // The last column is for exchanged roles.
        for (name, leader, own, harm, reverse) in [
            ("work_mem", "4MB", "8MB", None, None),
            ("search_path", "public", "reports", Some(Behavior), Some(Behavior)),
            ("lock_timeout", "0", "1s", Some(Behavior), None),
            ("collation:de_DE", "2.36", "2.41", Some(Corruption), Some(Corruption)),
            ("collation:de_DE", "2.36", "2.41 (catalog: 2.36)", Some(Corruption), Some(Safety)),
            ("collation:de_DE", "2.41", "2.41 (catalog: 2.36)", None, None),
            ("fsync", "on", "off", Some(Safety), None),
            ("synchronous_commit", "local", "off", None, None),
            ("default_transaction_read_only", "off", "on", Some(Writes), None),
            ("extension:postgis", "3.4", "3.5", None, None),
            ("extension:postgis", "3.4", MISSING, Some(Writes), None),
            ("shared_preload_libraries", "a,b", "\"$libdir/b\", a.so", None, None),
            ("shared_preload_libraries", "a", "", Some(Writes), None),
            ("citus.node_conninfo", "sslcert=a", "sslmode=require", Some(Logins), None),
            ("citus.node_conninfo", "sslcert=a", "sslcert=b", None, None),
            ("archive_mode", "on", "always", None, None),
            ("archive_mode", "always", "off", Some(Archiving), None),
            ("archive_command", "push %p", "true", Some(Archiving), Some(Archiving)),
            ("pg_hba", "a md5\nb md5", "a md5", Some(Logins), None),
            ("pg_hba", "a md5\nb md5", "b md5", Some(Logins), None),
            ("pg_hba", "a md5", "b reject\na md5", Some(Logins), None),
            ("pg_hba", "a md5", "a md5\nb reject", None, None),
            ("pg_hba", "a md5\nb reject", "b reject\na md5", Some(Logins), None),
            ("pg_hba", "a md5", "b cert\na md5", Some(Logins), Some(Logins)),
        ] {
            let harms = |a, b| Vec::from_iter(differences(name, a, b).iter().map(|it| it.harm));
            assert_eq!(
                [harms(leader, own), harms(own, leader)],
                [[harm], [reverse]],
                "{name}: {own}"
            );
        }
    }

    #[test]
    fn an_intended_difference_has_no_effect() {
        let all = [differences("collation:de", "1", "2"), differences("ssl", "on", "off")].concat();
        for (intended, expected) in [
            ("collation:fr", Some(Unfit::Collation)),
            ("collation:de", Some(Unfit::Difference)),
            ("collation SSL", None),
        ] {
            let intended: Vec<String> = intended.split(' ').map(String::from).collect();
            assert_eq!(
                problem(&"a".into(), &all, &intended).map(|it| it.unfit),
                expected.map(Some)
            );
        }
        let of_leader =
            problem(&"a".into(), &differences("archive_mode", "off", "on"), &[]).unwrap();
        assert_eq!((of_leader.kind, of_leader.unfit), (ProblemKind::Archive, None));
    }
}

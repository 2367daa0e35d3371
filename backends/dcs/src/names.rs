//! Types for values that would otherwise be plain strings or numbers.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The name of one member of the cluster, as in its YAML and in the last part of its key.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MemberName(pub String);

impl MemberName {
    /// The name under which operators' tools use a store. They write no member record.
    pub const TOOL: &str = "hathi-ctl";

    /// Makes a name of any text.
    pub fn new(name: impl Into<String>) -> Self {
        Self(name.into())
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Says why no synchronous standby can have this name: PostgreSQL changes it as an `application_name`, or a list of
    /// names gives it another meaning.
    pub fn defect(&self) -> Option<&'static str> {
        let name = self.as_str();
        Some(if !name.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
            "has a character other than printable ASCII, which PostgreSQL replaces"
        } else if name.len() > 63 {
            "has more than 63 characters, where PostgreSQL cuts it"
        } else if name.contains(',') || name.trim() != name {
            "has a comma, or a blank at an end, which /sync takes for a separator"
        } else if name == "*" {
            "means any standby to PostgreSQL"
        } else {
            return None;
        })
    }

    /// True for two different names that would share one replication slot, such as `db-1` and `DB.1`.
    pub fn collides_with(&self, other: &Self) -> bool {
        self != other && self.slot_name() == other.slot_name()
    }

    /// The name of the replication slot that every other member keeps for this one.
    ///
    /// Lower case; `-` and `.` become `_`; anything else outside `[a-z0-9_]` becomes `u` and its
    /// decimal code point padded to four digits; cut to 63 characters.
    pub fn slot_name(&self) -> String {
        let mut slot = String::new();
        for c in self.0.to_lowercase().chars() {
            match c {
                'a'..='z' | '0'..='9' | '_' => slot.push(c),
                '-' | '.' => slot.push('_'),
                other => slot.push_str(&format!("u{:04}", other as u32)),
            }
        }
        slot.truncate(63);
        slot
    }
}

impl fmt::Display for MemberName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<&str> for MemberName {
    fn from(name: &str) -> Self {
        Self(name.to_owned())
    }
}

/// The number of a Citus group. Each group is a cluster of its own within one scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct CitusGroup(pub u32);

impl CitusGroup {
    /// The group of the coordinator.
    pub const COORDINATOR: Self = Self(0);

    /// True for the group of the coordinator, false for that of a worker.
    pub fn is_coordinator(self) -> bool {
        self == Self::COORDINATOR
    }
}

impl fmt::Display for CitusGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl FromStr for CitusGroup {
    type Err = String;

    /// Accepts only the spelling of [`fmt::Display`], so that a group has one place in the DCS. The limit is that of
    /// `pg_dist_node.groupid`.
    fn from_str(text: &str) -> Result<Self, String> {
        let most = i32::MAX.unsigned_abs();
        match text.parse::<u32>() {
            Ok(number) if number <= most && number.to_string() == text => Ok(Self(number)),
            _ => Err(format!(
                "{text:?} is not a Citus group; write a number from 0 to {most}, without leading zeros"
            )),
        }
    }
}

/// The place of a cluster in the DCS: `/<namespace>/<scope>/`, and below that its Citus group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scope {
    /// Normalised: no slash at either end, doubled slashes collapsed; `service` by default.
    namespace: String,
    scope: String,
    group: Option<CitusGroup>,
}

impl Scope {
    /// Removes surplus slashes from the namespace.
    pub fn new(namespace: &str, scope: &str) -> Self {
        let parts: Vec<&str> = namespace.split('/').filter(|part| !part.is_empty()).collect();
        Self { namespace: parts.join("/"), scope: scope.to_owned(), group: None }
    }

    /// Returns the place of this Citus group in the same scope; with `None`, that of the scope itself.
    pub fn with_group(self, group: Option<CitusGroup>) -> Self {
        Self { group, ..self }
    }

    /// The Citus group; `None` for a cluster without Citus.
    pub fn group(&self) -> Option<CitusGroup> {
        self.group
    }

    /// The name of the cluster, which all its Citus groups share.
    pub fn scope(&self) -> &str {
        &self.scope
    }

    /// The prefix of every key of the cluster: `/service/batman/`, or `/service/batman/1/` in group 1.
    pub fn prefix(&self) -> String {
        self.prefix_of(self.group)
    }

    /// The prefix that all clusters of the namespace share: `/service/`.
    pub fn namespace_prefix(&self) -> String {
        format!("/{}/", self.namespace).replace("//", "/")
    }

    /// The prefix of any Citus group of this scope; with `None`, the prefix that all groups share.
    pub fn prefix_of(&self, group: Option<CitusGroup>) -> String {
        // Patroni collapses doubled slashes also in the scope, and before it adds the last one.
        let mut path = format!("/{}/{}", self.namespace, self.scope);
        while path.contains("//") {
            path = path.replace("//", "/");
        }
        match group {
            Some(group) => format!("{path}/{group}/"),
            None => path + "/",
        }
    }
}

/// A position in the WAL, in bytes. Zero means "no position".
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Lsn(pub u64);

impl Lsn {
    /// Parses PostgreSQL's notation `16/B374D848`.
    pub fn parse(text: &str) -> Option<Self> {
        let (high, low) = text.trim().split_once('/')?;
        let high = u32::from_str_radix(high, 16).ok()?;
        let low = u32::from_str_radix(low, 16).ok()?;
        Some(Self((u64::from(high) << 32) | u64::from(low)))
    }
}

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 & 0xFFFF_FFFF)
    }
}

/// A PostgreSQL timeline; the first is 1. An unknown timeline is `None`, which orders before every other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Timeline(pub u32);

impl Timeline {
    /// Reads a number of the control file or of a wire format, where zero means "unknown".
    pub fn from_wire(number: u32) -> Option<Self> {
        (number != 0).then_some(Self(number))
    }

    /// Returns the number for such a format.
    pub fn to_wire(timeline: Option<Self>) -> u32 {
        timeline.map_or(0, |timeline| timeline.0)
    }

    /// Returns the later of two timelines, of which the other may be unknown.
    pub fn max_known(self, other: Option<Self>) -> Self {
        other.map_or(self, |other| other.max(self))
    }
}

impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// PostgreSQL's system identifier, decimal, at least ten digits.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SystemId(String);

impl SystemId {
    /// Parses an identifier; `None` if it is invalid: empty, short, not decimal.
    pub fn parse(text: &str) -> Option<Self> {
        let valid = text.len() >= 10 && text.bytes().all(|b| b.is_ascii_digit());
        valid.then(|| Self(text.to_owned()))
    }

    /// The identifier as decimal text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for SystemId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The version that a compare-and-set compares: equal means that the key was not written since.
/// Zero is a real version. (INV-25)
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Version(pub u64);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slot_names_are_patronis() {
        for (name, slot) in
            [("Node-1.x", "node_1_x"), ("a b", "au0032b"), ("ä", "u0228"), ("pg1", "pg1")]
        {
            assert_eq!(MemberName::from(name).slot_name(), slot, "{name}");
        }
        assert_eq!(MemberName("x".repeat(70)).slot_name().len(), 63);
    }

    #[test]
    fn a_name_that_does_not_arrive_unchanged_has_a_defect() {
        for name in ["x".repeat(64).as_str(), "münchen", "a\n", "a,b", " a", "*"] {
            assert!(MemberName::from(name).defect().is_some(), "{name:?}");
        }
        for name in ["x".repeat(63).as_str(), "DB-1.example", "a \"b\"", "a*", "1"] {
            assert_eq!(MemberName::from(name).defect(), None, "{name:?}");
        }
    }

    #[test]
    fn prefixes_collapse_slashes() {
        for (namespace, prefix) in [
            ("service", "/service/batman/"),
            ("/service/", "/service/batman/"),
            ("//a///b/", "/a/b/batman/"),
            ("", "/batman/"),
        ] {
            assert_eq!(Scope::new(namespace, "batman").prefix(), prefix);
        }
    }

    #[test]
    fn a_group_is_in_the_prefix_and_not_in_the_name() {
        let scope = Scope::new("service", "demo").with_group(Some(CitusGroup(1)));
        assert_eq!((scope.scope(), scope.group()), ("demo", Some(CitusGroup(1))));
        assert_eq!(scope.prefix(), "/service/demo/1/");
        assert_eq!(scope.prefix_of(Some(CitusGroup::COORDINATOR)), "/service/demo/0/");
        assert_eq!(scope.prefix_of(None), "/service/demo/");
    }

    #[test]
    fn a_group_has_one_spelling() {
        for number in [0, 1, 10, 2_147_483_647] {
            assert_eq!(number.to_string().parse::<CitusGroup>(), Ok(CitusGroup(number)));
        }
        for bad in ["", "00", "01", "+1", "-1", " 1", "1.0", "members", "2147483648"] {
            assert!(bad.parse::<CitusGroup>().is_err(), "{bad}");
        }
    }

    #[test]
    fn lsn_reads_and_writes() {
        assert_eq!(Lsn::parse("16/B374D848"), Some(Lsn(0x16_B374_D848)));
        assert_eq!(Lsn(50_331_744).to_string(), "0/3000060");
        assert_eq!(Lsn::parse("nonsense"), None);
        assert_eq!(Lsn::parse("1/2/3"), None);
    }

    #[test]
    fn system_identifiers_are_checked() {
        assert!(SystemId::parse("7711467298858918990").is_some());
        for bad in ["", "123", "77114672988589189x0", "-7711467298858918990"] {
            assert!(SystemId::parse(bad).is_none(), "{bad}");
        }
    }
}

//! One finding of a check: how bad, what, where, and what to do. A check that cannot run is skipped, and never passed.

use crate::model::groups::with_group_option;
use hathi_dcs::CitusGroup;
use serde::Serialize;
use std::fmt;

/// How bad a finding is. The worst is the greatest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Checked, and nothing is wrong.
    #[serde(rename = "ok")]
    Good,
    /// The check could not be made from here.
    Skipped,
    /// The cluster works, but something that protects it is missing or will end.
    Warning,
    /// Clients or data are in danger now.
    Error,
}

/// The subject of a check. The spelling in `--json` is stable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Check {
    Archive,
    Backup,
    Balancer,
    Certificate,
    Clock,
    Configuration,
    Dcs,
    Disk,
    /// Watchdog, guard and lease.
    Fencing,
    #[serde(rename = "floating_address")]
    FloatingAddress,
    Member,
    Memory,
    Postgresql,
    Replication,
    Site,
    Slot,
}

/// What one check found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub severity: Severity,
    check: Check,
    /// The Citus group of the subject.
    #[serde(skip_serializing_if = "Option::is_none")]
    group: Option<CitusGroup>,
    /// The member, file or address.
    #[serde(rename = "where")]
    subject: String,
    what: String,
    /// `None`: there is nothing to do.
    advice: Option<String>,
}

impl Finding {
    pub fn good(check: Check, subject: impl fmt::Display, what: impl Into<String>) -> Self {
        let (subject, what) = (subject.to_string(), what.into());
        Self { severity: Severity::Good, check, group: None, subject, what, advice: None }
    }

    pub fn skipped(check: Check, subject: impl fmt::Display, what: impl Into<String>) -> Self {
        Self { severity: Severity::Skipped, ..Self::good(check, subject, what) }
    }

    pub fn warning(
        check: Check,
        subject: impl fmt::Display,
        what: impl Into<String>,
        advice: impl Into<String>,
    ) -> Self {
        let advice = Some(advice.into());
        Self { severity: Severity::Warning, advice, ..Self::good(check, subject, what) }
    }

    pub fn error(
        check: Check,
        subject: impl fmt::Display,
        what: impl Into<String>,
        advice: impl Into<String>,
    ) -> Self {
        Self { severity: Severity::Error, ..Self::warning(check, subject, what, advice) }
    }

    /// Marks the finding as one about this Citus group.
    pub fn in_group(self, group: Option<CitusGroup>) -> Self {
        let Some(number) = group else { return self };
        let advice = self.advice.as_deref().map(|advice| with_group_option(number, advice));
        Self { group, advice, ..self }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let severity = match self.severity {
            Severity::Good => "ok",
            Severity::Skipped => "skipped",
            Severity::Warning => "warning",
            Severity::Error => "error",
        };
        let group = self.group.map(|group| format!("group {group}: ")).unwrap_or_default();
        write!(f, "{severity}: {group}{}: {}", self.subject, self.what)?;
        match &self.advice {
            Some(advice) => write!(f, "; {advice}"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns severity and text of each finding, for tables.
    pub fn finding_texts(findings: &[Finding]) -> Vec<(Severity, String)> {
        let actual = findings.iter().map(|finding| (finding.severity, finding.to_string()));
        actual.collect()
    }

    /// Compares findings with a table of severities and parts of their lines.
    pub fn assert_findings(findings: &[Finding], expected: &[(Severity, &str)]) {
        let actual = finding_texts(findings);
        assert_eq!(actual.len(), expected.len(), "{actual:?}");
        for ((severity, line), (expected, part)) in actual.iter().zip(expected) {
            assert!(severity == expected && line.contains(part), "{line} instead of {part}");
        }
    }

    #[test]
    fn a_finding_says_what_where_and_what_to_do() {
        let finding = Finding::warning(Check::Clock, "p1", "late", "set it");
        assert_eq!(finding.to_string(), "warning: p1: late; set it");
        assert_eq!(
            serde_json::to_string(&finding).unwrap(),
            r#"{"severity":"warning","check":"clock","where":"p1","what":"late","advice":"set it"}"#
        );
        let finding = Finding::good(Check::Dcs, "etcd3", "answers");
        assert!(serde_json::to_string(&finding).unwrap().starts_with(r#"{"severity":"ok""#));
        assert!(Severity::Error > Severity::Warning && Severity::Skipped > Severity::Good);
    }
}

//! Finds what is wrong, or will be, with a cluster and this node.

use crate::connection::Context;
use crate::doctor::{Finding, Severity, run_checks};
use crate::outcome::{CtlError, Outcome};

/// `doctor`
#[derive(Clone, Debug, clap::Args)]
pub struct DoctorArguments {
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
    /// Also show the checks that have passed, and those that were skipped
    #[arg(long)]
    all: bool,
}

/// Runs the command. Its exit code is the worst finding.
pub async fn run(context: &Context<'_>, arguments: &DoctorArguments) -> Result<Outcome, CtlError> {
    let name = context.cluster_name(arguments.cluster_name.as_deref())?;
    let findings = run_checks(context, &name).await;
    let console = context.console;
    console.print_line(lines(&findings, arguments.all).join("\n"));
    console.set_json_field("findings", serde_json::to_value(&findings).unwrap_or_default());
    Ok(outcome(findings.iter().map(|finding| finding.severity).max()))
}

/// Returns the findings that need the operator, or all of them, and their numbers.
fn lines(findings: &[Finding], shows_all: bool) -> Vec<String> {
    let count = |severity| findings.iter().filter(|finding| finding.severity == severity).count();
    let shown = findings.iter().filter(|it| shows_all || it.severity >= Severity::Warning);
    let mut lines = Vec::from_iter(shown.map(Finding::to_string));
    if lines.is_empty() {
        lines.push("Nothing was found that needs your attention.".to_owned());
    }
    if !shows_all {
        let passed = count(Severity::Good);
        lines.push(format!("ok: {passed} checks; --all shows them, and those that were skipped"));
    }
    let [errors, warnings, skipped] =
        [Severity::Error, Severity::Warning, Severity::Skipped].map(count);
    lines.push(format!("errors: {errors}, warnings: {warnings}, skipped: {skipped}"));
    lines
}

/// Returns 0 if all is well, 1 for warnings, 2 for errors. A check that was left out is neither.
fn outcome(worst: Option<Severity>) -> Outcome {
    match worst {
        Some(Severity::Error) => Outcome::Finding(2),
        Some(Severity::Warning) => Outcome::Finding(1),
        Some(Severity::Good | Severity::Skipped) | None => Outcome::Done,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_finding_is_the_exit_code() {
        for (worst, code) in [
            (None, 0),
            (Some(Severity::Good), 0),
            (Some(Severity::Skipped), 0),
            (Some(Severity::Warning), 1),
            (Some(Severity::Error), 2),
        ] {
            assert_eq!(outcome(worst).exit_code(), code, "{worst:?}");
        }
    }

    #[test]
    fn a_healthy_cluster_has_three_lines() {
        use crate::doctor::Check::Disk;
        let mut findings = vec![Finding::good(Disk, "a", "much room"); 20];
        findings.push(Finding::skipped(Disk, "b", "no size"));
        let healthy = lines(&findings, false);
        assert!(healthy.len() == 3 && healthy[1].starts_with("ok: 20 checks"), "{healthy:?}");
        assert_eq!(healthy[2], "errors: 0, warnings: 0, skipped: 1");
        assert_eq!(lines(&findings, true).len(), 22);
        findings.push(Finding::warning(Disk, "c", "full", "free some"));
        assert_eq!(lines(&findings, false)[0], "warning: c: full; free some");
    }
}

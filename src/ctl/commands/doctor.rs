//! Finds what is wrong, or will be, with a cluster and this node.

use crate::connection::Context;
use crate::doctor::{Severity, run_checks};
use crate::outcome::{CtlError, Outcome};

/// `doctor`
#[derive(Clone, Debug, clap::Args)]
pub struct DoctorArguments {
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
}

/// Runs the command. Its exit code is the worst finding.
pub async fn run(context: &Context<'_>, arguments: &DoctorArguments) -> Result<Outcome, CtlError> {
    let name = context.cluster_name(arguments.cluster_name.as_deref())?;
    let findings = run_checks(context, &name).await;
    let console = context.console;
    findings.iter().for_each(|finding| console.print_line(finding.to_string()));
    let count = |severity| findings.iter().filter(|finding| finding.severity == severity).count();
    let (errors, warnings) = (count(Severity::Error), count(Severity::Warning));
    let skipped = count(Severity::Skipped);
    console.print_line(format!("errors: {errors}, warnings: {warnings}, skipped: {skipped}"));
    console.set_json_field("findings", serde_json::to_value(&findings).unwrap_or_default());
    Ok(outcome(findings.iter().map(|finding| finding.severity).max()))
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
}

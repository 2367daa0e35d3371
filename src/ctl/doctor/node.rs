//! The configuration of this node, if the file of the command is that of a node, and what PostgreSQL needs here.

use super::finding::{Check, Finding};
use super::run_blocking;
use crate::connection::Context;
use hathi_config::{self as config, ConfigIssue, Local, Settings};
use hathi_dcs::{ClusterView, Deadline};
use hathi_postgres as postgres;
use std::os::unix::fs::MetadataExt;

/// Time limit for PostgreSQL to check its parameters, in milliseconds.
const TRY_PARAMETERS_MS: u64 = 5_000;
/// The section that the file of a node has, and `patronictl.yaml` has not.
const OF_A_NODE: &str = "postgresql";

/// Loads the configuration of this node. `None`: there is none, or it cannot be used.
pub fn load(context: &Context<'_>, view: Option<&ClusterView>) -> (Option<Local>, Vec<Finding>) {
    let path = context.config_file.as_deref();
    let subject = path.map_or("environment".to_owned(), |path| path.display().to_string());
    let merged = config::merged(path, &context.environment);
    if !merged.is_ok_and(|document| document.contains_key(OF_A_NODE)) {
        let what =
            "no node's configuration: the checks of a node are left out; name its file with -c";
        return (None, vec![Finding::skipped(Check::Configuration, "this node", what)]);
    }
    match config::load(path, &context.environment, hathi_stores::COMPILED_STORES) {
        Ok((local, mut warnings)) => {
            warnings.extend(config::insecure_settings(&local));
            let has_config = view.is_some_and(|view| view.config.is_some());
            let mut findings = check_warnings(&subject, &warnings, has_config);
            let file = path.and_then(|path| hathi_secret::NodeFile::read(path).ok());
            if let Some(rotation) = file.as_ref().and_then(|file| file.rotation()) {
                let what = format!("`{}` is not finished", rotation.kind.command());
                let advice =
                    "run it again; until then the old credentials are valid, and no node can join";
                findings.push(Finding::warning(Check::Configuration, &subject, what, advice));
            }
            (Some(local), findings)
        }
        Err(error) => {
            let advice = "correct it: an agent would not start with it";
            let problems = error.errors.iter().map(|problem| {
                Finding::error(
                    Check::Configuration,
                    &subject,
                    describe_issue(&subject, problem),
                    advice,
                )
            });
            (None, problems.collect())
        }
    }
}

/// Leaves out the path of the file, which is the subject of the finding.
fn describe_issue(file: &str, issue: &ConfigIssue) -> String {
    let text = issue.to_string();
    match text.strip_prefix(&format!("{file}:")) {
        Some(rest) => rest.strip_prefix(' ').map_or_else(|| format!("line {rest}"), str::to_owned),
        None => text,
    }
}

fn check_warnings(subject: &str, warnings: &[ConfigIssue], has_config: bool) -> Vec<Finding> {
    // `bootstrap.dcs` is for a new cluster only.
    let counts = |warning: &&ConfigIssue| !has_config || !warning.path.starts_with("bootstrap.dcs");
    let finding = |warning: &ConfigIssue| {
        // No change of the file ends this warning, and monitoring must be able to see 0.
        if warning.path == "redis" {
            return Finding::good(Check::Configuration, subject, describe_issue(subject, warning));
        }
        let advice = "correct it, and reload the agent";
        Finding::warning(Check::Configuration, subject, describe_issue(subject, warning), advice)
    };
    let findings: Vec<Finding> = warnings.iter().filter(counts).map(finding).collect();
    if findings.is_empty() {
        return vec![Finding::good(Check::Configuration, subject, "is a valid configuration")];
    }
    findings
}

/// Returns a finding if the cluster does not know this node.
pub fn missing_record(local: &Local, view: &ClusterView) -> Option<Finding> {
    let is_missing = view.member(&local.name).is_none();
    is_missing.then(|| {
        let what = format!("{} has no record in the store: its agent does not run", local.name);
        Finding::error(Check::Member, "this node", what, "start the agent, and read its log")
    })
}

/// Checks programs, directories and parameters of PostgreSQL as a start of the agent does.
pub async fn check(local: &Local, view: Option<&ClusterView>) -> Vec<Finding> {
    let dynamic = view.and_then(|view| view.config.as_ref()).map(|config| (*config.value).clone());
    let (settings, _) = config::effective(local, &dynamic.unwrap_or_else(|| local.first_dynamic()));
    let of_postgres = postgres::PostgresSettings::from_config(local, &settings);
    let node = local.clone();
    let (mut findings, parameters) = tokio::join!(
        run_blocking(Check::Postgresql, move || check_requirements(&node, &settings)),
        postgres::objections(of_postgres, Deadline::in_ms(TRY_PARAMETERS_MS)),
    );
    let skipped = |what| Finding::skipped(Check::Postgresql, "parameters", what);
    findings.extend(parameters.unchecked.map(skipped));
    findings.extend(parameters.refusals.iter().map(|issue| {
        let advice = "correct the parameter: members leave it out";
        Finding::warning(Check::Postgresql, "parameters", issue.to_string(), advice)
    }));
    findings
}

/// Lists what a start of PostgreSQL lacks here. The messages say what to do.
fn check_requirements(local: &Local, settings: &Settings) -> Vec<Finding> {
    let advice = "without it PostgreSQL does not start on this node";
    let error = |what: String| Finding::error(Check::Postgresql, "this node", what, advice);
    let of_postgres = postgres::PostgresSettings::from_config(local, settings);
    let mut findings: Vec<Finding> =
        hathi_postgres::settings::installation::check_binaries(local, settings)
            .into_iter()
            .map(error)
            .collect();
    if findings.is_empty() {
        findings.extend(postgres::settings::preflight::release(&of_postgres).err().map(error));
    }
    let data_dir = &local.postgresql.data_dir;
    let owner = std::fs::metadata(data_dir).ok().map(|metadata| metadata.uid());
    // What another user may do says nothing about the agent.
    if owner == Some(rustix::process::geteuid().as_raw()) {
        findings
            .extend(hathi_postgres::settings::installation::check_data_dir(data_dir).map(error));
        findings.extend(
            postgres::settings::start_requirements::obstacles(&of_postgres).into_iter().map(error),
        );
    } else {
        let what = match owner {
            Some(_) => {
                "its rights to write are not checked: run doctor as the owner of the directory"
            }
            None => "there is no data directory here yet, or this user cannot see it",
        };
        findings.push(Finding::skipped(Check::Disk, data_dir.display(), what));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::super::finding::tests::assert_findings;
    use super::*;

    #[test]
    fn the_file_is_named_once() {
        let origin = config::Origin::File { file: "a.yml".into(), line: 7 };
        let issue = ConfigIssue::warning(Some(origin), "x", "unknown key");
        assert_eq!(describe_issue("a.yml", &issue), "line 7: x: unknown key");
        assert_eq!(describe_issue("conf.d", &issue), "a.yml:7: x: unknown key");
    }

    #[test]
    fn warnings_of_the_first_configuration_end_with_it() {
        let warning = |path: &str| ConfigIssue::warning(None, path, "unknown key");
        let all = [warning("restapi.x"), warning("bootstrap.dcs.ttll")];
        let (own, first) = ((Severity::Warning, "restapi.x: "), (Severity::Warning, "dcs.ttll: "));
        assert_findings(&check_warnings("a.yml", &all, false), &[own, first]);
        assert_findings(&check_warnings("a.yml", &all, true), &[own]);
        assert_findings(
            &check_warnings("a.yml", &[warning("redis")], true),
            &[(Severity::Good, "redis")],
        );
        assert_findings(&check_warnings("a.yml", &all[1..], true), &[(Severity::Good, "a.yml")]);
    }
}

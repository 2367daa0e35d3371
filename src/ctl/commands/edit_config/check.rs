//! Checks a new configuration before it is stored, with the checks of the agents.
//!
//! Every operator gets the checks of keys and types. If the configuration file of the command is that of a node of this
//! cluster, the node's PostgreSQL checks its parameters, too.

use crate::connection::{Cluster, Context};
use hathi_config::{self as config, Local, check_dynamic};
use hathi_dcs::Deadline;
use hathi_model::settings::PermanentSlot;
use hathi_postgres as postgres;
use serde_json::{Map, Value};
use std::io::IsTerminal;

/// Time limit for PostgreSQL to check its parameters, in milliseconds. After it they count as right.
const TRY_PARAMETERS_MS: u64 = 3_000;

/// What is wrong with a change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckFindings {
    /// They are stored only with `--yes-i-am-aware`.
    pub mistakes: Vec<String>,
    /// They are shown, and do not keep the change from being stored.
    pub remarks: Vec<String>,
}

/// Checks configurations of one cluster.
pub struct ConfigCheck {
    local: Option<Local>,
    /// An operator reads the remarks, and no member checks the change. Scripts for `patronictl` see no new line.
    warns_if_unchecked: bool,
}

impl ConfigCheck {
    pub fn new(context: &Context<'_>, cluster: &Cluster) -> Self {
        let local = context.load_local_of(cluster);
        let warns_if_unchecked = context.api_url.is_none() && std::io::stderr().is_terminal();
        Self { local, warns_if_unchecked }
    }

    /// Returns what is wrong with the new configuration and was not with the old one.
    pub async fn findings(
        &self,
        before: &Map<String, Value>,
        after: &Map<String, Value>,
    ) -> CheckFindings {
        let (mut new, unchecked) = self.check_document(after).await;
        if new != CheckFindings::default() {
            let (old, _) = self.check_document(before).await;
            new.mistakes.retain(|text| !old.mistakes.contains(text));
            new.remarks.retain(|text| !old.remarks.contains(text));
        }
        new.remarks.extend(self.ineffective_parameters(before, after));
        new.remarks.extend(self.overridden_keys(before, after));
        new.remarks
            .extend(unchecked.filter(|_| before.get("postgresql") != after.get("postgresql")));
        new
    }

    /// Names the changed keys of `postgresql` that this node's file replaces as a whole.
    fn overridden_keys(
        &self,
        before: &Map<String, Value>,
        after: &Map<String, Value>,
    ) -> Vec<String> {
        let Some(local) = &self.local else { return Vec::new() };
        let in_force = config::effective_values(local, after, &|_| None);
        let keys = after.get("postgresql").and_then(Value::as_object).into_iter().flatten();
        let changed = keys.filter(|(key, value)| {
            before.get("postgresql").and_then(|section| section.get(key)) != Some(value)
        });
        let remark = |key: &String| {
            let path = format!("postgresql.{key}");
            let origin = in_force.iter().find(|value| value.path == path)?.origin.as_ref()?;
            Some(format!(
                "{path}: has no effect on this node, where {origin} sets it; remove it from the file of each node"
            ))
        };
        changed.filter_map(|(key, _)| remark(key)).collect()
    }

    /// Names the changed parameters that the agent sets itself, and those that this node's file overrides.
    fn ineffective_parameters(
        &self,
        before: &Map<String, Value>,
        after: &Map<String, Value>,
    ) -> Vec<String> {
        let parameters = |document: &Map<String, Value>| {
            let all = document.get("postgresql").and_then(|section| section.get("parameters"));
            all.and_then(Value::as_object).cloned().unwrap_or_default()
        };
        let (old, new) = (parameters(before), parameters(after));
        let in_force =
            self.local.iter().flat_map(|local| config::effective_values(local, after, &|_| None));
        let in_force: Vec<_> = in_force.collect();
        let changed =
            new.iter().filter(|(name, value)| !value.is_null() && old.get(*name) != Some(value));
        let remark = |name: String| {
            let path = format!("postgresql.parameters.{name}");
            if config::AGENT_PARAMETERS.contains(&name.as_str()) {
                return Some(format!(
                    "{path}: has no effect; each agent sets it from postgresql.listen or scope"
                ));
            }
            let origin = in_force.iter().find(|value| value.path == path)?.origin.as_ref()?;
            Some(format!("{path}: has no effect on this node, where {origin} sets it"))
        };
        changed.filter_map(|(name, _)| remark(name.to_lowercase())).collect()
    }

    /// Returns the findings, and one sentence if PostgreSQL has not checked its parameters.
    async fn check_document(
        &self,
        document: &Map<String, Value>,
    ) -> (CheckFindings, Option<String>) {
        let mut findings = CheckFindings::default();
        for issue in check_dynamic(self.local.as_ref(), document) {
            let list =
                if issue.is_error() { &mut findings.mistakes } else { &mut findings.remarks };
            list.push(issue.to_string());
        }
        let slots = document.get("slots").and_then(Value::as_object).into_iter().flatten();
        findings
            .mistakes
            .extend(slots.filter_map(|(name, value)| PermanentSlot::parse(name, value).err()));
        let Some(local) = &self.local else {
            let unchecked = "PostgreSQL has not checked its parameters: that needs -c with a node's file, or --api-url";
            return (findings, self.warns_if_unchecked.then(|| unchecked.to_owned()));
        };
        let (settings, _) = config::effective(local, document);
        let settings = postgres::PostgresSettings::from_config(local, &settings);
        let found = postgres::objections(settings, Deadline::in_ms(TRY_PARAMETERS_MS)).await;
        findings.mistakes.extend(found.refusals.iter().map(ToString::to_string));
        (findings, found.unchecked)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_change_without_effect_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node.yml");
        let example = include_str!("../../../../config-examples/raft.yml");
        let mut node = config::parse_yaml("", example).unwrap();
        node["postgresql"]["parameters"] = json!({"shared_buffers": "1GB"});
        std::fs::write(&file, node.to_string()).unwrap();
        let (local, _) =
            config::load(Some(&file), &config::Environment::default(), hathi_config::ALL_STORES)
                .unwrap();
        let check = ConfigCheck { local: Some(local), warns_if_unchecked: false };
        let after = json!({"postgresql": {"parameters": {"port": 1, "shared_buffers": "2GB", "work_mem": "9MB"}}});
        let after = after.as_object().unwrap();
        let remarks = check.ineffective_parameters(&Map::new(), after);
        assert_eq!(remarks.len(), 2, "{remarks:?}");
        assert!(
            remarks[0].contains("port: has no effect;")
                && remarks[1].contains("node.yml:1 sets it"),
            "{remarks:?}"
        );
        assert!(check.ineffective_parameters(after, after).is_empty());
    }

    #[tokio::test]
    async fn old_mistakes_do_not_stop_a_change() {
        let check = ConfigCheck { local: None, warns_if_unchecked: false };
        let map = |value: Value| value.as_object().unwrap().clone();
        let before = map(json!({"ttll": 30}));
        let after = map(json!({
            "ttll": 30, "loop_wait": "x", "mine": 1, "slots": {"A-b": {"type": "physical"}}
        }));
        let findings = check.findings(&before, &after).await;
        assert_eq!(findings.mistakes.len(), 2, "{findings:?}");
        assert!(findings.mistakes[0].starts_with("loop_wait: "), "{findings:?}");
        assert!(findings.mistakes[1].starts_with("slots.A-b: "), "{findings:?}");
        assert_eq!(findings.remarks, ["mine: unknown key, ignored"]);
        assert_eq!(check.findings(&after, &after).await, CheckFindings::default());
        let warning_check = ConfigCheck { local: None, warns_if_unchecked: true };
        let parameter = map(json!({"postgresql": {"parameters": {"work_mem": "abc"}}}));
        assert!(
            warning_check.findings(&Map::new(), &parameter).await.remarks[0]
                .contains("has not checked")
        );
    }
}

//! What the REST API asks about the configuration: the values in force, and the issues of another document.

use super::ActiveConfig;
use hathi_config::{self as config, ConfigIssue};
use hathi_dcs::Deadline;
use hathi_model::settings::{ConfigSource, RemotePrimary};
use hathi_postgres::PostgresSettings;
use serde_json::{Map, Value};

/// What is wrong with a dynamic document.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DocumentIssues {
    /// Entries that the agent would not apply as written.
    pub by_agent: Vec<ConfigIssue>,
    /// Values that PostgreSQL refuses.
    pub by_postgres: Vec<ConfigIssue>,
    /// One sentence if PostgreSQL could not check its values.
    pub unchecked: Option<String>,
}

impl DocumentIssues {
    /// Leaves out the objections that are `known`.
    pub fn without(mut self, known: &Self) -> Self {
        self.by_agent.retain(|issue| !known.by_agent.contains(issue));
        self.by_postgres.retain(|issue| !known.by_postgres.contains(issue));
        self
    }
}

impl ActiveConfig {
    /// Lists the entries of a dynamic document that would not be applied as written.
    /// They include PostgreSQL's objections to its parameters, if PostgreSQL answers before `by`.
    pub async fn check_document(
        &self,
        dynamic: &Map<String, Value>,
        by: Deadline,
    ) -> DocumentIssues {
        let local = self.state.lock().local.clone();
        let (settings, warnings) = config::effective(&local, dynamic);
        let of_slots = settings.slot_errors.iter().map(|text| ConfigIssue::warning(None, "", text));
        // The client knows which document the issues are about.
        let without_origin = |issue| ConfigIssue { origin: None, ..issue };
        let by_agent = warnings.into_iter().map(without_origin).chain(of_slots).collect();
        let of_postgres = PostgresSettings::from_config(&local, &settings);
        let found = self.consumers.postgres.parameter_checker.objections(of_postgres, by).await;
        DocumentIssues { by_agent, by_postgres: found.refusals, unchecked: found.unchecked }
    }

    /// Lists the values in force with their origins, and those that PostgreSQL refuses. Secrets are masked.
    pub async fn effective_values(&self) -> Value {
        let (local, dynamic, source) = {
            let state = self.state.lock();
            (state.local.clone(), state.dynamic.clone(), state.source)
        };
        let values = match source {
            // `/config` was not read yet.
            ConfigSource::Assumed | ConfigSource::CopyUnreadable => {
                local.values_at_start(&dynamic, None)
            }
            ConfigSource::Read => {
                config::effective_values(&local, &dynamic, &|_| Some(config::Origin::Dynamic))
            }
        };
        let values =
            config::with_overrides(values, self.consumers.postgres.overridden_values().await);
        let values: Map<String, Value> =
            values.iter().map(|value| (value.path.clone(), value.to_json())).collect();
        serde_json::json!({ "values": values, "refused": self.consumers.postgres.parameter_checker.refused_settings() })
    }

    /// Returns the source that this member would follow under a dynamic document; `None`: it is that of a primary
    /// cluster.
    pub fn remote_primary_of(&self, dynamic: &Map<String, Value>) -> Option<RemotePrimary> {
        let local = self.state.lock().local.clone();
        let (settings, _) = config::effective(&local, dynamic);
        let section = settings.standby_cluster.as_ref()?;
        Some(super::conversions::remote_primary(section, &settings.postgresql.database))
    }

    /// True if the REST API accepts changes only from this machine and the members.
    pub fn has_default_access(&self) -> bool {
        self.state.lock().local.restapi.has_default_access()
    }

    /// True if documents with objections are refused.
    pub fn is_strict(&self) -> bool {
        self.state.lock().local.restapi.strict_config
    }

    /// True if a change is stored even if no member can use it.
    pub fn is_forced(&self) -> bool {
        self.state.lock().local.restapi.force_config
    }
}

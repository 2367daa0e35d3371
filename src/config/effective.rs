//! Makes [`Settings`] from the dynamic document and the local configuration.

use super::document::Origins;
use super::local::LocalDocument;
use super::postgresql::{local_or_dynamic, read_merged_section, replica_methods};
use super::reader::{IssueCollector, Reader, Readings};
use super::{ConfigIssue, Local, Origin, Settings, citus, keys};
use hathi_model::cluster_settings::ClusterSettings;
use serde_json::{Map, Value};

/// Returns the settings in force for this dynamic document.
///
/// Each entry is read separately: an unreadable one is left out with a warning and does not affect
/// the others. If leaving it out could make a second primary or lose a row, it is read the safe way
/// instead.
///
/// The function is pure: call it again after each change of the document. Once settings are in
/// force, do not pass an empty document. The warnings concern only the document; those of
/// the local configuration came with [`super::load()`].
pub fn effective(local: &Local, dynamic: &Map<String, Value>) -> (Settings, Vec<ConfigIssue>) {
    let (mut settings, warnings) = with_section(&local.document, dynamic);
    if local.citus.is_some() {
        citus::force_parameters(&mut settings.postgresql);
    }
    if let Some(repository) = local.repository() {
        repository.configure(&mut settings.postgresql, &local.postgresql.data_dir);
        let mut sections =
            dynamic.get("postgresql").into_iter().chain([local.document.postgresql()]);
        if sections.all(|section| section.get("create_replica_methods").is_none()) {
            settings.postgresql.create_replica_methods.insert(0, super::REPOSITORY_METHOD.into());
        }
    }
    (settings, warnings)
}

/// As [`effective`], for the section `postgresql` of a local configuration alone.
pub(super) fn with_section(
    local: &LocalDocument,
    dynamic: &Map<String, Value>,
) -> (Settings, Vec<ConfigIssue>) {
    let findings = IssueCollector::forgiving(&local.origins);
    let section = Reader::at(&findings, "postgresql", local.postgresql());
    apply(&section, dynamic, &Origins::all_from(Origin::Dynamic), "")
}

/// Returns what the values of the file and of this dynamic document count as.
pub(super) fn readings(local: &LocalDocument, dynamic: &Map<String, Value>) -> Readings {
    let findings = IssueCollector::forgiving(&local.origins);
    let document = Value::Object(dynamic.clone());
    let section = Reader::at(&findings, "postgresql", local.postgresql());
    settings(&Reader::root(&findings, &document), &section);
    local.readings.clone().into_iter().chain(findings.take_readings()).collect()
}

/// As [`effective`], for a document that is at `base` in the local file. Problems of the local
/// `postgresql` section are reported through its reader.
pub(super) fn apply(
    section: &Reader<'_>,
    dynamic: &Map<String, Value>,
    origins: &Origins,
    base: &str,
) -> (Settings, Vec<ConfigIssue>) {
    let findings = IssueCollector::forgiving(origins);
    let document = Value::Object(dynamic.clone());
    let settings = settings(&Reader::at(&findings, base, &document), section);
    keys::dynamic().check(&findings, base, dynamic);
    (settings, findings.into_issues())
}

fn settings(root: &Reader<'_>, local: &Reader<'_>) -> Settings {
    let postgresql = root.get("postgresql");
    postgresql.map();
    let cluster = ClusterSettings::read(root);
    let mut settings = Settings {
        timing: cluster.requested_timing.within_patroni_limits(),
        cluster,
        postgresql: read_merged_section(&postgresql, local),
    };
    let remote = root.get("standby_cluster");
    let section_of = |name: &str| local_or_dynamic(local, &postgresql, name);
    let methods = replica_methods(&remote.get("create_replica_methods"), &section_of);
    if settings.standby_cluster.is_some() && remote.raw().is_some_and(Value::is_object) {
        settings.postgresql.remote_replica_methods = methods;
    }
    settings
}

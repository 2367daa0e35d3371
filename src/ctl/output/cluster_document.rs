//! A cluster as one JSON object: `-f json-full`, and the field `cluster` of `--json`.

use crate::model::failover_time;
use crate::model::groups::Groups;
use hathi_dcs::ClusterView;
use hathi_model::cluster_settings::ClusterSettings;
use hathi_rest::cluster::{ClusterDocument, members_without_record};
use serde_json::{Map, Value, json};

/// Describes the cluster as `GET /cluster` does, with the same names. `pause`, `scheduled_switchover` and
/// `database_system_identifier` are always there, and `dcs_last_seen` tells when the DCS was read. `write_stop` is added.
fn cluster_document(name: &str, view: &ClusterView) -> Map<String, Value> {
    let Value::Object(mut document) = json!(api_document(name, view)) else { return Map::new() };
    document.entry("pause").or_insert(false.into());
    document.entry("scheduled_switchover").or_insert(Value::Null);
    let id = view.initialize.as_deref().filter(|id| !id.is_empty());
    document.insert("database_system_identifier".to_owned(), id.into());
    document.insert("dcs_last_seen".to_owned(), chrono::Utc::now().timestamp().into());
    document.insert("write_stop".to_owned(), failover_time::document(name, view).into());
    document
}

/// Describes the cluster as `GET /cluster` does, but a member with `is_gone` has the state `gone`.
pub fn api_document(name: &str, view: &ClusterView) -> ClusterDocument {
    let mut document = ClusterDocument::new(name, view, &ClusterSettings::stored(view));
    for member in document.members.iter_mut().filter(|member| member.is_gone) {
        "gone".clone_into(&mut member.state);
    }
    document
}

/// As [`api_document`], for people: a member that has lost its record keeps its place.
pub fn shown_document(name: &str, view: &ClusterView) -> ClusterDocument {
    let mut document = api_document(name, view);
    // An agent that stops sets tags of its own.
    document
        .members
        .iter_mut()
        .filter(|it| view.is_gone(&it.name.as_str().into()))
        .for_each(|it| it.tags = Default::default());
    for gone in members_without_record(view) {
        let place = document.members.partition_point(|member| member.name < gone.name);
        document.members.insert(place, gone);
    }
    document
}

/// Returns the document of each group, which with Citus has the field `group`.
pub fn group_documents(groups: &Groups, site: Option<&str>) -> Vec<Value> {
    let documents = groups.views.iter().map(|(group, view)| {
        let mut document = site_document(&groups.cluster_name, view, site);
        document.extend(group.map(|group| ("group".to_owned(), Value::from(group.0))));
        Value::Object(document)
    });
    documents.collect()
}

/// As `cluster_document`, with only the members of this site if one is given. The records of the other sites still tell
/// which members are gone.
pub fn site_document(name: &str, view: &ClusterView, site: Option<&str>) -> Map<String, Value> {
    let mut document = cluster_document(name, view);
    if let Some(Value::Array(members)) = document.get_mut("members") {
        members.retain(|member| site.is_none() || member["site"].as_str() == site);
    }
    document
}

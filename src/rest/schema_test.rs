//! Derives the schemas in src/api/openapi.json from the documents. Only this test needs schemars, so no build of the
//! program contains it.

use crate::cluster::ClusterDocument;
use crate::decision::DecisionDocument;
use crate::python_json;
use crate::reply::{AnswerDocument, RefusedSettings};
use crate::status::StatusDocument;
use crate::traffic::{ClientsPaused, CompletedSwitchover, SwitchoverSteps, TrafficDocument};
use hathi_model::handover::HandoverStep;
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::{Map, Value, json};
use std::borrow::Cow;

/// How far this member is with the copy of another one's data. Without total_bytes the size there is unknown.
// The type belongs to the records of the DCS. With `remote` the compiler checks that these are its fields.
#[derive(serde::Serialize, serde::Deserialize, JsonSchema)]
#[serde(remote = "hathi_dcs::CopyProgress")]
#[schemars(rename = "CopyProgress")]
#[expect(dead_code, reason = "it only describes another type")]
pub struct CopyProgress {
    copied_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    total_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    remaining_seconds: Option<u64>,
    /// Only in a delta copy.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String", extend("enum" = ["fetch", "audit", "apply"]))]
    step: Option<hathi_dcs::CopyStep>,
}

impl JsonSchema for SwitchoverSteps {
    fn schema_name() -> Cow<'static, str> {
        "SwitchoverSteps".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let steps = HandoverStep::ALL.map(HandoverStep::as_str);
        let properties = steps.map(|step| (step.to_owned(), json!({"type": "integer"})));
        json_schema!({
            "type": "object",
            "description": "The duration of each step in milliseconds, from the end of the step before; the first one from the announcement.",
            "required": steps,
            "properties": Map::from_iter(properties),
        })
    }
}

/// Makes the schema of a key that is left out while it has its default value as strict as the truth: a flag is only
/// sent if it is true, and null only if the field is marked `nullable`.
fn exclude_default(schema: &mut Map<String, Value>) {
    if schema.shift_remove("nullable").is_some() {
        return;
    }
    if let Some(Value::Array(types)) = schema.get("type") {
        schema.insert("type".into(), types[0].clone());
    } else if schema.get("type").is_some_and(|kind| kind == "boolean") {
        schema.shift_remove("type");
        schema.insert("const".into(), true.into());
    } else if let Some(Value::Array(choices)) = schema.get_mut("anyOf") {
        choices.retain(|choice| *choice != json!({"type": "null"}));
        if let [Value::Object(only)] = &choices.clone()[..] {
            schema.shift_remove("anyOf");
            schema.extend(only.clone());
        }
    }
}

/// Turns what describes a Rust type into what describes its JSON.
fn adapt(schema: &mut Value) {
    let Value::Object(schema) = schema else { return };
    // The other formats are the names of Rust's integers.
    schema.retain(|key, value| {
        key != "readOnly" && key != "default" && (key != "format" || value == "date-time")
    });
    if let Some(Value::String(text)) = schema.get_mut("description") {
        *text = text.replace('\n', " ");
    }
    if let Some(Value::String(target)) = schema.get_mut("$ref") {
        *target = target.replace("$defs", "components/schemas").replace("Document", "");
    }
    let required = schema.get("required").and_then(Value::as_array).cloned().unwrap_or_default();
    for (keyword, value) in schema {
        match (keyword.as_str(), value) {
            ("properties", Value::Object(properties)) => {
                for (key, property) in properties {
                    if !required.contains(&json!(key)) {
                        exclude_default(property.as_object_mut().expect("a schema with a type"));
                    }
                    adapt(property);
                }
            }
            ("anyOf", Value::Array(choices)) => choices.iter_mut().for_each(adapt),
            ("items" | "additionalProperties", inner) => adapt(inner),
            _ => {}
        }
    }
}

/// Returns the schemas as the file has them, with one line for each key of a document.
fn derived_schemas() -> String {
    let mut generator = SchemaSettings::draft2020_12().for_serialize().into_generator();
    generator.subschema_for::<StatusDocument>();
    generator.subschema_for::<ClusterDocument>();
    generator.subschema_for::<DecisionDocument>();
    generator.subschema_for::<AnswerDocument<'_>>();
    generator.subschema_for::<RefusedSettings>();
    generator.subschema_for::<TrafficDocument>();
    generator.subschema_for::<CompletedSwitchover>();
    generator.subschema_for::<ClientsPaused>();
    generator.subschema_for::<crate::heartbeat::HeartbeatDocument>();
    let mut schemas = generator.take_definitions(true);
    schemas.insert("Config".into(), json!({"type": "object"}));
    schemas.sort_keys();
    let schemas = schemas.into_iter().map(|(name, mut schema)| {
        adapt(&mut schema);
        let properties = schema.as_object_mut().unwrap().shift_remove("properties");
        let mut text = python_json::text(&schema);
        if let Some(Value::Object(properties)) = properties {
            let line = |(key, schema)| format!("    \"{key}\": {}", python_json::text(&schema));
            let lines: Vec<String> = properties.into_iter().map(line).collect();
            text.pop();
            text += &format!(", \"properties\": {{\n{}\n   }}}}", lines.join(",\n"));
        }
        format!("   \"{}\": {text}", name.replace("Document", ""))
    });
    schemas.collect::<Vec<_>>().join(",\n")
}

#[test]
fn the_description_has_the_derived_schemas() {
    const BEGIN: &str = "\n  \"schemas\": {\n";
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../api/openapi.json");
    let old = std::fs::read_to_string(path).unwrap();
    let (operations, _) = old.split_once(BEGIN).expect("the schemas, at the end of the file");
    let new = format!("{operations}{BEGIN}{}\n  }}\n }}\n}}\n", derived_schemas());
    if std::env::var_os("UPDATE_OPENAPI").is_some() {
        std::fs::write(path, new).unwrap();
    } else {
        assert!(old == new, "openapi.json is not current: run this test with UPDATE_OPENAPI=1");
    }
}

//! Lists the values in force, each with its origin: the built-in default, `/config`, a line of a file, or an
//! environment variable.
//!
//! The typed settings decide what is in force. This list explains them to people; no code reads it.

use super::document::{Origins, join};
use super::key_table::Key;
use super::masking::masked;
use super::stores::DCS_SECTIONS;
use super::{
    Local, Origin, Parameters, ServerRole, boolean, effective, emit, keys, new_cluster, parameters,
    python_text,
};
use hathi_model::cluster_settings::KEYS;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::fmt;

/// Lists the keys of both documents that have a default, each with its default. The sections that a node may do without
/// are left out, and parameters have their defaults in the settings.
pub(super) fn defaults() -> impl Iterator<Item = (&'static str, Value)> {
    let is_optional =
        |name: &str| DCS_SECTIONS.contains(&name) || ["backup", "bootstrap"].contains(&name);
    let of_node =
        Key::all().filter(move |key| !key.path.split('.').next().is_some_and(is_optional));
    let of_node = of_node.filter_map(|key| Some((key.path, key.default_value()?)));
    let of_cluster = KEYS.iter().filter_map(|key| Some((*key.names.first()?, (key.default)())));
    of_node.chain(of_cluster).filter(|(_, value)| !value.is_null())
}

/// Returns the name under which a key is shown, if `path` is an older one.
fn newer_name(path: &str) -> Option<&'static str> {
    let mut names = KEYS.iter().filter_map(|key| key.names.split_first());
    names.find(|(_, older)| older.contains(&path)).map(|(newer, _)| *newer)
}

const POSTGRESQL: &str = "postgresql";
/// The key of the parameters of all roles.
const PARAMETERS: &str = "parameters";

/// One value in force.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EffectiveValue {
    /// The keys from the top, separated by dots.
    pub path: String,
    /// Secrets are masked.
    pub value: Value,
    /// The place that sets the key; `None`: the built-in default.
    pub origin: Option<Origin>,
    /// What that place says, if another value is in force.
    pub configured: Option<Value>,
    /// The value of the agent's configuration, if one from outside of it counts instead.
    pub overrides: Option<Value>,
}

impl EffectiveValue {
    fn new(path: String, value: &Value, origin: Option<Origin>) -> Self {
        Self { value: masked(&path, value), path, origin, configured: None, overrides: None }
    }

    /// Notes what the origin says, if that differs from the value in force.
    fn given_as(path: String, used: &Value, given: Option<(&Value, Option<Origin>)>) -> Self {
        let (given, origin) = given.unzip();
        let configured = given.filter(|it| !is_same(it, used)).map(|it| masked(&path, it));
        Self { configured, ..Self::new(path, used, origin.flatten()) }
    }

    /// A parameter of PostgreSQL that is set outside of the agent's configuration. `None`: PostgreSQL's default.
    pub fn parameter(name: &str, value: Option<&str>, origin: Origin) -> Self {
        let path = join(&join(POSTGRESQL, PARAMETERS), name);
        Self::new(path, &value.into(), Some(origin))
    }

    /// The value as the REST API shows it: `{"value": …, "origin": …}`, with `configured` and `overrides` if there are any.
    pub fn to_json(&self) -> Value {
        let mut rendered = json!({"value": self.value, "origin": self.origin_text()});
        for (key, value) in [("configured", &self.configured), ("overrides", &self.overrides)] {
            if let (Some(value), Some(rendered)) = (value, rendered.as_object_mut()) {
                rendered.insert(key.to_owned(), value.clone());
            }
        }
        rendered
    }

    fn origin_text(&self) -> String {
        self.origin.as_ref().map_or_else(|| "default".to_owned(), ToString::to_string)
    }
}

/// One line of YAML with the origin as a comment.
impl fmt::Display for EffectiveValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rendered = |value: &Value| match value {
            Value::String(text) => emit::text(text),
            other => other.to_string(),
        };
        write!(f, "{}: {}  # {}", self.path, rendered(&self.value), self.origin_text())?;
        match (&self.configured, &self.overrides) {
            (Some(configured), _) => write!(f, ", which says {}", rendered(configured)),
            (None, Some(replaced)) => write!(f, ", which overrides {}", rendered(replaced)),
            (None, None) => Ok(()),
        }
    }
}

/// Lists the values in force under this dynamic document, sorted by path. `origin_of` returns the place of a
/// path of that document.
pub fn effective_values(
    local: &Local,
    dynamic: &Map<String, Value>,
    origin_of: &dyn Fn(&str) -> Option<Origin>,
) -> Vec<EffectiveValue> {
    let empty = Map::new();
    let file = local.document.values.as_object().unwrap_or(&empty);
    let origins = &local.document.origins;
    let readings = effective::readings(&local.document, dynamic);
    let mut collected = BTreeMap::<String, EffectiveValue>::new();
    let mut put = |path: &str, value: &Value, origin: Option<Origin>| {
        let newer = newer_name(path);
        let shown = newer.unwrap_or(path);
        let used = match readings.get(path) {
            Some(Value::Null) => defaults().find(|it| it.0 == shown).unwrap_or_default().1,
            reading => reading.unwrap_or(value).clone(),
        };
        let value = EffectiveValue::given_as(shown.into(), &used, Some((value, origin)));
        // The older name of a key counts only if the newer one is absent.
        if newer.is_none() || !collected.contains_key(&value.path) {
            collected.insert(value.path.clone(), value);
        }
    };
    let own = file.get(POSTGRESQL).and_then(Value::as_object).unwrap_or(&empty);
    let unused = keys::dynamic().unused(dynamic);
    for (path, value) in leaves("", dynamic, &unused) {
        // The value of the file replaces the whole dynamic one.
        let is_replaced =
            key_of_postgresql(&path).is_some_and(|key| key != "use_slots" && own.contains_key(key));
        if !is_replaced && !is_parameter(&path) {
            put(&path, value, origin_of(&path));
        }
    }
    let unused = keys::local().unused(file);
    for (path, value) in leaves("", file, &unused) {
        if !is_parameter(&path) && !path.starts_with("bootstrap.dcs") {
            put(&path, value, origins.of(&path));
        }
    }
    for (path, value) in defaults() {
        if !collected.keys().any(|key| key == path || key.starts_with(&format!("{path}."))) {
            collected.insert(path.to_owned(), EffectiveValue::new(path.to_owned(), &value, None));
        }
    }
    let (settings, _) = effective(local, dynamic);
    let mut in_force = |path: String, value: Value, given: Option<(&Value, Option<Origin>)>| {
        collected.insert(path.clone(), EffectiveValue::given_as(path, &value, given));
    };
    // Members correct times that do not fit together.
    let timing = settings.timing;
    for (key, value) in [
        ("ttl", timing.ttl),
        ("loop_wait", timing.loop_wait),
        ("retry_timeout", timing.retry_timeout),
    ] {
        let given = dynamic.get(key).filter(|given| !given.is_null());
        in_force(key.to_owned(), value.into(), given.map(|given| (given, origin_of(key))));
    }
    let of_cluster = dynamic.get(POSTGRESQL);
    let mut list = |section: &str, all: &Parameters| {
        let of_cluster = of_cluster.and_then(|it| it.get(section));
        let section_path = join(POSTGRESQL, section);
        for (name, value) in all {
            let of_file = own.get(section).filter(|_| !parameters::is_forced(name));
            // PostgreSQL 12 had another unit, and so another name.
            let older = entry(of_cluster, "wal_keep_segments").filter(|_| name == "wal_keep_size");
            let given = match (entry(of_file, name), entry(of_cluster, name).or(older)) {
                (Some((key, given)), _) => Some((given, origins.of(&join(&section_path, key)))),
                (None, Some((key, given))) => Some((given, origin_of(&join(&section_path, key)))),
                (None, None) => None,
            };
            in_force(join(&section_path, name), value.as_str().into(), given);
        }
    };
    list(PARAMETERS, &settings.postgresql.parameters);
    for (role, of_role) in &settings.postgresql.by_role {
        list(role.parameters_key(), &of_role.parameters);
        list(role.parameters_key(), &of_role.recovery_conf);
    }
    collected.into_values().collect()
}

/// Replaces parameters by those that override them, whatever the role. Of several with one name the last counts.
pub fn with_overrides(
    mut values: Vec<EffectiveValue>,
    overrides: Vec<EffectiveValue>,
) -> Vec<EffectiveValue> {
    let name = |value: &EffectiveValue| value.path.splitn(3, '.').nth(2).map(str::to_lowercase);
    for mut overriding in overrides {
        let replaced = values.iter().find(|value| value.path == overriding.path);
        overriding.overrides =
            replaced.map(|it| it.overrides.clone().unwrap_or_else(|| it.value.clone()));
        values.retain(|value| !is_parameter(&value.path) || name(value) != name(&overriding));
        values.push(overriding);
    }
    values.sort_by(|one, other| one.path.cmp(&other.path));
    values
}

/// Returns the key below `postgresql` that this path begins with.
fn key_of_postgresql(path: &str) -> Option<&str> {
    path.strip_prefix(POSTGRESQL)?.strip_prefix('.')?.split('.').next()
}

/// True for each mapping of parameters, and for each of them.
fn is_parameter(path: &str) -> bool {
    key_of_postgresql(path).is_some_and(|key| {
        key == PARAMETERS || ServerRole::ALL.iter().any(|role| key == role.parameters_key())
    })
}

/// The entry of a parameter, whose name may be written in any case.
fn entry<'a>(parameters: Option<&'a Value>, name: &str) -> Option<(&'a String, &'a Value)> {
    let mut entries = parameters?.as_object()?.iter().rev();
    entries.find(|(key, value)| key.eq_ignore_ascii_case(name) && !value.is_null())
}

/// True if both mean the same to PostgreSQL and to the agent.
fn is_same(one: &Value, other: &Value) -> bool {
    let is_text = python_text(one).eq_ignore_ascii_case(&python_text(other));
    is_text || boolean(one).is_some_and(|it| boolean(other) == Some(it))
}

/// Lists the values below the mapping at `at`, without null and without what stands at or below the
/// `unused` paths.
fn leaves<'a>(
    at: &str,
    map: &'a Map<String, Value>,
    unused: &[String],
) -> Vec<(String, &'a Value)> {
    let mut collected = Vec::new();
    for (key, value) in map {
        let path = join(at, key);
        match value {
            _ if unused.contains(&path) => {}
            Value::Null => {}
            Value::Object(inner) if !inner.is_empty() => {
                collected.extend(leaves(&path, inner, unused))
            }
            value => collected.push((path, value)),
        }
    }
    collected
}

impl Local {
    /// Lists the values that a start with this dynamic document would use. `copy`: the file that holds the
    /// document; without one it is that of `bootstrap.dcs`.
    pub fn values_at_start(
        &self,
        dynamic: &Map<String, Value>,
        copy: Option<&std::path::Path>,
    ) -> Vec<EffectiveValue> {
        let copied = copy.map(|file| Origin::WholeFile(file.display().to_string()));
        let origins: &Origins = &self.document.origins;
        let is_default = |path: &str| new_cluster::is_default(self, path);
        let of_file =
            |path: &str| origins.of(&join("bootstrap.dcs", path)).filter(|_| !is_default(path));
        effective_values(self, dynamic, &|path| copied.clone().or_else(|| of_file(path)))
    }
}

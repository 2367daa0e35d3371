//! Loads what `hathi ctl` needs: from the file of a node, from `patronictl.yaml`, or from the environment.

use super::dcs_url::{ADDRESS_KEYS, DcsUrl};
use super::load::read_sources;
use super::reader::{IssueCollector, Reader};
use super::{
    CitusSection, ConfigError, Ctl, DcsSection, Environment, citus, local, secret_files, stores,
};
use serde_json::{Map, Value};
use std::path::Path;

/// The configuration of an operator's tool. Nothing else of the file is read or checked.
#[derive(Clone, Debug, PartialEq)]
pub struct CtlConfig {
    /// The cluster that commands use if their arguments name none.
    pub scope: Option<String>,
    /// `None`: not given. See [`Self::namespace`].
    pub given_namespace: Option<String>,
    /// `None`: neither the configuration nor a URL names a DCS.
    pub dcs: Option<DcsSection>,
    /// How to send requests to members.
    pub ctl: Ctl,
    /// `None`: the cluster is no Citus formation.
    pub citus: Option<CitusSection>,
    /// The members' own REST API as the node's file has it: `http://host:port`; `None` in `patronictl.yaml`.
    pub own_api: Option<String>,
}

impl CtlConfig {
    /// Returns the namespace in force.
    pub fn namespace(&self) -> &str {
        self.given_namespace.as_deref().unwrap_or(stores::default_namespace())
    }
}

/// Loads the configuration. `url` replaces every DCS section. Without a file, an empty configuration is no
/// error.
///
/// # Errors
/// The sources cannot be read, or the section of the DCS is wrong: all problems, each with its place.
pub fn load_ctl(
    path: Option<&Path>,
    environment: &Environment,
    url: Option<&DcsUrl>,
    compiled_stores: &[&str],
) -> Result<CtlConfig, ConfigError> {
    let (mut document, _) = read_sources(path, environment)?;
    // An operator may not be allowed to read the secrets of the node, and most commands need none.
    let _ = secret_files::resolve(&mut document, environment);
    if let Some(url) = url {
        replace_stores(&mut document.values, url);
    }
    let root = Value::Object(document.values);
    let strict = IssueCollector::new(&document.origins);
    let reader = Reader::root(&strict, &root);
    let has_store = stores::DCS_SECTIONS.iter().any(|name| reader.get(name).is_present());
    let dcs = if has_store { stores::choose(&reader, compiled_stores) } else { None };
    if has_store {
        // Warnings about the store are for the agent that runs on it.
        strict.finish(dcs.clone())?;
    }
    let lenient = IssueCollector::forgiving(&document.origins);
    let reader = Reader::root(&lenient, &root);
    let restapi = reader.get("restapi");
    let mut ctl = local::ctl::read(&reader.get("ctl"), None);
    ctl.authentication = ctl.authentication.or_else(|| local::restapi::login(&restapi));
    ctl.cacert = ctl.cacert.or_else(|| restapi.get("cafile").file());
    let own_api = restapi.first(&["connect_address", "listen"]).text().map(|address| {
        let scheme = if restapi.get("certfile").is_present() { "https" } else { "http" };
        format!("{scheme}://{address}")
    });
    Ok(CtlConfig {
        scope: reader.get("scope").text(),
        given_namespace: stores::given_namespace(&reader, dcs.as_ref().map(DcsSection::name)),
        dcs,
        ctl,
        citus: citus::read(&reader.get("citus")),
        own_api,
    })
}

/// Replaces the DCS sections by the one of the URL. Its certificates and other options stay if the
/// configuration has a section of the same name.
fn replace_stores(values: &mut Map<String, Value>, url: &DcsUrl) {
    let mut section =
        values.get(url.section).and_then(Value::as_object).cloned().unwrap_or_default();
    for key in ADDRESS_KEYS {
        section.shift_remove(key);
    }
    section.extend(url.keys.clone());
    for name in stores::DCS_SECTIONS {
        values.shift_remove(name);
    }
    values.insert(url.section.to_owned(), section.into());
    if let Some(namespace) = &url.namespace {
        values.insert("namespace".to_owned(), namespace.as_str().into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loaded(yaml: &str, variables: &[(&str, &str)], url: Option<&str>) -> CtlConfig {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), yaml).unwrap();
        let variables = variables.iter();
        let environment =
            variables.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let url = url.map(|url| DcsUrl::parse(url).unwrap());
        load_ctl(Some(file.path()), &environment, url.as_ref(), crate::ALL_STORES).unwrap()
    }

    #[test]
    fn a_short_file_is_enough() {
        let config = loaded(
            "scope: batman\netcd3: {host: 'h:2379'}\nrestapi: {authentication: {username: u, password: p}}\n",
            &[("PATRONI_NAMESPACE", "ns")],
            None,
        );
        assert_eq!((config.scope.as_deref(), config.namespace()), (Some("batman"), "ns"));
        assert_eq!(config.dcs.map(|dcs| dcs.name()), Some("etcd3"));
        assert_eq!(config.ctl.authentication.unwrap().username, "u");
    }

    #[test]
    fn a_url_replaces_the_store() {
        let yaml = "consul: {host: a}\nredis: {host: b, password: old}\n";
        let config = loaded(yaml, &[], Some("redis://c/other"));
        let Some(DcsSection::Redis(redis)) = config.dcs.clone() else { panic!("no redis") };
        assert_eq!(redis.hosts[0].to_string(), "c:6379");
        assert_eq!(redis.password.unwrap().expose(), "old");
        assert_eq!(config.namespace(), "other");
        assert_eq!(loaded("scope: x\n", &[], None).dcs, None);
    }
}

//! The section `bootstrap`.

use crate::options::{INITDB_FORBIDDEN, Tool, custom_bootstrap, remove_forbidden, tool_options};
use crate::reader::Reader;
use crate::{Secret, ToolOption};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The section `bootstrap`: how a new cluster is made.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct BootstrapSection {
    /// The first dynamic document.
    pub dcs: Map<String, Value>,
    pub method: BootstrapMethod,
    /// All sections with a command, for `hathi ctl restore`.
    pub methods: Vec<CustomBootstrap>,
    /// The options of `initdb`, in the order given.
    pub initdb: Vec<ToolOption>,
    /// The name of a database and of its owner, and the password of that role.
    pub database: Option<(String, Option<Secret>)>,
    /// A command line.
    pub post_bootstrap: Option<String>,
    /// Lines that the bootstrap adds to `pg_hba.conf`.
    pub pg_hba: Vec<String>,
    /// This node creates a cluster only while this file exists.
    pub permit_file: Option<PathBuf>,
}

/// The method that creates the first data directory.
#[derive(Clone, Debug, PartialEq, Default)]
pub enum BootstrapMethod {
    #[default]
    Initdb,
    Custom(CustomBootstrap),
    /// `none`: this node never creates a cluster. An empty data directory waits for a leader.
    Never,
}

/// The section `bootstrap.<method>`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CustomBootstrap {
    pub name: String,
    pub command: String,
    /// Do not pass `--scope` and `--datadir`; everything else is passed.
    pub no_params: bool,
    pub keep_existing_recovery_conf: bool,
    pub recovery_conf: Option<BTreeMap<String, String>>,
    /// The other keys, in the order given; the values in Python's spelling.
    pub arguments: Vec<(String, String)>,
}

pub(crate) fn read(section: &Reader<'_>) -> Option<BootstrapSection> {
    if !section.is_present() {
        return None;
    }
    section.map();
    if section.get("users").is_present() {
        section.get("users").warn(
            "is no longer understood (as in Patroni since 4.0): create users in post_bootstrap",
        );
    }
    let mut initdb = tool_options(&section.get("initdb"), Tool::Initdb);
    remove_forbidden(&section.get("initdb"), &mut initdb, &INITDB_FORBIDDEN);
    let method = match section.get("method").string().as_str() {
        "initdb" => BootstrapMethod::Initdb,
        "none" if !section.get("none").is_present() => BootstrapMethod::Never,
        name => match custom_bootstrap(name, &section.get(name)) {
            Some(custom) => BootstrapMethod::Custom(custom),
            None => BootstrapMethod::Initdb,
        },
    };
    let methods = section.map().into_iter().filter(|(_, value)| value.get("command").is_some());
    let methods = methods.filter_map(|(name, _)| custom_bootstrap(&name, &section.get(&name)));
    let dcs = section.get("dcs").map();
    if let Err(why) = hathi_dcs::check_config(&dcs, None) {
        section.get("dcs").fail(why);
    }
    let database = section.get("database");
    let password = database.get("password").secret();
    Some(BootstrapSection {
        database: database.get("name").text().map(|name| (name, password)),
        dcs,
        methods: methods.collect(),
        method,
        initdb,
        post_bootstrap: section.first_given(&["post_bootstrap", "post_init"]).command(),
        pg_hba: section.get("pg_hba").lines(),
        permit_file: section.get("permit_file").file(),
    })
}

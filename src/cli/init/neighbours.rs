//! The other clusters of this machine, whose ports and addresses are taken even while they are stopped.

use super::floating_address::KEY;
use anyhow::{bail, ensure};
use hathi_config::Listen;
use hathi_ctl::node_files;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Where a node listens, and the option that chooses each port.
const LISTENERS: [(&str, &str); 4] = [
    ("/postgresql/listen", "--postgres-port"),
    ("/restapi/listen", "--api-port"),
    ("/raft/self_addr", "--raft-port"),
    ("/raft/bind_addr", "--raft-port"),
];

/// Returns the document of this file with the operator's keys over it.
pub fn with_local_file(document: &Value, file: &Path) -> Value {
    let mut document = document.clone();
    let local = hathi_config::local_file(file).map(|it| node_files::read(&it));
    if let (Value::Object(keys), Some(Value::Object(local))) = (&mut document, local) {
        hathi_config::merge(keys, local);
    }
    document
}

fn listeners(document: &Value) -> impl Iterator<Item = (Listen, &'static str)> {
    LISTENERS.into_iter().filter_map(|(key, option)| {
        Some((Listen::parse(document.pointer(key)?.as_str()?, None)?, option))
    })
}

/// Returns the files of other clusters than that of `own`, beside its `file` and in `/etc/hathi`, with their documents.
pub fn others(own: &Value, file: &Path) -> BTreeMap<PathBuf, Value> {
    let files =
        [hathi_disk::parent(file), Path::new(node_files::DIRECTORY)].map(node_files::list).concat();
    let read = |path: PathBuf| (path.clone(), with_local_file(&node_files::read(&path), &path));
    let is_other = |(path, it): &(PathBuf, Value)| path != file && it["scope"] != own["scope"];
    files.into_iter().map(read).filter(is_other).collect()
}

/// Checks the node `own`, whose file will be `file`, against the [`others`].
pub fn check(own: &Value, file: &Path) -> anyhow::Result<()> {
    let own = &with_local_file(own, file);
    let listen = own["postgresql"]["listen"].as_str().and_then(|it| Listen::parse(it, None));
    ensure!(
        listen.zip(own[KEY].as_str().and_then(|it| it.parse().ok())).is_none_or(
            |(listen, address)| super::set_floating_address::includes(&listen, address)
        ),
        "{}: postgresql.listen leaves out the floating address; remove that key",
        file.with_extension("local.yml").display()
    );
    let others = others(own, file);
    let mut taken =
        Vec::from_iter(others.values().chain([own]).flat_map(listeners).map(|it| it.0.port));
    for (path, other) in &others {
        let shown = path.display();
        ensure!(
            own[KEY].is_null() || own[KEY] != other[KEY],
            "{shown} has the floating address {} already; choose another one",
            own[KEY]
        );
        let [sockets, other_sockets] =
            [own, other].map(|it| &it["postgresql"]["parameters"]["unix_socket_directories"]);
        let (mut ports, mut advice) = (Vec::new(), String::new());
        for (ours, option) in listeners(own) {
            // The name of PostgreSQL's socket has the port, but not the address.
            let shares_socket = |theirs: &str| {
                [option, theirs] == ["--postgres-port"; 2] && sockets == other_sockets
            };
            if listeners(other).any(|(it, theirs)| {
                it.port == ours.port && (shares_host(&it, &ours) || shares_socket(theirs))
            }) {
                let free = (ours.port..u16::MAX).find(|it| !taken.contains(it)).unwrap_or(u16::MAX);
                taken.push(free);
                ports.push(ours.port.to_string());
                advice += &format!(" {option} {free}");
            }
        }
        if !ports.is_empty() {
            bail!(
                "{shown} has these ports already: {}; give all nodes of this cluster others, such as{advice}",
                ports.join(", ")
            );
        }
    }
    Ok(())
}

/// A wildcard does not resolve, and so meets every host.
fn shares_host(one: &Listen, other: &Listen) -> bool {
    let resolve = |host: &String| super::questions::resolve("", host).ok();
    one.hosts
        .iter()
        .any(|a| other.hosts.iter().any(|b| resolve(a).zip(resolve(b)).is_none_or(|(a, b)| a == b)))
}

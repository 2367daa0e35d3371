//! The files of the nodes on this machine, and the choice among them.

use crate::options::GlobalOptions;
use rustix::fs::{Access, access};
use serde_json::Value;
use std::path::{Path, PathBuf};

/// The directory in which `hathi init` writes the file of a node, and in which `hathi@.service` expects it.
pub const DIRECTORY: &str = "/etc/hathi";

/// Lists the files of nodes in a directory. The package's example, and the files of routers and operators, are none.
pub fn list(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let is_of_node = |name: &str| {
        name.ends_with(".yml")
            && ![".route.yml", ".local.yml"].iter().any(|end| name.ends_with(end))
            && !["example.yml", "route.yml"].contains(&name)
    };
    let mut files: Vec<_> = entries
        .filter(|entry| is_of_node(&entry.file_name().to_string_lossy()))
        .map(|entry| entry.path())
        .collect();
    files.sort();
    files
}

/// Reads one file with the rights of its owner, and opens nothing that it names. `Null` if that fails.
pub fn read(file: &Path) -> Value {
    let text = file.is_file().then(|| hathi_process::owner::read_to_string(file).ok()).flatten();
    text.and_then(|text| hathi_config::parse_yaml("", &text).ok()).unwrap_or_default()
}

/// Returns the `scope` of a file, or else its name.
pub fn cluster_of(file: &Path) -> String {
    let name = || file.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    read(file).get("scope").map_or_else(name, hathi_config::python_text)
}

/// Returns the user's `patronictl.yaml`, if it exists.
pub(crate) fn of_user() -> Option<PathBuf> {
    let home =
        std::env::var_os("XDG_CONFIG_HOME").filter(|home| !home.is_empty()).map(PathBuf::from);
    let home = home.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".config")))?;
    Some(home.join("patroni").join("patronictl.yaml")).filter(|file| file.exists())
}

/// Returns the only file of this machine, or the only one of the named cluster, unless the options have a URL.
pub(crate) fn choose(options: &GlobalOptions, clusters: &[&String]) -> Option<PathBuf> {
    if options.dcs_url.iter().chain(&options.api_url).any(|url| !url.is_empty()) {
        return None;
    }
    let mut files = list(Path::new(DIRECTORY));
    if let [only] = &files[..] {
        return access(only, Access::READ_OK).is_ok().then(|| only.clone());
    }
    files.retain(|file| clusters == [&cluster_of(file)]);
    files.pop().filter(|_| files.is_empty())
}

/// Returns the end of a message about a missing configuration: why the only file of this machine was not taken.
pub(crate) fn hint() -> String {
    let file = list(Path::new(DIRECTORY)).pop();
    file.map(|it| format!("; run this command as a user who can read {}", it.display()))
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_of_nodes_count() {
        let dir = tempfile::tempdir().unwrap();
        let names =
            "main.yml main.ca.crt main.yml.bak main.route.yml main.local.yml example.yml route.yml";
        names.split(' ').for_each(|name| std::fs::write(dir.path().join(name), "").unwrap());
        assert_eq!(list(dir.path()), [dir.path().join("main.yml")]);
        assert!(list(&dir.path().join("missing")).is_empty());
    }
}

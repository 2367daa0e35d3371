//! A private copy of PostgreSQL in which `citus` is a harmless module, and an extension of plain SQL.

use crate::yaml;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Makes the copy in the new directory `root`, and returns the directory of its programs.
pub fn install(root: &Path) -> PathBuf {
    std::fs::create_dir(root).expect("a directory");
    // PostgreSQL looks for its other files relative to the real place of its program, so only those can be links.
    let programs = copy(root, "--bindir", "--dereference");
    let libraries = copy(root, "--pkglibdir", "--symbolic-link");
    let extensions = copy(root, "--sharedir", "--symbolic-link").join("extension");
    let (module, control) = (libraries.join("citus.so"), extensions.join("citus.control"));
    // Where the real extension is installed, these are links to its files.
    for link in [&module, &control] {
        let _ = std::fs::remove_file(link);
    }
    std::os::unix::fs::symlink("tcn.so", module).expect("a link");
    std::fs::write(control, "default_version = '0'\nschema = pg_catalog\n").expect("a file");
    std::fs::write(extensions.join("citus--0.sql"), include_str!("stand_in.sql")).expect("a file");
    programs
}

/// Copies the directory that `pg_config` names for `option` to the same path below `root`, and returns that path.
fn copy(root: &Path, option: &str, how: &str) -> PathBuf {
    let said = Command::new(Path::new(&yaml::bin_dir()).join("pg_config")).arg(option).output();
    let said = String::from_utf8(said.expect("pg_config runs").stdout).expect("a path in UTF-8");
    let source = said.trim();
    let status = Command::new("cp").args(["-r", "--parents", how, source]).arg(root).status();
    assert!(status.is_ok_and(|status| status.success()), "cp {source} {}", root.display());
    root.join(source.trim_start_matches('/'))
}

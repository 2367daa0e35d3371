//! Checks of the installation that need no server: the programs, and the place of the data directory. Each problem
//! is one line: what, where, what to do.

use hathi_config::{self as config, Local};
use std::path::{Path, PathBuf};

/// Checks that this user can write to the data directory, or to the nearest directory in which it
/// would be created.
pub fn check_data_dir(path: &Path) -> Option<String> {
    let path_text = path.display();
    let nearest = path.ancestors().find(|p| !p.as_os_str().is_empty() && p.exists());
    let nearest = nearest.unwrap_or_else(|| Path::new("."));
    if !nearest.is_dir() {
        let ancestor = nearest.display();
        return Some(format!("postgresql.data_dir {path_text}: {ancestor} is not a directory"));
    }
    use rustix::fs::Access;
    match rustix::fs::access(nearest, Access::WRITE_OK | Access::EXEC_OK) {
        Ok(()) => None,
        Err(error) => Some(format!(
            "postgresql.data_dir {path_text}: {} cannot be written by this user ({error}); change its \
             owner or postgresql.data_dir",
            nearest.display()
        )),
    }
}

/// Checks that the programs which hathi needs are installed.
pub fn check_binaries(local: &Local, settings: &config::Settings) -> Vec<String> {
    let mut needed = vec!["postgres", "initdb", "pg_controldata", "pg_basebackup"];
    if settings.postgresql.use_pg_rewind {
        needed.push("pg_rewind");
    }
    let advice = "install PostgreSQL or correct postgresql.bin_dir";
    let bin_dir = crate::PostgresSettings::from_config(local, settings).bin_dir;
    let missing = |program: &str| {
        let name = settings.postgresql.bin_name.get(program).map_or(program, String::as_str);
        match find(bin_dir.as_deref(), name) {
            Some(_) => None,
            None => Some(match &bin_dir {
                Some(dir) => format!(
                    "postgresql.bin_dir {}: there is no program {name}; {advice}",
                    dir.display()
                ),
                None => format!("the PATH has no program {name}; {advice}"),
            }),
        }
    };
    // One line for a wrong directory, not one for each missing program.
    needed.into_iter().find_map(missing).into_iter().collect()
}

/// True if this user may run the program of a script's command line. Blocks on the disk.
pub fn can_run(command: &str) -> bool {
    let words = shell_words::split(command).unwrap_or_default();
    words.first().and_then(|name| find(name.contains('/').then_some(Path::new("")), name)).is_some()
}

/// Returns the path of a program, if it exists and this user may run it.
fn find(bin_dir: Option<&Path>, name: &str) -> Option<PathBuf> {
    let runnable = |path: &PathBuf| {
        path.is_file() && rustix::fs::access(path, rustix::fs::Access::EXEC_OK).is_ok()
    };
    match bin_dir {
        Some(dir) => Some(dir.join(name)).filter(runnable),
        None => {
            let path = std::env::var_os("PATH")?;
            std::env::split_paths(&path).map(|dir| dir.join(name)).find(runnable)
        }
    }
}

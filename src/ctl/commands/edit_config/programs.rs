//! The operator's own programs: editor and pager.

use std::path::Path;

/// Returns the command line in this variable, split as a shell splits it, or else the first of these programs that is
/// installed.
pub fn find_program(variable: &str, others: &[&str]) -> Option<Vec<String>> {
    let value = std::env::var(variable).ok();
    let search = std::env::var_os("PATH").unwrap_or_default();
    let directories: Vec<_> = std::env::split_paths(&search).collect();
    let is_installed = |name: &str| directories.iter().any(|dir| dir.join(name).is_file());
    value.as_deref().and_then(split_command).or_else(|| {
        others.iter().find(|name| is_installed(name)).map(|name| vec![(*name).to_owned()])
    })
}

fn split_command(text: &str) -> Option<Vec<String>> {
    // `patronictl` takes the whole value as the name of a program, which may have spaces.
    if Path::new(text).is_file() {
        return Some(vec![text.to_owned()]);
    }
    shell_words::split(text).ok().filter(|split_command| !split_command.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_command_lines() {
        let split = |text: &str| split_command(text).map(|split_command| split_command.join("|"));
        assert_eq!(split("code --wait"), Some("code|--wait".into()));
        assert_eq!(split("'/opt/my editor/ed' -x"), Some("/opt/my editor/ed|-x".into()));
        assert_eq!((split(""), split("  "), split("a 'b")), (None, None, None));
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("my editor");
        std::fs::write(&path, "").unwrap();
        let path = path.display().to_string();
        assert_eq!(split(&path), Some(path.clone()));
    }
}

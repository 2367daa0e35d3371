//! Parses `postmaster.opts`, the command line of the last start.

/// Returns the `name=value` options of postmaster.opts: `--name=value` of an agent, and `-c name=value`, with which
/// Debian names the configuration file.
pub fn parse_options(text: &str) -> Vec<String> {
    let words = shell_words::split(text.trim()).unwrap_or_default();
    let mut words = words.iter();
    let mut options = Vec::new();
    while let Some(word) = words.next() {
        let option = match (word.strip_prefix("--"), word.strip_prefix("-c")) {
            (Some(option), _) => Some(option),
            (None, Some("")) => words.next().map(String::as_str),
            (None, option) => option,
        };
        if let Some((name, value)) = option.and_then(|option| option.split_once('=')) {
            options.push(format!("{}={value}", name.replace('-', "_")));
        }
    }
    options
}

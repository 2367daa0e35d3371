//! The difference of two configurations, as `patronictl` shows it: a unified difference of their YAML, in colour and
//! through a pager on a terminal.

use super::programs;
use crate::console::{Console, wants_colours};
use hathi_config::to_sorted_yaml;
use serde_json::{Map, Value};
use similar::TextDiff;
use std::io::IsTerminal;
use std::process::Stdio;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// Lines around a change.
const CONTEXT: usize = 3;

/// Shows what changes.
pub async fn print_difference(
    console: &Console,
    before: &Map<String, Value>,
    after: &Map<String, Value>,
) {
    let yaml = |document: &Map<String, Value>| to_sorted_yaml(&Value::Object(document.clone()));
    let lines = unified_diff(&yaml(before), &yaml(after));
    if console.is_json() || !std::io::stdout().is_terminal() {
        return console.print_line(lines.join("\n"));
    }
    let lines: Vec<_> =
        if wants_colours() { lines.iter().map(colour_line).collect() } else { lines };
    let text = lines.join("\n");
    let (_, rows) = crossterm::terminal::size().unwrap_or((80, 24));
    let is_long = lines.len() >= usize::from(rows);
    // A pager is a convenience: without one the terminal scrolls.
    if !is_long || run_pager(console, &text).await.is_err() {
        console.print(&(text + "\n"));
    }
}

fn colour_line(line: &String) -> String {
    let colour = match line.as_bytes().first() {
        _ if line == "--- " || line == "+++ " => 33,
        Some(b'@') => 34,
        Some(b'-') => 31,
        Some(b'+') => 32,
        _ => return line.clone(),
    };
    format!("\x1b[{colour}m{line}\x1b[0m")
}

/// Shows the text in `PAGER`, `less` or `more` until the operator leaves it.
async fn run_pager(console: &Console, text: &str) -> std::io::Result<()> {
    let words = programs::find_program("PAGER", &["less", "more"]);
    let Some((program, arguments)) = words.as_deref().and_then(<[String]>::split_first) else {
        return Err(std::io::ErrorKind::NotFound.into());
    };
    let _released = console.release_terminal();
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::piped()).kill_on_drop(true);
    if std::env::var_os("LESS").is_none() {
        // Colours stay, and the text is still there afterwards.
        command.env("LESS", "FRX");
    }
    let mut pager = command.spawn()?;
    if let Some(mut input) = pager.stdin.take() {
        // The operator may leave before the end.
        let _ = input.write_all(format!("{text}\n").as_bytes()).await;
    }
    pager.wait().await.map(|_| ())
}

/// Returns the lines of a unified difference with the headers `--- ` and `+++ `; none for equal texts.
fn unified_diff(old: &str, new: &str) -> Vec<String> {
    let difference = TextDiff::from_lines(old, new);
    let text = difference.unified_diff().context_radius(CONTEXT).header("", "").to_string();
    text.lines().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn difference(old: &str, new: &str) -> String {
        let lines =
            |text: &str| text.split_whitespace().flat_map(|word| [word, "\n"]).collect::<String>();
        unified_diff(&lines(old), &lines(new)).join("\n")
    }

    /// Python's `difflib.unified_diff` gives these texts.
    #[test]
    fn differences_are_those_of_python() {
        assert_eq!(difference("a b", "a b"), "");
        assert_eq!(
            difference("a b c d e f g h", "a b c d e f g x"),
            "--- \n+++ \n@@ -5,4 +5,4 @@\n e\n f\n g\n-h\n+x"
        );
        assert_eq!(difference("", "a"), "--- \n+++ \n@@ -0,0 +1 @@\n+a");
        assert_eq!(difference("a b c", "x"), "--- \n+++ \n@@ -1,3 +1 @@\n-a\n-b\n-c\n+x");
        // Six equal lines between two changes stay in one part, seven do not.
        assert_eq!(difference("a 1 2 3 4 5 6 b", "c 1 2 3 4 5 6 d").matches("@@ ").count(), 1);
        assert_eq!(
            difference("a 1 2 3 4 5 6 7 b", "c 1 2 3 4 5 6 7 d"),
            "--- \n+++ \n@@ -1,4 +1,4 @@\n-a\n+c\n 1\n 2\n 3\n@@ -6,4 +6,4 @@\n 5\n 6\n 7\n-b\n+d"
        );
        // Removed lines stand before added ones.
        assert_eq!(
            difference("a p q t", "a n m p q w u"),
            "--- \n+++ \n@@ -1,4 +1,7 @@\n a\n+n\n+m\n p\n q\n-t\n+w\n+u"
        );
    }
}

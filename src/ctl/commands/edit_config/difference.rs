//! The difference of two configurations, as `patronictl` shows it: a unified difference of their YAML, in colour and
//! through a pager on a terminal. (CTL-216, CTL-307)

use super::programs;
use crate::console::{Console, wants_colours};
use hathi_config::to_sorted_yaml;
use serde_json::{Map, Value};
use std::io::IsTerminal;
use std::process::Stdio;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// Lines around a change.
const CONTEXT: usize = 3;

/// Shows what changes.
pub async fn show(console: &Console, before: &Map<String, Value>, after: &Map<String, Value>) {
    let yaml = |document: &Map<String, Value>| to_sorted_yaml(&Value::Object(document.clone()));
    let lines = unified(&yaml(before), &yaml(after));
    if console.is_json() || !std::io::stdout().is_terminal() {
        return console.print_line(lines.join("\n"));
    }
    let shown: Vec<_> = if wants_colours() { lines.iter().map(coloured).collect() } else { lines };
    let text = shown.join("\n");
    let (_, rows) = crossterm::terminal::size().unwrap_or((80, 24));
    let is_long = shown.len() >= usize::from(rows);
    // A pager is a convenience: without one the terminal scrolls.
    if !is_long || page(console, &text).await.is_err() {
        console.print_line(text);
    }
}

fn coloured(line: &String) -> String {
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
async fn page(console: &Console, text: &str) -> std::io::Result<()> {
    let words = programs::chosen("PAGER", &["less", "more"]);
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

/// A line of a difference, and how many lines of both texts stand before it.
struct DifferenceLine<'a> {
    sign: char,
    text: &'a str,
    old: usize,
    new: usize,
}

/// Returns the lines of a unified difference with the headers `--- ` and `+++ `; none for equal texts.
fn unified(old: &str, new: &str) -> Vec<String> {
    let (old, new): (Vec<&str>, Vec<&str>) = (old.lines().collect(), new.lines().collect());
    let lines = compared(&old, &new);
    let changed = lines.iter().enumerate().filter(|(_, line)| line.sign != ' ').map(|(at, _)| at);
    let mut parts: Vec<(usize, usize)> = Vec::new();
    for at in changed {
        match parts.last_mut() {
            Some((_, last)) if at - *last <= 2 * CONTEXT + 1 => *last = at,
            _ => parts.push((at, at)),
        }
    }
    let mut out = Vec::new();
    if !parts.is_empty() {
        out.extend(["--- ".to_owned(), "+++ ".to_owned()]);
    }
    for (first, last) in parts {
        let part = &lines[first.saturating_sub(CONTEXT)..(last + CONTEXT + 1).min(lines.len())];
        let range = |start: usize, other: char| {
            let length = part.iter().filter(|line| line.sign != other).count();
            match length {
                0 => format!("{start},0"),
                1 => (start + 1).to_string(),
                _ => format!("{},{length}", start + 1),
            }
        };
        let (old, new) = part.first().map_or((0, 0), |line| (line.old, line.new));
        out.push(format!("@@ -{} +{} @@", range(old, '+'), range(new, '-')));
        out.extend(part.iter().map(|line| format!("{}{}", line.sign, line.text)));
    }
    out
}

/// Compares line by line. What is common are the longest equal blocks, and the same again before and after each: the
/// rule of Python's `difflib`, so that the result is that of `patronictl`.
fn compared<'a>(old: &[&'a str], new: &[&'a str]) -> Vec<DifferenceLine<'a>> {
    let mut blocks = Vec::new();
    let mut open = vec![(0, old.len(), 0, new.len())];
    while let Some((old_from, old_to, new_from, new_to)) = open.pop() {
        let (at_old, at_new, length) =
            longest_block(&old[old_from..old_to], &new[new_from..new_to]);
        if length > 0 {
            let (at_old, at_new) = (old_from + at_old, new_from + at_new);
            blocks.push((at_old, at_new, length));
            open.push((old_from, at_old, new_from, at_new));
            open.push((at_old + length, old_to, at_new + length, new_to));
        }
    }
    blocks.sort_unstable();
    blocks.push((old.len(), new.len(), 0));
    let mut lines = Vec::new();
    let (mut at_old, mut at_new) = (0, 0);
    for (block_old, block_new, length) in blocks {
        while at_old < block_old {
            lines.push(DifferenceLine { sign: '-', text: old[at_old], old: at_old, new: at_new });
            at_old += 1;
        }
        while at_new < block_new {
            lines.push(DifferenceLine { sign: '+', text: new[at_new], old: at_old, new: at_new });
            at_new += 1;
        }
        for _ in 0..length {
            lines.push(DifferenceLine { sign: ' ', text: old[at_old], old: at_old, new: at_new });
            at_old += 1;
            at_new += 1;
        }
    }
    lines
}

/// Returns the first of the longest blocks of equal lines: its place in both texts, and its length.
fn longest_block(old: &[&str], new: &[&str]) -> (usize, usize, usize) {
    let mut best = (0, 0, 0);
    // The length of the block that ends at each line of `new` and at the line of `old` before this one.
    let mut before = vec![0; new.len() + 1];
    for (at_old, wanted) in old.iter().enumerate() {
        let mut lengths = vec![0; new.len() + 1];
        for (at_new, line) in new.iter().enumerate() {
            if line != wanted {
                continue;
            }
            let length = before[at_new] + 1;
            lengths[at_new + 1] = length;
            if length > best.2 {
                best = (at_old + 1 - length, at_new + 1 - length, length);
            }
        }
        before = lengths;
    }
    best
}

#[cfg(test)]
mod tests {
    use super::*;

    fn difference(old: &str, new: &str) -> String {
        unified(&old.replace(' ', "\n"), &new.replace(' ', "\n")).join("\n")
    }

    /// Proves CTL-216. Python's `difflib.unified_diff` gives these texts.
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
        assert_eq!(
            difference("x a b x a b c", "a b c x"),
            "--- \n+++ \n@@ -1,7 +1,4 @@\n-x\n-a\n-b\n-x\n a\n b\n c\n+x"
        );
    }

    proptest::proptest! {
        /// Both texts can be read back from the lines.
        #[test]
        fn no_line_is_lost(old in "[abc\n]{0,30}", new in "[abc\n]{0,30}") {
            let (old, new): (Vec<&str>, Vec<&str>) = (old.lines().collect(), new.lines().collect());
            let lines = compared(&old, &new);
            let without = |sign| {
                let kept = lines.iter().filter(move |line| line.sign != sign);
                kept.map(|line| line.text).collect::<Vec<_>>()
            };
            proptest::prop_assert_eq!(without('+'), old);
            proptest::prop_assert_eq!(without('-'), new);
        }
    }
}

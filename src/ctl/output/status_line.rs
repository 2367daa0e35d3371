//! A line below all others that changes in place, while a command waits. Only people see it: it needs a terminal.

use crate::console::Console;
use rustix::termios::tcgetwinsize;
use std::io::{IsTerminal, Write, stderr};
use unicode_width::UnicodeWidthChar;

/// The line. It vanishes when this is dropped.
#[derive(Debug)]
pub struct StatusLine {
    /// False without a terminal, and with `--json`.
    is_visible: bool,
    text: String,
}

impl StatusLine {
    pub fn new(console: &Console) -> Self {
        let is_plain = std::env::var_os("TERM").is_none_or(|terminal| terminal == "dumb");
        let is_visible = stderr().is_terminal() && !console.is_json() && !is_plain;
        Self { is_visible, text: String::new() }
    }

    /// Shows this text in place of the last one. What the terminal is too narrow for is cut off.
    pub fn show(&mut self, text: String) {
        if text != self.text {
            // A terminal without a size reports 0 columns.
            let width = tcgetwinsize(stderr()).ok().map(|size| usize::from(size.ws_col));
            let width = width.filter(|width| *width > 0).unwrap_or(80);
            self.draw(truncate_to_width(&text, width - 1));
            self.text = text;
        }
    }

    /// Removes the text. Call this before anything else is printed.
    pub fn clear(&mut self) {
        if !std::mem::take(&mut self.text).is_empty() {
            self.draw("");
        }
    }

    fn draw(&self, text: &str) {
        if self.is_visible {
            // A terminal that is gone has no reader.
            let _ = write!(stderr(), "\r\x1b[K{}", crate::console::escape_controls(text));
        }
    }
}

impl Drop for StatusLine {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Returns the beginning of the text that fits into so many columns.
fn truncate_to_width(text: &str, width: usize) -> &str {
    let mut used = 0;
    let end = text.char_indices().find(|(_, c)| {
        used += c.width().unwrap_or(0);
        used > width
    });
    end.map_or(text, |(at, _)| &text[..at])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_text_is_cut_at_a_column() {
        for (text, width, expected) in [
            ("copy", 4, "copy"),
            ("copy", 3, "cop"),
            ("コピー", 5, "コピ"),
            ("é", 1, "é"),
            ("", 0, ""),
        ] {
            assert_eq!(truncate_to_width(text, width), expected, "{text} in {width}");
        }
    }
}

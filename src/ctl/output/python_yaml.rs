//! YAML as Python's PyYAML writes it: block style, sorted keys, a width of 200 columns, Unicode as it is. (CTL-033)
//!
//! Operators compare and edit this text, and scripts read it, so that each quote and each fold counts.

use hathi_config::{is_plain_text, python_text};
use serde_json::{Map, Value};

/// Length of a line after which text is folded at its next space.
const WIDTH: usize = 200;
/// Length from which a key stands on a line of its own. PyYAML counts the five letters of a tag that it does not write.
const LONG_KEY: usize = 128 - 5;

/// Writes a document, which ends with a new line.
pub fn python_yaml(document: &Value) -> String {
    YamlWriter::new(WIDTH).document(document, false)
}

/// Writes a document in flow style: `{a: b, c: [d]}`. It has one line unless it is longer than `width`.
pub fn python_yaml_flow(document: &Value, width: Option<usize>) -> String {
    let mut text = YamlWriter::new(width.unwrap_or(usize::MAX)).document(document, true);
    text.truncate(text.trim_end().len());
    text
}

/// How a text is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Quotes {
    None,
    Single,
    Double,
}

/// Where a text stands, which decides what it may look like.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct TextPlace {
    /// Between `[` and `]`, or `{` and `}`.
    in_flow: bool,
    /// Before a colon on the same line, where it cannot be folded.
    is_key: bool,
    /// Indentation of the next line, if the text is folded.
    indent: usize,
}

/// The text so far, and what decides about the next space or line.
struct YamlWriter {
    out: String,
    width: usize,
    /// Number of characters in the current line.
    column: usize,
    /// The next token needs no space before it.
    is_separated: bool,
    /// The line holds only indentation, `-`, `?` and `:`, so that a collection may begin in it.
    is_open: bool,
}

impl YamlWriter {
    fn new(width: usize) -> Self {
        Self { out: String::new(), width, column: 0, is_separated: true, is_open: true }
    }

    fn document(mut self, document: &Value, in_flow: bool) -> String {
        self.node(document, None, false, in_flow);
        self.line(0);
        let is_collection = document.is_object() || document.is_array();
        if !is_collection && !self.out.starts_with(['\'', '"']) {
            // Tells that nothing follows a text without quotes.
            self.out.push_str("...\n");
        }
        self.out
    }

    /// Writes a value. `outer` is the indentation of the collection around it, `of_key` tells that the value belongs
    /// to a key.
    fn node(&mut self, value: &Value, outer: Option<usize>, of_key: bool, in_flow: bool) {
        let inner = outer.map_or(0, |outer| outer + 2);
        let flow_inner = outer.map_or(2, |outer| outer + 2);
        match value {
            Value::Object(map) if in_flow || map.is_empty() => self.flow_mapping(map, flow_inner),
            Value::Array(items) if in_flow || items.is_empty() => {
                self.flow_sequence(items, flow_inner);
            }
            Value::Object(map) => self.block_mapping(map, inner),
            Value::Array(items) => {
                // The items of `key:` stand below the key itself.
                let indent = outer.filter(|_| of_key && !self.is_open).unwrap_or(inner);
                self.block_sequence(items, indent);
            }
            Value::String(text) => {
                // A text of its own is no part of a flow.
                let in_flow = in_flow && outer.is_some();
                self.text(text, TextPlace { in_flow, is_key: false, indent: flow_inner });
            }
            Value::Null => self.plain("null", flow_inner, false),
            Value::Bool(_) => self.plain(&value.to_string(), flow_inner, false),
            Value::Number(_) => {
                let number = python_text(value);
                // YAML 1.1 knows no exponent without a point.
                let number = match number.split_once('e') {
                    Some((digits, exponent)) if !digits.contains('.') => {
                        format!("{digits}.0e{exponent}")
                    }
                    Some(_) | None => number,
                };
                self.plain(&number, flow_inner, false);
            }
        }
    }

    fn block_sequence(&mut self, items: &[Value], indent: usize) {
        for item in items {
            self.line(indent);
            self.block_mark('-');
            self.node(item, Some(indent), false, false);
        }
    }

    fn block_mapping(&mut self, map: &Map<String, Value>, indent: usize) {
        for (key, value) in sorted(map) {
            self.line(indent);
            if fits_before_colon(key) {
                self.text(key, TextPlace { in_flow: false, is_key: true, indent: indent + 2 });
                self.mark(':', false);
            } else {
                self.block_mark('?');
                self.text(key, TextPlace { in_flow: false, is_key: false, indent: indent + 2 });
                self.line(indent);
                self.block_mark(':');
            }
            self.node(value, Some(indent), true, false);
        }
    }

    fn flow_sequence(&mut self, items: &[Value], indent: usize) {
        self.mark('[', true);
        for (at, item) in items.iter().enumerate() {
            self.next_in_flow(at, indent);
            self.node(item, Some(indent), false, true);
        }
        self.mark(']', false);
    }

    fn flow_mapping(&mut self, map: &Map<String, Value>, indent: usize) {
        self.mark('{', true);
        for (at, (key, value)) in sorted(map).into_iter().enumerate() {
            self.next_in_flow(at, indent);
            if fits_before_colon(key) {
                self.text(key, TextPlace { in_flow: true, is_key: true, indent: indent + 2 });
                self.mark(':', false);
            } else {
                self.mark('?', true);
                self.text(key, TextPlace { in_flow: true, is_key: false, indent: indent + 2 });
                self.fold_long_line(indent);
                self.mark(':', true);
            }
            self.node(value, Some(indent), true, true);
        }
        self.mark('}', false);
    }

    fn next_in_flow(&mut self, at: usize, indent: usize) {
        if at > 0 {
            self.mark(',', false);
        }
        self.fold_long_line(indent);
    }

    fn fold_long_line(&mut self, indent: usize) {
        if self.column > self.width {
            self.line(indent);
        }
    }

    /// Begins a line with this indentation, unless the current one can be used.
    fn line(&mut self, indent: usize) {
        let is_past = self.column > indent || (self.column == indent && !self.is_separated);
        if !self.is_open || is_past {
            self.new_line('\n');
        }
        if self.column < indent {
            self.put(&" ".repeat(indent - self.column));
            self.is_separated = true;
        }
    }

    fn new_line(&mut self, with: char) {
        self.out.push(with);
        self.column = 0;
        self.is_separated = true;
        self.is_open = true;
    }

    fn put(&mut self, text: &str) {
        self.out.push_str(text);
        self.column += text.chars().count();
    }

    /// Writes a character of YAML's own. `spaced` tells that a space must stand before it.
    fn mark(&mut self, mark: char, spaced: bool) {
        if spaced && !self.is_separated {
            self.put(" ");
        }
        self.put(mark.encode_utf8(&mut [0; 4]));
        self.is_separated = matches!(mark, '[' | '{');
        self.is_open = false;
    }

    /// Writes `-`, `?` or `:`, behind which a collection may begin in the same line.
    fn block_mark(&mut self, mark: char) {
        let is_open = self.is_open;
        self.mark(mark, true);
        self.is_open = is_open;
    }

    fn text(&mut self, text: &str, place: TextPlace) {
        let may_fold = !place.is_key;
        match quotes(text, place) {
            Quotes::None => self.plain(text, place.indent, may_fold),
            Quotes::Single => {
                self.mark('\'', true);
                self.words(&text.replace('\'', "''"), place.indent, may_fold);
                self.mark('\'', false);
            }
            Quotes::Double => {
                self.mark('"', true);
                self.escaped(text, place.indent, may_fold);
                self.mark('"', false);
            }
        }
    }

    fn plain(&mut self, text: &str, indent: usize, may_fold: bool) {
        if !self.is_separated {
            self.put(" ");
        }
        self.words(text, indent, may_fold);
        self.is_separated = false;
        self.is_open = false;
    }

    /// Writes text in which a new line stands for a space, and an empty line for a new line.
    fn words(&mut self, text: &str, indent: usize, may_fold: bool) {
        let kind = |c: char| (c == ' ', is_break(c));
        let chars: Vec<char> = text.chars().collect();
        let mut end = 0;
        for run in chars.chunk_by(|one, next| kind(*one) == kind(*next)) {
            let is_inside = end > 0 && end + run.len() < chars.len();
            end += run.len();
            match run {
                [' '] if may_fold && is_inside && self.column > self.width => self.line(indent),
                [first, ..] if is_break(*first) => {
                    if *first == '\n' {
                        self.new_line('\n');
                    }
                    for with in run {
                        self.new_line(*with);
                    }
                    self.line(indent);
                }
                _ => self.put(&run.iter().collect::<String>()),
            }
        }
    }

    /// Writes the inside of double quotes. A backslash ends a folded line, and another one keeps a space after it.
    fn escaped(&mut self, text: &str, indent: usize, may_fold: bool) {
        let chars: Vec<char> = text.chars().collect();
        // Characters that are not written yet: a line is folded before the word that makes it too long.
        let mut word = String::new();
        let mut length = 0;
        for (at, c) in chars.iter().enumerate() {
            let escape = escape(*c);
            let was_empty = word.is_empty();
            if let Some(escape) = &escape {
                self.put(&word);
                self.put(escape);
                word.clear();
                length = 0;
            }
            let is_inside = at > 0 && at + 1 < chars.len();
            let may_end = *c == ' ' || escape.is_some() || was_empty;
            // PyYAML does not count the last character of an escape.
            let column = self.column + length - usize::from(escape.is_some());
            if may_fold && is_inside && may_end && column > self.width {
                self.put(&word);
                word.clear();
                length = 0;
                self.put("\\");
                self.line(indent);
                self.is_separated = false;
                self.is_open = false;
                let next = if escape.is_some() { chars.get(at + 1) } else { Some(c) };
                if next == Some(&' ') {
                    self.put("\\");
                }
            }
            if escape.is_none() {
                word.push(*c);
                length += 1;
            }
        }
        self.put(&word);
    }
}

/// Returns the entries in the order of their keys.
fn sorted(map: &Map<String, Value>) -> Vec<(&String, &Value)> {
    let mut entries: Vec<_> = map.iter().collect();
    entries.sort_by_key(|(key, _)| *key);
    entries
}

fn fits_before_colon(key: &str) -> bool {
    !key.is_empty() && !key.contains(is_break) && key.chars().count() < LONG_KEY
}

fn is_break(c: char) -> bool {
    matches!(c, '\n' | '\u{85}' | '\u{2028}' | '\u{2029}')
}

/// Returns whether a character can stand in a text without being escaped. A tab cannot.
fn is_printable(c: char) -> bool {
    match c {
        '\u{FEFF}' => false,
        '\n' | ' '..='~' | '\u{85}' | '\u{A0}'..='\u{FFFD}' => true,
        other => ('\u{10000}'..'\u{10FFFF}').contains(&other),
    }
}

/// Chooses the quotes: none if the text then means itself, single ones if nothing has to be escaped.
fn quotes(text: &str, place: TextPlace) -> Quotes {
    let is_ragged = text
        .chars()
        .zip(text.chars().skip(1))
        .any(|(one, next)| (one == ' ' && is_break(next)) || (is_break(one) && next == ' '));
    let has_break = text.contains(is_break);
    if is_ragged || !text.chars().all(is_printable) || (has_break && place.is_key) {
        return Quotes::Double;
    }
    let is_bare = !has_break && !text.starts_with(' ') && !text.ends_with(' ');
    if is_bare && !has_indicator(text, place.in_flow) && is_plain_text(text) {
        Quotes::None
    } else {
        Quotes::Single
    }
}

/// Returns whether a part of the text would be read as YAML's own.
fn has_indicator(text: &str, in_flow: bool) -> bool {
    let ends = |rest: &str| rest.is_empty() || rest.starts_with(' ');
    let Some(first) = text.chars().next() else { return false };
    let rest = &text[first.len_utf8()..];
    let at_start = match first {
        '#' | ',' | '[' | ']' | '{' | '}' | '&' | '*' | '!' | '|' | '>' | '\'' | '"' | '%'
        | '@' | '`' => true,
        '?' | ':' => in_flow || ends(rest),
        '-' => ends(rest) || text.starts_with("---"),
        '.' => text.starts_with("..."),
        _ => false,
    };
    let colon = |(at, _): (usize, &str)| ends(&rest[at + 1..]);
    at_start
        || text.contains(" #")
        || rest.match_indices(':').any(colon)
        || (in_flow && rest.contains([',', '?', '[', ']', '{', '}', ':']))
}

/// Returns how double quotes show a character; `None`: as it is.
fn escape(c: char) -> Option<String> {
    let letter = match c {
        '"' | '\\' => c,
        '\0' => '0',
        '\u{7}' => 'a',
        '\u{8}' => 'b',
        '\t' => 't',
        '\n' => 'n',
        '\u{B}' => 'v',
        '\u{C}' => 'f',
        '\r' => 'r',
        '\u{1B}' => 'e',
        '\u{85}' => 'N',
        '\u{2028}' => 'L',
        '\u{2029}' => 'P',
        ' '..='~' => return None,
        '\u{FEFF}' => return Some("\\uFEFF".to_owned()),
        '\u{A0}'..='\u{FFFD}' => return None,
        other => {
            let code = u32::from(other);
            return Some(match code {
                0..=0xFF => format!("\\x{code:02X}"),
                0x100..=0xFFFF => format!("\\u{code:04X}"),
                _ => format!("\\U{code:08X}"),
            });
        }
    };
    Some(format!("\\{letter}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves CTL-033, CTL-065: each row of pyyaml_output.json is a value, what PyYAML 6 writes in block style, and
    /// what it writes in flow style. (`safe_dump(value, default_flow_style=…, allow_unicode=True, width=200)`)
    #[test]
    fn every_value_is_written_as_pyyaml_does() {
        let rows: Vec<(Value, String, String)> =
            serde_json::from_str(include_str!("golden/pyyaml_output.json")).unwrap();
        assert!(rows.len() > 200);
        let mut wrong = Vec::new();
        for (value, block, flow) in rows {
            let written = python_yaml(&value);
            if written != block {
                wrong.push(format!("{value}\nhere:\n{written}\nPyYAML:\n{block}"));
            }
            let written = python_yaml_flow(&value, Some(WIDTH));
            if written != flow.trim_end() {
                wrong.push(format!("{value} in flow style\nhere:\n{written}\nPyYAML:\n{flow}"));
            }
        }
        assert!(
            wrong.is_empty(),
            "{} differ\n{}",
            wrong.len(),
            wrong[..wrong.len().min(20)].join("\n")
        );
    }
}

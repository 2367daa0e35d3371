//! Writes a document as YAML that every YAML parser reads back unchanged.
//!
//! Ordinary documents look as PyYAML writes them, because scripts read the output of `patronictl` line by line. Unlike
//! PyYAML, this writer never folds a line.

use super::python_text;
use super::yaml::is_plain_text;
use serde_json::{Map, Value};

/// Parsers look no further than 1024 characters for the colon of a key, so a longer key needs the form `? key`.
const MAX_IMPLICIT_KEY: usize = 1000;

/// Writes block style, with the keys in their present order.
pub fn to_yaml(document: &Map<String, Value>) -> String {
    join_lines(&mapping_lines(document))
}

/// Writes block style with sorted keys, as `patronictl` does.
pub fn to_sorted_yaml(document: &Value) -> String {
    join_lines(&block_lines(&with_sorted_keys(document)))
}

/// Writes one line in flow style with sorted keys: `{a: b, c: [d]}`.
pub fn to_flow_yaml(document: &Value) -> String {
    inline(&with_sorted_keys(document), true)
}

fn with_sorted_keys(document: &Value) -> Value {
    let mut document = document.clone();
    document.sort_all_objects();
    document
}

fn join_lines(lines: &[String]) -> String {
    lines.iter().flat_map(|line| [line, "\n"]).collect()
}

fn block_lines(value: &Value) -> Vec<String> {
    match value {
        Value::Object(map) if !map.is_empty() => mapping_lines(map),
        Value::Array(items) if !items.is_empty() => {
            let lines = items.iter().flat_map(|item| block_lines(item).into_iter().enumerate());
            lines.map(|(at, line)| format!("{} {line}", if at == 0 { '-' } else { ' ' })).collect()
        }
        _ => vec![inline(value, false)],
    }
}

fn mapping_lines(map: &Map<String, Value>) -> Vec<String> {
    let mut lines = Vec::new();
    for (key, value) in map {
        let mut key = text(key);
        if key.len() > MAX_IMPLICIT_KEY {
            lines.push(format!("? {}", std::mem::take(&mut key)));
        }
        let indent = match value {
            Value::Object(map) if !map.is_empty() => "  ",
            Value::Array(items) if !items.is_empty() => "",
            _ => {
                lines.push(format!("{key}: {}", inline(value, false)));
                continue;
            }
        };
        lines.push(format!("{key}:"));
        lines.extend(block_lines(value).iter().map(|line| format!("{indent}{line}")));
    }
    lines
}

/// Writes a value in one line. `in_flow` is true between brackets or braces, where more characters are syntax.
fn inline(value: &Value, in_flow: bool) -> String {
    match value {
        Value::Object(map) => {
            let entries = map.iter().map(|(key, value)| {
                format!("{}: {}", quote_if_needed(key, true), inline(value, true))
            });
            format!("{{{}}}", entries.collect::<Vec<_>>().join(", "))
        }
        Value::Array(items) => {
            let items = items.iter().map(|item| inline(item, true));
            format!("[{}]", items.collect::<Vec<_>>().join(", "))
        }
        Value::String(text) => quote_if_needed(text, in_flow),
        // YAML 1.1 reads an exponent only after a point, and only with its sign.
        Value::Number(_) => match python_text(value) {
            number if number.contains('.') => number,
            number => number.replace('e', ".0e"),
        },
        Value::Null | Value::Bool(_) => value.to_string(),
    }
}

/// Writes a scalar, in quotes if it would be read as another value without them.
pub(super) fn text(text: &str) -> String {
    quote_if_needed(text, false)
}

fn quote_if_needed(text: &str, in_flow: bool) -> String {
    if text.contains(needs_escape) {
        // A JSON string is a double-quoted YAML scalar, but JSON escapes fewer characters.
        let json = Value::from(text).to_string();
        let escape = |c: char| {
            if needs_escape(c) { format!("\\u{:04X}", u32::from(c)) } else { c.to_string() }
        };
        json.chars().map(escape).collect()
    } else if has_syntax(text, in_flow) || !is_plain_text(text) || is_number_in_yaml_1_2(text) {
        format!("'{}'", text.replace('\'', "''"))
    } else {
        text.to_owned()
    }
}

/// Returns whether parsers refuse the character, or read it as white space or as the end of a line.
fn needs_escape(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}' | '\u{2029}' | '\u{FEFF}' | '\u{FFFE}' | '\u{FFFF}')
}

/// Returns whether a part of the text would be read as YAML's own syntax, or would be trimmed.
fn has_syntax(text: &str, in_flow: bool) -> bool {
    text.starts_with(|c| " #,[]{}&*!|>'\"%@`?:".contains(c))
        || ["- ", "---", "..."].iter().any(|start| text.starts_with(start))
        || text.ends_with([' ', ':'])
        || text == "-"
        || text.contains(" #")
        || text.contains(": ")
        || (in_flow && (text.contains([',', '?', '[', ']', '{', '}', ':']) || text.ends_with(" -")))
}

/// Detects `1e3`, `08` and `0o10`, which are text for PyYAML and numbers for newer parsers.
fn is_number_in_yaml_1_2(text: &str) -> bool {
    let digits = text.strip_prefix("0o").unwrap_or(text);
    digits.contains(|c: char| c.is_ascii_digit()) && digits.parse::<f64>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse_yaml;
    use proptest::prelude::*;
    use serde_json::json;

    fn read(text: &str) -> Value {
        parse_yaml("", text).unwrap_or_else(|fault| panic!("{fault:?} in\n{text}"))
    }

    /// The values of pyyaml_output.json, with what PyYAML 6 writes for each in block style and in flow style.
    fn pyyaml_rows() -> Vec<(Value, String, String)> {
        serde_json::from_str(include_str!("golden/pyyaml_output.json")).unwrap()
    }

    #[test]
    fn what_is_written_reads_back() {
        let document = json!({
            "a": "on", "b": true, "c": "12:30", "d": ["x: y", ["n"], {"k": 1, "l": [2]}], "e": {},
            "f": [], "g": null, "h": 1.5, "i": "", "2021-01-01": "a # b", "j": "l1\nl2\t", "k": "é",
            "l": [1e16, 1e-7, "1e3", "010"], "<<": {"m": 1}, "n".repeat(2000): [1], "o".repeat(2000): {"p": 1}
        });
        assert_eq!(read(&to_yaml(document.as_object().unwrap())), document);
        for (value, _, _) in pyyaml_rows() {
            assert_eq!(read(&to_sorted_yaml(&value)), value);
        }
    }

    /// The exceptions are long or unusual values, and text that YAML 1.2 reads as a number.
    #[test]
    fn ordinary_documents_look_as_pyyaml_writes_them() {
        fn may_differ(value: &Value) -> bool {
            let is_unusual = |text: &str| {
                text.len() > 100
                    || text.contains(needs_escape)
                    || text.starts_with(['?', ':'])
                    || text.ends_with(" -")
                    || text.contains(char::MAX)
                    || is_number_in_yaml_1_2(text)
            };
            match value {
                Value::String(text) => is_unusual(text),
                Value::Array(items) => items.len() > 15 || items.iter().any(may_differ),
                Value::Object(map) => map
                    .iter()
                    .any(|(key, value)| key.is_empty() || is_unusual(key) || may_differ(value)),
                _ => false,
            }
        }
        let mut rows = pyyaml_rows();
        rows.retain(|(value, _, _)| (value.is_object() || value.is_array()) && !may_differ(value));
        assert!(rows.len() > 200, "{}", rows.len());
        for (value, block, flow) in rows {
            assert_eq!(to_sorted_yaml(&value), block);
            if flow.len() < 200 {
                assert_eq!(to_flow_yaml(&value), flow.trim_end());
            }
        }
        let long = "word ".repeat(60) + "end";
        assert_eq!(
            to_sorted_yaml(&json!({"d": long, "c": "::1", "b": "1e3", "a": "x\ny"})),
            format!("a: \"x\\ny\"\nb: '1e3'\nc: '::1'\nd: {long}\n")
        );
    }

    proptest! {
        #[test]
        fn any_text_reads_back(key in "[ -~]{0,12}", text in "[ -~\n\t]{0,20}|[-?:# 0-9e.a]{0,5}|(?s:.){0,5}") {
            let document = json!({key: [text]});
            prop_assert_eq!(&read(&to_sorted_yaml(&document)), &document);
            prop_assert_eq!(read(&to_flow_yaml(&document)), document);
        }
    }
}

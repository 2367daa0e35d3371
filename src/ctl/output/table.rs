//! Rows and columns, and the formats in which they are printed.

use super::{Format, python_json};
use crate::console::{Console, escape_controls};
use hathi_config::{python_text, to_sorted_yaml};
use serde_json::{Map, Value};
use std::fmt::Write;
use unicode_width::UnicodeWidthStr;

/// Distance of the tab stops in a pretty table.
const TAB: usize = 8;

/// Where the text of a column stands in a pretty table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Align {
    #[default]
    Left,
    Right,
}

/// A column: its title, and its side.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    pub title: String,
    align: Align,
}

impl Column {
    /// Makes a column whose text stands at the left.
    pub fn left(title: impl Into<String>) -> Self {
        Self { title: title.into(), align: Align::Left }
    }

    /// Makes a column whose text stands at the right.
    pub fn right(title: impl Into<String>) -> Self {
        Self { title: title.into(), align: Align::Right }
    }
}

/// A result of rows and columns.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Table {
    /// Shown in the first rule of a pretty table: ` Cluster: batman (7277694203142172922) `. With a title, JSON and
    /// YAML leave out empty values.
    pub title: Option<String>,
    pub columns: Vec<Column>,
    /// One value a column. `Null` is no value.
    pub rows: Vec<Vec<Value>>,
    /// What separates the values of TSV; a tab unless given.
    pub delimiter: Option<String>,
}

impl Table {
    /// Prints the table. With `--json` it prints nothing: the command puts [`Table::records`] into the document.
    pub fn print(&self, console: &Console, format: Format) {
        match format {
            _ if console.is_json() => {}
            // The delimiter may be a control character.
            Format::Tsv => console.print(&(self.tsv() + "\n")),
            _ => console.print_line(self.text(format)),
        }
    }

    /// Returns what [`Table::print`] prints, without the last end of line.
    pub fn text(&self, format: Format) -> String {
        match format {
            Format::Pretty => self.pretty(),
            Format::Tsv => self.tsv(),
            Format::Json | Format::JsonFull => python_json(&self.records()),
            Format::Yaml | Format::Yml => to_sorted_yaml(&self.records()),
        }
    }

    /// Returns an object for each row, its fields in the order of the columns.
    pub fn records(&self) -> Value {
        let is_shown = |value: &Value| {
            self.title.is_none() || !(value.is_null() || value.as_str() == Some(""))
        };
        let record = |row: &Vec<Value>| -> Value {
            let fields = self.columns.iter().zip(row).filter(|(_, value)| is_shown(value));
            let fields = fields.map(|(column, value)| (column.title.clone(), value.clone()));
            Value::Object(fields.collect::<Map<_, _>>())
        };
        self.rows.iter().map(record).collect()
    }

    /// Writes a line for each row. What would end a line or a column early is replaced.
    fn tsv(&self) -> String {
        let delimiter = self.delimiter.as_deref().unwrap_or("\t");
        let titles = self
            .columns
            .iter()
            .map(|column| escape_controls(&column.title).into_owned())
            .collect::<Vec<_>>();
        let one_line = |value: &Value| {
            cell(value)
                .trim_end_matches('\n')
                .replace("\r\n", "\n")
                .replace('\n', ", ")
                .replace('\t', " ")
        };
        let rows = self.rows.iter().map(|row| row.iter().map(one_line).collect::<Vec<_>>());
        let lines = std::iter::once(titles).chain(rows).map(|row| row.join(delimiter));
        lines.collect::<Vec<_>>().join("\n")
    }

    /// Draws the box. If a value has several lines, a rule stands below every row.
    fn pretty(&self) -> String {
        let rows: Vec<Vec<String>> = self
            .rows
            .iter()
            .map(|row| row.iter().map(|value| without_tabs(&cell(value))).collect())
            .collect();
        let width_of = |at: usize, column: &Column| {
            let cells = rows.iter().filter_map(|row| row.get(at));
            let widths = cells.flat_map(|cell| cell.split('\n')).map(UnicodeWidthStr::width);
            widths.chain([column.title.width()]).max().unwrap_or(0)
        };
        let widths: Vec<usize> =
            self.columns.iter().enumerate().map(|(at, column)| width_of(at, column)).collect();
        let rule: String =
            widths.iter().map(|width| format!("+{}", "-".repeat(width + 2))).collect::<String>()
                + "+";
        let has_long_rows = rows.iter().flatten().any(|cell| cell.contains('\n'));
        let mut out = match &self.title {
            Some(title) => with_title(&rule, title),
            None => rule.clone(),
        };
        let titles: Vec<String> = self.columns.iter().map(|column| column.title.clone()).collect();
        self.draw_row(&mut out, &widths, &titles);
        out = out + "\n" + &rule;
        for row in &rows {
            self.draw_row(&mut out, &widths, row);
            if has_long_rows {
                out = out + "\n" + &rule;
            }
        }
        if !has_long_rows {
            out = out + "\n" + &rule;
        }
        out
    }

    fn draw_row(&self, out: &mut String, widths: &[usize], row: &[String]) {
        let height = row.iter().map(|cell| cell.split('\n').count()).max().unwrap_or(1);
        for line in 0..height {
            out.push('\n');
            for ((column, width), cell) in self.columns.iter().zip(widths).zip(row) {
                let text = cell.split('\n').nth(line).unwrap_or_default();
                let space = " ".repeat(width.saturating_sub(text.width()));
                // Writing to a string cannot fail.
                let _ = match column.align {
                    Align::Left => write!(out, "| {text}{space} "),
                    Align::Right => write!(out, "| {space}{text} "),
                };
            }
            out.push('|');
        }
    }
}

/// Returns the text of one value.
fn cell(value: &Value) -> String {
    if value.is_null() { String::new() } else { escape_controls(&python_text(value)).into_owned() }
}

/// Lays the title over a rule, from its second character; the corners stay.
fn with_title(rule: &str, title: &str) -> String {
    let title: String = title.chars().take(rule.len().saturating_sub(2)).collect();
    let rest = rule.get(1 + title.chars().count()..).unwrap_or_default();
    format!("+{title}{rest}")
}

/// Replaces tabs by spaces: a terminal's own tab stops would break the columns.
fn without_tabs(text: &str) -> String {
    if !text.contains('\t') {
        return text.to_owned();
    }
    let mut out = String::new();
    let mut column = 0;
    for c in text.chars() {
        match c {
            '\t' => {
                let space = TAB - column % TAB;
                out.push_str(&" ".repeat(space));
                column += space;
            }
            '\n' | '\r' => {
                out.push(c);
                column = 0;
            }
            _ => {
                out.push(c);
                column += 1;
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn table(title: Option<&str>, rows: Vec<Vec<Value>>) -> Table {
        Table {
            title: title.map(str::to_owned),
            columns: vec![Column::right("TL"), Column::left("LSN"), Column::left("Reason")],
            rows,
            delimiter: None,
        }
    }

    #[test]
    fn control_characters_are_shown() {
        let table = table(None, vec![vec![json!(1), json!("a\x1b[31m"), json!("b\r\u{9b}")]]);
        for format in [Format::Pretty, Format::Tsv] {
            let text = table.text(format);
            assert!(text.contains(r"a\x1b[31m") && text.contains(r"b\x0d\x9b"), "{text}");
        }
    }

    /// The boxes are those of patronictl 4.1.5.
    #[test]
    fn boxes_are_those_of_patronictl() {
        let empty = "\
+----+-----+--------+
| TL | LSN | Reason |
+----+-----+--------+
+----+-----+--------+";
        assert_eq!(table(None, vec![]).text(Format::Pretty), empty);
        let rows =
            vec![vec![json!(1), json!(2), json!("a\nb")], vec![json!(10), json!(true), json!(1.5)]];
        let long = "\
+----+------+--------+
| TL | LSN  | Reason |
+----+------+--------+
|  1 | 2    | a      |
|    |      | b      |
+----+------+--------+
| 10 | True | 1.5    |
+----+------+--------+";
        assert_eq!(table(None, rows).text(Format::Pretty), long);
        let rows = vec![
            vec![json!(1), json!("日本語"), json!("a\tb")],
            vec![json!(2), json!("ü"), json!("é")],
        ];
        let titled = "\
+ Cluster: abcdefghijklmno+
| TL | LSN    | Reason    |
+----+--------+-----------+
|  1 | 日本語 | a       b |
|  2 | ü      | é         |
+----+--------+-----------+";
        let title = " Cluster: abcdefghijklmnopqrstuvwxyz (12345678901234567890) ";
        assert_eq!(table(Some(title), rows).text(Format::Pretty), titled);
    }

    #[test]
    fn tsv_has_one_line_a_row() {
        let mut table = table(None, vec![vec![json!(1), Value::Null, json!("a: 1\nb:\t2\n")]]);
        assert_eq!(table.text(Format::Tsv), "TL\tLSN\tReason\n1\t\ta: 1, b: 2");
        table.delimiter = Some("|".to_owned());
        assert_eq!(table.text(Format::Tsv), "TL|LSN|Reason\n1||a: 1, b: 2");
        table.rows.clear();
        assert_eq!(table.text(Format::Tsv), "TL|LSN|Reason");
    }

    #[test]
    fn only_tables_with_a_title_leave_out_empty_values() {
        let rows = vec![vec![json!(1), Value::Null, json!("")]];
        let full = table(None, rows.clone());
        assert_eq!(full.text(Format::Json), r#"[{"TL": 1, "LSN": null, "Reason": ""}]"#);
        assert_eq!(full.text(Format::Yaml), "- LSN: null\n  Reason: ''\n  TL: 1\n");
        assert_eq!(table(Some(" x "), rows).text(Format::Json), r#"[{"TL": 1}]"#);
        assert_eq!(table(None, vec![]).text(Format::Json), "[]");
        assert_eq!(table(None, vec![]).text(Format::Yml), "[]\n");
    }
}

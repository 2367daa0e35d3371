//! Builds a tree from the events of the parser.

use super::{MapEntry, YamlError, YamlNode, YamlValue, scalar, tabs, whitespace};
use saphyr_parser::{Event, Parser, ScalarStyle, Tag};
use std::borrow::Cow;
use std::collections::HashMap;

/// The limit for nested values, which bounds the use of the stack.
const MAX_DEPTH: usize = 64;
/// The limit for the number of values, with every alias counted in full, which bounds the use of
/// memory.
const MAX_NODES: usize = 200_000;
/// The limit for corrections of the white space, each of which parses the text again.
const MAX_CORRECTIONS: usize = 200;

/// Parses one document. Empty text is null.
pub fn parse(text: &str) -> Result<YamlNode, YamlError> {
    let mut text = Cow::Borrowed(text.strip_prefix('\u{feff}').unwrap_or(text));
    for _ in 0..MAX_CORRECTIONS {
        match tree(&text) {
            Ok(node) => return Ok(node),
            Err(Failure { corrected: Some(better), .. }) => text = Cow::Owned(better),
            Err(Failure { error, corrected: None }) => return Err(error),
        }
    }
    tree(&text).map_err(|failure| failure.error)
}

/// The reason why a text cannot be read, and the text to try instead, if there is one.
struct Failure {
    error: YamlError,
    corrected: Option<String>,
}

impl From<YamlError> for Failure {
    fn from(error: YamlError) -> Self {
        Self { error, corrected: None }
    }
}

fn tree(text: &str) -> Result<YamlNode, Failure> {
    let mut builder = TreeBuilder::default();
    let mut verbatim = Vec::new();
    for event in Parser::new_from_str(text) {
        let (event, span) = event.map_err(|error| Failure {
            error: scan_fault(text, &error),
            corrected: whitespace::corrected(text, &error),
        })?;
        if let Event::Scalar(_, style, _, _) = &event
            && *style != ScalarStyle::Plain
        {
            verbatim.push((span.start.index(), span.end.index()));
        }
        builder.event(event, span.start.line().max(1))?;
    }
    tabs::refuse(text, &verbatim)?;
    Ok(builder.root.unwrap_or(YamlNode { kind: YamlValue::Null, line: 1, is_odd_number: false }))
}

/// The message of the scanner, with a hint if the line contains a tab, because that cause is hard
/// to see.
fn scan_fault(text: &str, error: &saphyr_parser::ScanError) -> YamlError {
    let line = error.marker().line().max(1);
    let tab = text.lines().nth(line - 1).is_some_and(|line| line.contains('\t'));
    let hint = if tab { " (there is a tab in this line: use blanks)" } else { "" };
    YamlError { line, text: format!("{}{hint}", error.info()) }
}

/// A collection that is still open.
struct OpenCollection {
    line: usize,
    anchor: usize,
    kind: OpenKind,
}

enum OpenKind {
    List(Vec<YamlNode>),
    Map { own: Vec<MapEntry>, merged: Vec<MapEntry>, key: Option<OpenKey> },
}

enum OpenKey {
    Name(String, usize),
    /// A plain `<<`.
    Merge,
}

#[derive(Default)]
struct TreeBuilder {
    open: Vec<OpenCollection>,
    anchors: HashMap<usize, YamlNode>,
    nodes: usize,
    root: Option<YamlNode>,
}

impl TreeBuilder {
    fn event(&mut self, event: Event<'_>, line: usize) -> Result<(), YamlError> {
        match event {
            Event::Nothing | Event::StreamStart | Event::StreamEnd | Event::DocumentEnd => Ok(()),
            Event::DocumentStart(_) if self.root.is_some() => {
                fault(line, "a second document begins here; one is expected: remove the `---`")
            }
            Event::DocumentStart(_) => Ok(()),
            Event::Alias(anchor) => match self.anchors.get(&anchor) {
                Some(node) => {
                    let node = node.clone();
                    self.count(size(&node), line)?;
                    self.add(node, false, line)
                }
                None => fault(line, "an alias refers to a value that contains it"),
            },
            Event::Scalar(text, style, anchor, tag) => {
                let plain = style == ScalarStyle::Plain && tag.is_none();
                let merge = plain && text == "<<";
                let kind = resolve(&text, plain, tag.as_deref(), line)?;
                let is_number = matches!(kind, YamlValue::Int(_) | YamlValue::Float(_));
                let is_odd_number = plain && is_number && scalar::is_odd_number(&text);
                let node = YamlNode { kind, line, is_odd_number };
                self.count(1, line)?;
                if anchor != 0 {
                    self.anchors.insert(anchor, node.clone());
                }
                self.add(node, merge, line)
            }
            Event::SequenceStart(anchor, _) => {
                self.push(OpenCollection { line, anchor, kind: OpenKind::List(Vec::new()) })
            }
            Event::MappingStart(anchor, _) => {
                let kind = OpenKind::Map { own: Vec::new(), merged: Vec::new(), key: None };
                self.push(OpenCollection { line, anchor, kind })
            }
            Event::SequenceEnd | Event::MappingEnd => match self.open.pop() {
                Some(open) => self.close(open),
                None => fault(line, "a collection ends that never began"),
            },
        }
    }

    fn push(&mut self, open: OpenCollection) -> Result<(), YamlError> {
        let line = open.line;
        if self.open.len() >= MAX_DEPTH {
            return fault(line, "nested too deeply");
        }
        if let Some(OpenCollection { kind: OpenKind::Map { key: None, .. }, .. }) = self.open.last()
        {
            return fault(line, "there is a list or mapping where a key is expected");
        }
        self.count(1, line)?;
        self.open.push(open);
        Ok(())
    }

    fn close(&mut self, open: OpenCollection) -> Result<(), YamlError> {
        let kind = match open.kind {
            OpenKind::List(list) => YamlValue::List(list),
            OpenKind::Map { own, merged, .. } => YamlValue::Map(last_wins(merged, own)),
        };
        let node = YamlNode { kind, line: open.line, is_odd_number: false };
        if open.anchor != 0 {
            self.anchors.insert(open.anchor, node.clone());
        }
        self.add(node, false, open.line)
    }

    /// Adds a finished value at its place: the next entry of a list, a key, the value of a key, or
    /// the root.
    fn add(&mut self, node: YamlNode, is_merge_key: bool, line: usize) -> Result<(), YamlError> {
        match self.open.last_mut().map(|open| &mut open.kind) {
            None => self.root = Some(node),
            Some(OpenKind::List(list)) => list.push(node),
            Some(OpenKind::Map { own, merged, key }) => match key.take() {
                None if is_merge_key => *key = Some(OpenKey::Merge),
                None => *key = Some(OpenKey::Name(key_text(node, line)?, line)),
                Some(OpenKey::Name(key, line)) => {
                    own.push(MapEntry { key, line, value: node, is_repeated: false })
                }
                Some(OpenKey::Merge) => merged.extend(merge_source(node)?),
            },
        }
        Ok(())
    }

    fn count(&mut self, more: usize, line: usize) -> Result<(), YamlError> {
        self.nodes = self.nodes.saturating_add(more);
        if self.nodes > MAX_NODES {
            return fault(line, "too many values (aliases are counted written out)");
        }
        Ok(())
    }
}

fn fault<T>(line: usize, text: &str) -> Result<T, YamlError> {
    Err(YamlError { line, text: text.to_owned() })
}

fn size(node: &YamlNode) -> usize {
    match &node.kind {
        YamlValue::List(list) => 1 + list.iter().map(size).sum::<usize>(),
        YamlValue::Map(map) => 1 + map.iter().map(|entry| size(&entry.value)).sum::<usize>(),
        YamlValue::Null
        | YamlValue::Bool(_)
        | YamlValue::Int(_)
        | YamlValue::Float(_)
        | YamlValue::Text(_) => 1,
    }
}

/// Merges entries. Duplicate keys keep their first position and their last value; own keys take
/// precedence over merged ones.
fn last_wins(merged: Vec<MapEntry>, mut own: Vec<MapEntry>) -> Vec<MapEntry> {
    let mut seen = std::collections::HashSet::new();
    own.iter_mut().for_each(|entry| entry.is_repeated = !seen.insert(entry.key.clone()));
    let mut map: Vec<MapEntry> = Vec::with_capacity(merged.len() + own.len());
    let mut places: HashMap<String, usize> = HashMap::new();
    for entry in merged.into_iter().chain(own) {
        match places.get(&entry.key) {
            Some(place) => map[*place] = entry,
            None => {
                places.insert(entry.key.clone(), map.len());
                map.push(entry);
            }
        }
    }
    map
}

/// The entries that `<<` adds: a mapping, or a list of mappings of which the first takes
/// precedence.
fn merge_source(node: YamlNode) -> Result<Vec<MapEntry>, YamlError> {
    let line = node.line;
    match node.kind {
        YamlValue::Map(map) => Ok(map),
        YamlValue::List(list) => {
            let mut entries = Vec::new();
            for node in list.into_iter().rev() {
                match node.kind {
                    YamlValue::Map(map) => entries.extend(map),
                    _ => return fault(node.line, "`<<` takes a mapping or a list of mappings"),
                }
            }
            Ok(entries)
        }
        YamlValue::Null
        | YamlValue::Bool(_)
        | YamlValue::Int(_)
        | YamlValue::Float(_)
        | YamlValue::Text(_) => fault(line, "`<<` takes a mapping or a list of mappings"),
    }
}

/// The text of a key. `on:` is the key `true`, as it would be in JSON.
fn key_text(node: YamlNode, line: usize) -> Result<String, YamlError> {
    match node.kind {
        YamlValue::Text(text) => Ok(text),
        YamlValue::Null => Ok("null".to_owned()),
        YamlValue::Bool(value) => Ok(value.to_string()),
        YamlValue::Int(value) => Ok(value.to_string()),
        YamlValue::Float(value) => Ok(value.to_string()),
        YamlValue::List(_) | YamlValue::Map(_) => {
            fault(line, "there is a list or mapping where a key is expected")
        }
    }
}

fn resolve(
    text: &str,
    plain: bool,
    tag: Option<&Tag>,
    line: usize,
) -> Result<YamlValue, YamlError> {
    let Some(tag) = tag else {
        return Ok(if plain { scalar::plain(text) } else { YamlValue::Text(text.to_owned()) });
    };
    let own = || YamlValue::Text(text.to_owned());
    if !tag.is_yaml_core_schema() {
        // A lone `!` means "not plain".
        if tag.handle.is_empty() && tag.suffix == "!" || tag.handle == "!" && tag.suffix.is_empty()
        {
            return Ok(own());
        }
        return fault(line, &format!("the tag {tag} is not understood: remove it"));
    }
    let kind = match tag.suffix.as_str() {
        "str" | "timestamp" => Some(own()),
        "null" => Some(YamlValue::Null),
        "int" => scalar::int(text),
        "float" => scalar::float(text).or_else(|| text.parse().ok().map(YamlValue::Float)),
        "bool" => match text.to_ascii_lowercase().as_str() {
            "yes" | "true" | "on" => Some(YamlValue::Bool(true)),
            "no" | "false" | "off" => Some(YamlValue::Bool(false)),
            _ => None,
        },
        _ => return fault(line, &format!("the tag !!{} is not understood", tag.suffix)),
    };
    match kind {
        Some(kind) => Ok(kind),
        None => fault(line, &format!("the value does not fit its tag !!{}", tag.suffix)),
    }
}

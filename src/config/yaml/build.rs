//! Builds a tree from the events of the parser.

use super::events::{self, Event};
use super::{MapEntry, YamlError, YamlNode, YamlValue, scalar};
use std::collections::HashMap;

/// The limit for nested values, which bounds the use of the stack.
const MAX_DEPTH: usize = 64;
/// The limit for the number of values, with every alias counted in full, which bounds the use of
/// memory.
const MAX_NODES: usize = 200_000;

/// Parses one document. Empty text is null.
pub fn parse(text: &str) -> Result<YamlNode, YamlError> {
    let mut builder = TreeBuilder::default();
    events::read(text, |event, line| builder.event(event, line))?;
    Ok(builder.root.unwrap_or(YamlNode { kind: YamlValue::Null, line: 1, is_odd_number: false }))
}

/// A collection that is still open.
struct OpenCollection {
    line: usize,
    anchor: Option<String>,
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
    anchors: HashMap<String, YamlNode>,
    nodes: usize,
    root: Option<YamlNode>,
}

impl TreeBuilder {
    fn event(&mut self, event: Event, line: usize) -> Result<(), YamlError> {
        match event {
            Event::DocumentStart if self.root.is_some() => {
                fault(line, "a second document begins here; one is expected: remove the `---`")
            }
            Event::DocumentStart => Ok(()),
            Event::Alias(anchor) => match self.anchors.get(&anchor) {
                Some(node) => {
                    let node = node.clone();
                    self.count(size(&node), line)?;
                    self.add(node, false, line)
                }
                None => fault(
                    line,
                    "an alias names no value before it; put text that begins with * in quotes",
                ),
            },
            Event::Scalar { text, is_plain, anchor, tag } => {
                let plain = is_plain && tag.is_none();
                let merge = plain && text == "<<";
                let kind = resolve(&text, plain, tag.as_deref(), line)?;
                let is_number = matches!(kind, YamlValue::Int(_) | YamlValue::Float(_));
                let is_odd_number = plain && is_number && scalar::is_odd_number(&text);
                let node = YamlNode { kind, line, is_odd_number };
                self.count(1, line)?;
                if let Some(anchor) = anchor {
                    self.anchors.insert(anchor, node.clone());
                }
                self.add(node, merge, line)
            }
            Event::SequenceStart(anchor) => {
                self.push(OpenCollection { line, anchor, kind: OpenKind::List(Vec::new()) })
            }
            Event::MappingStart(anchor) => {
                let kind = OpenKind::Map { own: Vec::new(), merged: Vec::new(), key: None };
                self.push(OpenCollection { line, anchor, kind })
            }
            Event::CollectionEnd => match self.open.pop() {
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
        if let Some(anchor) = open.anchor {
            self.anchors.insert(anchor, node.clone());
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
    tag: Option<&str>,
    line: usize,
) -> Result<YamlValue, YamlError> {
    let Some(tag) = tag else {
        return Ok(if plain { scalar::plain(text) } else { YamlValue::Text(text.to_owned()) });
    };
    let own = || YamlValue::Text(text.to_owned());
    let tag = tag.replace("tag:yaml.org,2002:", "!!");
    let kind = match tag.as_str() {
        // A lone `!` means "not plain".
        "!" | "!!str" | "!!timestamp" => Some(own()),
        "!!null" => Some(YamlValue::Null),
        "!!int" => scalar::int(text),
        "!!float" => scalar::float(text).or_else(|| text.parse().ok().map(YamlValue::Float)),
        "!!bool" => match text.to_ascii_lowercase().as_str() {
            "yes" | "true" | "on" => Some(YamlValue::Bool(true)),
            "no" | "false" | "off" => Some(YamlValue::Bool(false)),
            _ => None,
        },
        _ => return fault(line, &format!("the tag {tag} is not understood: remove it")),
    };
    match kind {
        Some(kind) => Ok(kind),
        None => fault(line, &format!("the value does not fit its tag {tag}")),
    }
}

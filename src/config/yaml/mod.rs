//! Parses YAML 1.1 as PyYAML does, with the line of every key and value.
//!
//! libyaml parses the syntax. The types of scalars, anchors, `<<` and duplicate
//! keys are handled here, because YAML 1.2 would change the meaning of files that are in
//! use. Never in here: the names and the meaning of the keys.

mod build;
mod events;
mod scalar;
#[cfg(test)]
mod tests;

pub(super) use build::parse;
pub use scalar::is_plain_text;

/// A value and the line where it begins.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct YamlNode {
    pub kind: YamlValue,
    /// Counted from 1.
    pub line: usize,
    /// A number that people may read as another one.
    pub is_odd_number: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum YamlValue {
    Null,
    Bool(bool),
    Int(i64),
    Float(f64),
    Text(String),
    List(Vec<YamlNode>),
    /// Keys in the order they appeared first, each with its own line.
    Map(Vec<MapEntry>),
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct MapEntry {
    pub key: String,
    pub line: usize,
    pub value: YamlNode,
    /// The mapping has this key more than once, and this is the last one.
    pub is_repeated: bool,
}

/// The reason why a text cannot be read as YAML.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct YamlError {
    pub line: usize,
    pub text: String,
}

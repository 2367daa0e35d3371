//! Helpers for serializing the model in recordings.

use parking_lot::Mutex;
use serde::{Deserialize, Deserializer};
use std::collections::BTreeSet;

/// A name from the source code. An alias, because serde would borrow a plain reference.
pub type StaticStr = &'static str;

/// Reads a [`StaticStr`]. Each different name is kept for ever, once; only a replay reads any.
pub fn word<'de, D: Deserializer<'de>>(deserializer: D) -> Result<StaticStr, D::Error> {
    static KNOWN: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());
    let text = String::deserialize(deserializer)?;
    let mut known = KNOWN.lock();
    if let Some(word) = known.get(text.as_str()) {
        return Ok(word);
    }
    let word: &'static str = Box::leak(text.into_boxed_str());
    known.insert(word);
    Ok(word)
}

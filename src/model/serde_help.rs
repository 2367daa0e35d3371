//! Helpers for serializing the model, in recordings and in the key `operation`.

use hathi_dcs::MemberName;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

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

/// Reads what each member has added to a record. An entry that cannot be read counts as not written yet, and does not
/// hide the operation.
pub fn readable_entries<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    deserializer: D,
) -> Result<BTreeMap<MemberName, T>, D::Error> {
    let entries = BTreeMap::<MemberName, Value>::deserialize(deserializer)?.into_iter();
    Ok(entries.filter_map(|(name, entry)| Some((name, T::deserialize(entry).ok()?))).collect())
}

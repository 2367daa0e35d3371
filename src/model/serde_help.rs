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

/// For a field of type `Option<Arc<ClusterView>>`.
pub mod shared_view {
    use hathi_dcs::ClusterView;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use std::sync::Arc;

    /// # Errors
    /// Those of the serializer.
    pub fn serialize<S: Serializer>(
        view: &Option<Arc<ClusterView>>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        view.as_deref().serialize(serializer)
    }

    /// # Errors
    /// Those of the deserializer.
    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Arc<ClusterView>>, D::Error> {
        Ok(Option::<ClusterView>::deserialize(deserializer)?.map(Arc::new))
    }
}

/// For a field of type `Option<(Arc<ClusterView>, Millis)>`.
pub mod stamped_view {
    use hathi_dcs::{ClusterView, Millis};
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use std::sync::Arc;

    type Stamped = Option<(Arc<ClusterView>, Millis)>;

    /// # Errors
    /// Those of the serializer.
    pub fn serialize<S: Serializer>(view: &Stamped, serializer: S) -> Result<S::Ok, S::Error> {
        view.as_ref().map(|(view, at)| (&**view, at)).serialize(serializer)
    }

    /// # Errors
    /// Those of the deserializer.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Stamped, D::Error> {
        let read = Option::<(ClusterView, Millis)>::deserialize(deserializer)?;
        Ok(read.map(|(view, at)| (Arc::new(view), at)))
    }
}

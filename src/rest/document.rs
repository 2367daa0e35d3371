//! How the documents are declared, and how leniently they are read.
//!
//! Answers come from several versions of Patroni and of hathi. An unknown key is ignored. A key that is missing or has
//! an unexpected type gets its default value, and a list loses only the items that cannot be read.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

/// Declares a JSON object. The fields are its keys, in the order in which they are sent, and their docstrings are the
/// descriptions in openapi.json. A field with `?` is left out while it has its default value.
macro_rules! document {
    (
        $(#[$meta:meta])*
        pub struct $name:ident {
            // `$never` matches nothing. A repetition needs a variable, and `?` is none.
            $($(#[$field_meta:meta])* $field:ident $(? $($never:lifetime)?)?: $type:ty,)*
        }
    ) => {
        #[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
        #[cfg_attr(test, derive(schemars::JsonSchema))]
        $(#[$meta])*
        pub struct $name {$(
            $(#[$field_meta])*
            $(#[serde(skip_serializing_if = "crate::document::is_default")] $($never)?)?
            pub $field: $type,
        )*}

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
                let object = <serde_json::Map<_, _> as serde::Deserialize>::deserialize(input)?;
                Ok(Self { $($field: crate::document::read_field(&object, stringify!($field)),)* })
            }
        }
    };
}
pub(crate) use document;

pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Reads one key of an object, as described above.
pub fn read_field<T: DeserializeOwned + Default>(object: &Map<String, Value>, key: &str) -> T {
    let Some(value) = object.get(key) else { return T::default() };
    let from_readable_items = || {
        let items = value.as_array()?.iter().filter(|item| T::deserialize(json!([item])).is_ok());
        T::deserialize(items.cloned().collect::<Value>()).ok()
    };
    T::deserialize(value).ok().or_else(from_readable_items).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use crate::status::{StatusDocument, WalPositions};
    use serde_json::{from_value, json};

    #[test]
    fn an_odd_value_spoils_nothing_else() {
        let status = json!({
            "state": "running", "role": 7, "unknown": true, "wal_end": [1, 2],
            "xlog": {"location": "x", "replayed_location": 9}, "unknown_slots": ["a", null, "b"],
        });
        let expected = StatusDocument {
            state: "running".into(),
            xlog: Some(WalPositions { replayed_location: Some(9), ..WalPositions::default() }),
            unknown_slots: vec!["a".into(), "b".into()],
            ..StatusDocument::default()
        };
        assert_eq!(from_value::<StatusDocument>(status).unwrap(), expected);
        assert!(from_value::<StatusDocument>(json!([])).is_err());
    }
}

//! JSON as Patroni writes it: compact, keys in the order given, non-ASCII escaped.

use serde::Serialize;
use serde_json::ser::{Formatter, Serializer};
use std::io;

struct AsciiFormatter;

impl Formatter for AsciiFormatter {
    fn write_string_fragment<W: ?Sized + io::Write>(
        &mut self,
        writer: &mut W,
        fragment: &str,
    ) -> io::Result<()> {
        write_ascii(writer, fragment)
    }
}

/// Writes text that needs no escaping but for its non-ASCII characters, which become `\uXXXX`.
///
/// # Errors
/// Those of the writer.
pub fn write_ascii<W: ?Sized + io::Write>(writer: &mut W, fragment: &str) -> io::Result<()> {
    if fragment.is_ascii() {
        return writer.write_all(fragment.as_bytes());
    }
    for c in fragment.chars() {
        if c.is_ascii() {
            writer.write_all(&[c as u8])?;
        } else {
            let mut units = [0_u16; 2];
            for unit in c.encode_utf16(&mut units) {
                write!(writer, "\\u{unit:04x}")?;
            }
        }
    }
    Ok(())
}

/// Serializes a value to the bytes that Patroni stores in the DCS.
pub fn compact<T: Serialize + ?Sized>(value: &T) -> String {
    to_string_with(value, AsciiFormatter)
}

/// Serializes a value with this formatter. A value that JSON cannot express (a map whose keys are
/// no text) gives the empty string; hathi has no such value.
pub fn to_string_with<T: Serialize + ?Sized>(value: &T, formatter: impl Formatter) -> String {
    let mut bytes = Vec::with_capacity(256);
    let mut serializer = Serializer::with_formatter(&mut bytes, formatter);
    match value.serialize(&mut serializer) {
        Ok(()) => String::from_utf8(bytes).unwrap_or_default(),
        Err(_) => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_compact_and_ascii() {
        let value = serde_json::json!({"b": 1, "a": "ä\u{1F418}\n", "c": [1, null]});
        assert_eq!(compact(&value), r#"{"b":1,"a":"\u00e4\ud83d\udc18\n","c":[1,null]}"#);
    }
}

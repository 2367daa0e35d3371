//! JSON values that count as true: switches in requests as people write them, and tags as Python
//! reads them.

use serde_json::Value;

/// Returns whether a value of a request's body switches something on: a boolean, a number, or the text of one
/// (`on`, `yes`, `1`). Absent, `null`, empty, `off`, `no`, `false` and 0 switch it off.
pub fn is_on(value: Option<&Value>) -> bool {
    match value {
        None => false,
        Some(Value::String(text)) => {
            !["", "off", "false", "no", "0"].iter().any(|off| text.eq_ignore_ascii_case(off))
        }
        Some(other) => is_truthy(other),
    }
}

/// True if Python would treat the value as true: `"false"` is true, `0` and `""` are not.
pub fn is_truthy(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(yes) => *yes,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(map) => !map.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn values_that_count_as_true() {
        for (value, on) in [
            (json!(true), true),
            (json!("Yes"), true),
            (json!("quorum"), true),
            (json!(1), true),
            (json!({"host": "x"}), true),
            (json!(false), false),
            (json!("OFF"), false),
            (json!(0), false),
            (json!(0.0), false),
            (json!(""), false),
            (json!([]), false),
            (json!(null), false),
        ] {
            assert_eq!(is_on(Some(&value)), on, "{value}");
        }
        assert!(!is_on(None));
    }
}

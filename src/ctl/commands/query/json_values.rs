//! Values as JSON: what PostgreSQL's own `to_json` makes of them, from their text.

use super::array_text::{ArrayElement, parse};
use serde_json::{Number, Value};
use tokio_postgres::types::{Kind, Type};

/// Significant digits that a double always keeps.
const EXACT_DIGITS: usize = 15;

/// The type's name, or its number if it is none of PostgreSQL's own.
pub fn type_name(type_oid: u32) -> String {
    Type::from_oid(type_oid)
        .map_or_else(|| type_oid.to_string(), |value_type| value_type.name().to_owned())
}

/// Returns a value that is not null.
pub fn value(type_oid: u32, text: &str) -> Value {
    Type::from_oid(type_oid).map_or_else(|| text.into(), |value_type| convert(&value_type, text))
}

fn convert(of: &Type, text: &str) -> Value {
    let converted = match *of {
        Type::BOOL => match text {
            "t" => Some(true.into()),
            "f" => Some(false.into()),
            _ => None,
        },
        Type::INT2 | Type::INT4 | Type::INT8 | Type::OID => {
            text.parse::<i64>().ok().map(Value::from)
        }
        Type::FLOAT4 | Type::FLOAT8 => number(text),
        // A number that readers of JSON would round stays text.
        Type::NUMERIC if digits(text) <= EXACT_DIGITS => number(text),
        Type::JSON | Type::JSONB => serde_json::from_str(text).ok(),
        Type::TIMESTAMP | Type::TIMESTAMPTZ => iso_time(text),
        _ => match of.kind() {
            Kind::Array(element) => parse(text).map(|list| array(element, list)),
            _ => None,
        },
    };
    converted.unwrap_or_else(|| text.into())
}

/// `None` for `NaN` and `Infinity`, which JSON does not have.
fn number(text: &str) -> Option<Value> {
    match text.parse::<i64>() {
        Ok(whole) => Some(whole.into()),
        Err(_) => Number::from_f64(text.parse().ok()?).map(Value::Number),
    }
}

fn digits(text: &str) -> usize {
    let digits = text.chars().filter(char::is_ascii_digit).collect::<String>();
    digits.trim_start_matches('0').len()
}

/// `2026-01-02 03:04:05+02` becomes `2026-01-02T03:04:05+02:00`. `None` for infinity, a year before our era, and
/// another `DateStyle`.
fn iso_time(text: &str) -> Option<Value> {
    let (date, time) = text.split_once(' ')?;
    let is_iso = date.split('-').count() == 3 && !time.contains(' ');
    let zone = time.rfind(['+', '-']).map_or("", |at| &time[at..]);
    let minutes = if zone.len() == 3 { ":00" } else { "" };
    is_iso.then(|| format!("{date}T{time}{minutes}").into())
}

fn array(of: &Type, list: Vec<ArrayElement>) -> Value {
    let element = |element| match element {
        ArrayElement::Null => Value::Null,
        ArrayElement::Text(text) => convert(of, &text),
        ArrayElement::List(list) => array(of, list),
    };
    list.into_iter().map(element).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn values_have_their_types() {
        for (of, text, expected) in [
            (Type::BOOL, "t", json!(true)),
            (Type::INT8, "9223372036854775807", json!(9_223_372_036_854_775_807_i64)),
            (Type::FLOAT8, "1e+300", json!(1e300)),
            (Type::FLOAT8, "NaN", json!("NaN")),
            (Type::NUMERIC, "1.50", json!(1.5)),
            (Type::NUMERIC, "3", json!(3)),
            (Type::NUMERIC, "1234567890.123456789", json!("1234567890.123456789")),
            (Type::JSONB, r#"{"a": [1, null]}"#, json!({"a": [1, null]})),
            (Type::TEXT, "7", json!("7")),
            (Type::DATE, "2026-01-02", json!("2026-01-02")),
            (Type::TIMESTAMP, "2026-01-02 03:04:05.5", json!("2026-01-02T03:04:05.5")),
            (Type::TIMESTAMPTZ, "2026-01-02 03:04:05+02", json!("2026-01-02T03:04:05+02:00")),
            (Type::TIMESTAMPTZ, "2026-01-02 03:04:05-03:30", json!("2026-01-02T03:04:05-03:30")),
            (Type::TIMESTAMP, "infinity", json!("infinity")),
            (Type::TIMESTAMP, "0044-03-15 00:00:00 BC", json!("0044-03-15 00:00:00 BC")),
            (Type::INTERVAL, "1 day 02:00:00", json!("1 day 02:00:00")),
            (Type::INT4_ARRAY, "{{1,2},{3,NULL}}", json!([[1, 2], [3, null]])),
            (Type::TEXT_ARRAY, r#"{a,"b c"}"#, json!(["a", "b c"])),
            (Type::INT2_VECTOR, "1 2", json!("1 2")),
        ] {
            assert_eq!(value(of.oid(), text), expected, "{of} {text}");
        }
        assert_eq!(value(4_000_000, "(1,x)"), json!("(1,x)"));
        assert_eq!(type_name(Type::INT4.oid()), "int4");
    }
}

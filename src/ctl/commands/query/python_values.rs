//! Values as Python writes them: the spelling of `patronictl` 4.1.5, for `--legacy-values`. (CTL-076, CTL-357)
//!
//! Records, and dates and addresses inside arrays, keep PostgreSQL's text: Python shows the names of its classes there.

use super::array_text::{ArrayElement, parse};
use hathi_config::python_text;
use serde_json::Value;
use tokio_postgres::types::{Kind, Type};

const SECOND: i64 = 1_000_000;
const DAY: i64 = 86_400 * SECOND;

/// Returns a value that is not null.
pub fn spelled(type_oid: u32, text: &str) -> String {
    let made = Type::from_oid(type_oid).and_then(|own| typed(&own, text));
    made.unwrap_or_else(|| text.to_owned())
}

/// `None`: Python writes it as PostgreSQL does.
fn typed(of: &Type, text: &str) -> Option<String> {
    match *of {
        Type::BOOL => Some(if text == "t" { "True" } else { "False" }.to_owned()),
        Type::FLOAT4 | Type::FLOAT8 => float(text),
        Type::JSON | Type::JSONB => match serde_json::from_str(text).ok()? {
            Value::String(text) => Some(text),
            other => Some(json(&other)),
        },
        Type::TIME | Type::TIMETZ | Type::TIMESTAMP | Type::TIMESTAMPTZ => Some(time(text)),
        Type::INTERVAL => interval(text),
        Type::BYTEA => bytes(text),
        _ => match of.kind() {
            Kind::Array(element) => parse(text).map(|list| array(element, list)),
            Kind::Range(element) => range(element, text),
            _ => None,
        },
    }
}

fn float(text: &str) -> Option<String> {
    let number: f64 = text.parse().ok()?;
    if number.is_finite() {
        return Some(python_text(&number.into()));
    }
    Some(text.to_lowercase().replace("infinity", "inf"))
}

/// A value inside a list or a mapping.
fn json(value: &Value) -> String {
    let several = |parts: Vec<String>| parts.join(", ");
    match value {
        Value::String(text) => quoted(text),
        Value::Array(list) => format!("[{}]", several(list.iter().map(json).collect())),
        Value::Object(map) => {
            let pair =
                |(key, value): (&String, &Value)| format!("{}: {}", quoted(key), json(value));
            format!("{{{}}}", several(map.iter().map(pair).collect()))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => python_text(value),
    }
}

/// Text in single quotes, or in double quotes if it holds single ones only.
fn quoted(text: &str) -> String {
    let quote = if text.contains('\'') && !text.contains('"') { '"' } else { '\'' };
    let mut out = String::from(quote);
    for c in text.chars() {
        match c {
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            c if c == quote => out.extend(['\\', c]),
            c if c.is_control() => out.push_str(&format!("\\x{:02x}", u32::from(c))),
            c => out.push(c),
        }
    }
    out.push(quote);
    out
}

fn array(of: &Type, list: Vec<ArrayElement>) -> String {
    let element = |element| match element {
        ArrayElement::Null => "None".to_owned(),
        ArrayElement::List(list) => array(of, list),
        ArrayElement::Text(text) => match *of {
            Type::INT2 | Type::INT4 | Type::INT8 | Type::OID => text,
            Type::NUMERIC => format!("Decimal('{text}')"),
            Type::JSON | Type::JSONB => match serde_json::from_str(&text) {
                Ok(value) => json(&value),
                Err(_) => quoted(&text),
            },
            Type::BOOL | Type::FLOAT4 | Type::FLOAT8 | Type::BYTEA => {
                typed(of, &text).unwrap_or(text)
            }
            _ => quoted(&text),
        },
    };
    let elements: Vec<String> = list.into_iter().map(element).collect();
    format!("[{}]", elements.join(", "))
}

/// `["2026-01-01 00:00:00",)` becomes `[2026-01-01 00:00:00, None)`.
fn range(of: &Type, text: &str) -> Option<String> {
    let (first, last) = (text.get(..1)?, text.get(text.len().checked_sub(1)?..)?);
    if text.len() < 3 || !matches!(first, "[" | "(") {
        return None;
    }
    let (lower, upper) = text[1..text.len() - 1].split_once(',')?;
    let bound = |text: &str| match text.trim_matches('"') {
        "" => "None".to_owned(),
        text => typed(of, text).unwrap_or_else(|| text.to_owned()),
    };
    Some(format!("{first}{}, {}{last}", bound(lower), bound(upper)))
}

/// Six digits of a fraction, if there is one, and the minutes of the zone.
fn time(text: &str) -> String {
    let clock = text.rfind(' ').map_or(0, |at| at + 1);
    let zone = text[clock..].find(['+', '-']).map_or(text.len(), |at| clock + at);
    let (text, zone) = text.split_at(zone);
    let minutes = if zone.len() == 3 { ":00" } else { "" };
    match text.split_once('.') {
        Some((whole, fraction)) => format!("{whole}.{fraction:0<6}{zone}{minutes}"),
        None => format!("{text}{zone}{minutes}"),
    }
}

/// `1 year 2 mons 3 days 04:05:06` becomes `428 days, 4:05:06`: a year has 365 days, a month 30.
fn interval(text: &str) -> Option<String> {
    let mut total: i64 = 0;
    let mut words = text.split(' ');
    while let Some(word) = words.next() {
        let part = if word.contains(':') {
            clock(word)?
        } else {
            let days = match words.next()?.trim_end_matches('s') {
                "year" => 365,
                "mon" => 30,
                "day" => 1,
                _ => return None,
            };
            word.parse::<i64>().ok()?.checked_mul(days)?.checked_mul(DAY)?
        };
        total = total.checked_add(part)?;
    }
    let (days, rest) = (total.div_euclid(DAY), total.rem_euclid(DAY));
    let days = match days {
        0 => String::new(),
        1 | -1 => format!("{days} day, "),
        _ => format!("{days} days, "),
    };
    let (seconds, fraction) = (rest / SECOND, rest % SECOND);
    let fraction = if fraction == 0 { String::new() } else { format!(".{fraction:06}") };
    let (hours, minutes, seconds) = (seconds / 3600, seconds / 60 % 60, seconds % 60);
    Some(format!("{days}{hours}:{minutes:02}:{seconds:02}{fraction}"))
}

/// Reads `-04:05:06.5` as microseconds.
fn clock(text: &str) -> Option<i64> {
    let (sign, text) = match text.strip_prefix('-') {
        Some(rest) => (-1, rest),
        None => (1, text),
    };
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let mut seconds: i64 = 0;
    for part in whole.split(':') {
        seconds = seconds.checked_mul(60)?.checked_add(part.parse().ok()?)?;
    }
    let fraction: i64 = format!("{fraction:0<6}").get(..6)?.parse().ok()?;
    seconds.checked_mul(SECOND)?.checked_add(fraction)?.checked_mul(sign)
}

/// `\x0041` becomes `b'\x00A'`.
fn bytes(text: &str) -> Option<String> {
    let digits = text.strip_prefix("\\x")?;
    let bytes: Option<Vec<u8>> = (0..digits.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok())
        .collect();
    let bytes = bytes?;
    let quote = if bytes.contains(&b'\'') && !bytes.contains(&b'"') { b'"' } else { b'\'' };
    let shown: String = bytes
        .iter()
        .map(|byte| match byte {
            b'\\' => "\\\\".to_owned(),
            b'\n' => "\\n".to_owned(),
            b'\r' => "\\r".to_owned(),
            b'\t' => "\\t".to_owned(),
            byte if *byte == quote => format!("\\{}", char::from(*byte)),
            b' '..=b'~' => char::from(*byte).to_string(),
            byte => format!("\\x{byte:02x}"),
        })
        .collect();
    let quote = char::from(quote);
    Some(format!("b{quote}{shown}{quote}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves CTL-076 and CTL-357 (`--legacy-values`): what `patronictl` 4.1.5 printed for each value.
    #[test]
    fn values_are_spelled_as_in_python() {
        for (of, text, expected) in [
            (Type::BOOL, "t", "True"),
            (Type::NUMERIC, "1.50", "1.50"),
            (Type::FLOAT8, "1e+300", "1e+300"),
            (Type::FLOAT8, "1", "1.0"),
            (Type::FLOAT8, "1e-05", "1e-05"),
            (Type::FLOAT8, "NaN", "nan"),
            (Type::FLOAT8, "-Infinity", "-inf"),
            (Type::FLOAT4, "0.1", "0.1"),
            (Type::JSONB, r#"{"a": [1, null, true, "x"]}"#, "{'a': [1, None, True, 'x']}"),
            (Type::JSON, r#"{"b": "it's", "c": "a\"b'"}"#, r#"{'b': "it's", 'c': 'a"b\''}"#),
            (Type::JSON, "\"s\"", "s"),
            (Type::JSON, "null", "None"),
            (Type::TIMESTAMP, "2026-01-02 03:04:05.1", "2026-01-02 03:04:05.100000"),
            (Type::TIMESTAMP, "2026-01-02 03:04:05", "2026-01-02 03:04:05"),
            (Type::TIMESTAMPTZ, "2026-01-02 01:04:05.123+00", "2026-01-02 01:04:05.123000+00:00"),
            (Type::TIMETZ, "10:11:12.25-03:30", "10:11:12.250000-03:30"),
            (Type::INTERVAL, "01:30:00", "1:30:00"),
            (Type::INTERVAL, "1 day 02:00:00", "1 day, 2:00:00"),
            (Type::INTERVAL, "-1 days -03:00:00", "-2 days, 21:00:00"),
            (Type::INTERVAL, "-00:00:00.5", "-1 day, 23:59:59.500000"),
            (Type::INTERVAL, "1 year 2 mons", "425 days, 0:00:00"),
            (Type::INTERVAL, "00:00:00", "0:00:00"),
            (Type::BYTEA, r"\x00ff41275c0a", r#"b"\x00\xffA'\\\n""#),
            (Type::INT4_ARRAY, "{{1,2},{3,NULL}}", "[[1, 2], [3, None]]"),
            (Type::NUMERIC_ARRAY, "{1.50,2}", "[Decimal('1.50'), Decimal('2')]"),
            (Type::TEXT_ARRAY, r#"{a'b,NULL,"c\"d"}"#, r#"["a'b", None, 'c"d']"#),
            (Type::BOOL_ARRAY, "{t,f}", "[True, False]"),
            (Type::FLOAT8_ARRAY, "{1.5,NaN}", "[1.5, nan]"),
            (Type::INT4_RANGE, "[1,5)", "[1, 5)"),
            (Type::INT4_RANGE, "[1,)", "[1, None)"),
            (Type::INT4_RANGE, "empty", "empty"),
            (
                Type::TS_RANGE,
                r#"["2026-01-01 00:00:00","2026-01-02 00:00:00")"#,
                "[2026-01-01 00:00:00, 2026-01-02 00:00:00)",
            ),
            (Type::TEXT, "x", "x"),
        ] {
            assert_eq!(spelled(of.oid(), text), expected, "{of} {text}");
        }
    }

    proptest::proptest! {
        /// No text makes the conversion panic.
        #[test]
        fn any_text_is_spelled(text in ".{0,30}") {
            for of in [
                Type::INTERVAL, Type::TIMESTAMPTZ, Type::BYTEA, Type::INT4_RANGE, Type::TEXT_ARRAY, Type::FLOAT8
            ] {
                let _ = spelled(of.oid(), &text);
            }
        }
    }
}

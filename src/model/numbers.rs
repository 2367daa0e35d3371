//! Converts numbers, booleans and text as Patroni and PostgreSQL do.

use serde_json::Value;

/// The unit of a number without one. Other units are only accepted if there is a base unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BaseUnit {
    /// No unit is accepted.
    None,
    Bytes,
    Megabytes,
    Milliseconds,
    Seconds,
    Days,
}

/// Reads on/off, true/false, yes/no and 1/0, in any case; anything else is no boolean.
pub fn boolean(value: &Value) -> Option<bool> {
    match python_text(value).to_ascii_lowercase().as_str() {
        "on" | "true" | "yes" | "1" => Some(true),
        "off" | "false" | "no" | "0" => Some(false),
        _ => None,
    }
}

/// Reads a switch of the agent's own: a [`boolean`], or y/n and t/f, which YAML 1.1 and PostgreSQL have too.
pub fn switch(value: &Value) -> Option<bool> {
    match python_text(value).trim().to_ascii_lowercase().as_str() {
        "y" | "t" => Some(true),
        "n" | "f" => Some(false),
        word => boolean(&word.into()),
    }
}

/// Reads a whole number: decimal, hexadecimal, or octal with a leading 0; with a sign; with a
/// fraction or an exponent, rounded half to even; with a unit only if there is a base unit.
pub fn integer(value: &Value, base: BaseUnit) -> Option<i64> {
    match value {
        Value::Number(number) => match number.as_i64() {
            Some(value) => Some(value),
            None => round(number.as_f64()?),
        },
        Value::String(text) => integer_text(text, |value, unit| scaled(value, unit, base)),
        Value::Null | Value::Bool(_) | Value::Array(_) | Value::Object(_) => None,
    }
}

/// Reads a size in a request, such as that of `lag=16MB`, in bytes. It differs from a setting in three ways: a fraction
/// of a unit is rounded in the next smaller unit, a decimal beyond 64 bits counts as the largest, and `1.` and `0X1`
/// are no numbers.
pub fn parse_size(text: &str) -> Option<i64> {
    let has_digit = |fraction: &str| fraction.starts_with(|c: char| c.is_ascii_digit());
    if text.contains('X') || !text.split('.').skip(1).all(has_digit) {
        return None;
    }
    integer_text(text, |value, unit| {
        let factor = scaled(1.0, unit, BaseUnit::Bytes)?;
        let smaller = (factor / 1024).max(1);
        let rounded = (value * (factor / smaller) as f64).round_ties_even();
        rounded.is_finite().then(|| (rounded as i64).saturating_mul(smaller))
    })
}

/// Reads a number and its unit. `scale` makes the result of both, unless the text is a plain decimal integer.
fn integer_text(text: &str, scale: impl Fn(f64, &str) -> Option<i64>) -> Option<i64> {
    let text = text.trim();
    let (negative, body) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    let signed = |value: f64| if negative { -value } else { value };
    if let Some(hex) = body.strip_prefix("0x").or_else(|| body.strip_prefix("0X")) {
        let end = hex.find(|c: char| !c.is_ascii_hexdigit()).unwrap_or(hex.len());
        let value = i64::from_str_radix(&hex[..end], 16).ok()?;
        return scale(signed(value as f64), &hex[end..]);
    }
    let whole = body.find(|c: char| !c.is_ascii_digit()).unwrap_or(body.len());
    let octal = whole > 1 && body.starts_with('0') && !body[whole..].starts_with(['.', 'e', 'E']);
    if octal {
        let value = i64::from_str_radix(&body[..whole], 8).ok()?;
        return scale(signed(value as f64), &body[whole..]);
    }
    let end = decimal_end(body)?;
    let plain = &body[..end];
    match plain.parse::<i64>() {
        Ok(value) if body[end..].trim().is_empty() => Some(if negative { -value } else { value }),
        Ok(_) | Err(_) => scale(signed(plain.parse().ok()?), &body[end..]),
    }
}

/// The end of the longest decimal number at the beginning of the text.
fn decimal_end(body: &str) -> Option<usize> {
    let bytes = body.as_bytes();
    let digits =
        |from: usize| from + bytes[from..].iter().take_while(|b| b.is_ascii_digit()).count();
    let whole = digits(0);
    let mut end = whole;
    if bytes.get(end) == Some(&b'.') {
        end = digits(end + 1);
    }
    if end == 0 || (whole == 0 && end == 1) {
        return None;
    }
    if matches!(bytes.get(end), Some(b'e' | b'E')) {
        let sign = usize::from(matches!(bytes.get(end + 1), Some(b'+' | b'-')));
        let exponent = digits((end + 1 + sign).min(bytes.len()));
        if exponent > end + 1 + sign {
            end = exponent;
        }
    }
    Some(end)
}

fn scaled(value: f64, unit: &str, base: BaseUnit) -> Option<i64> {
    const KB: f64 = 1024.0;
    let unit = unit.trim();
    let factor = match (base, unit) {
        (_, "") => 1.0,
        (BaseUnit::None, _) => return None,
        (BaseUnit::Bytes, "B") => 1.0,
        (BaseUnit::Bytes, "kB") => KB,
        (BaseUnit::Bytes, "MB") => KB * KB,
        (BaseUnit::Bytes, "GB") => KB * KB * KB,
        (BaseUnit::Bytes, "TB") => KB * KB * KB * KB,
        (BaseUnit::Megabytes, "B") => 1.0 / KB / KB,
        (BaseUnit::Megabytes, "kB") => 1.0 / KB,
        (BaseUnit::Megabytes, "MB") => 1.0,
        (BaseUnit::Megabytes, "GB") => KB,
        (BaseUnit::Megabytes, "TB") => KB * KB,
        (BaseUnit::Seconds, "us") => 1e-6,
        (BaseUnit::Seconds, "ms") => 1e-3,
        (BaseUnit::Seconds, "s" | "sec" | "second" | "seconds") => 1.0,
        (BaseUnit::Seconds, "m" | "min" | "minute" | "minutes") => 60.0,
        (BaseUnit::Seconds, "h" | "hour" | "hours") => 3600.0,
        (BaseUnit::Seconds, "d" | "day" | "days") => 86400.0,
        (BaseUnit::Milliseconds, _) => return scaled(value * 1000.0, unit, BaseUnit::Seconds),
        (BaseUnit::Days, "d" | "day" | "days") => 1.0,
        (BaseUnit::Days, "w" | "week" | "weeks") => 7.0,
        (BaseUnit::Bytes | BaseUnit::Megabytes | BaseUnit::Seconds | BaseUnit::Days, _) => {
            return None;
        }
    };
    round(value * factor)
}

fn round(value: f64) -> Option<i64> {
    let rounded = value.round_ties_even();
    (rounded.is_finite() && rounded.abs() < 9.2e18).then_some(rounded as i64)
}

/// The text that Python's `str()` makes of a value: `True`, `1.0`, `1e-05`, `None`.
pub fn python_text(value: &Value) -> String {
    match value {
        Value::Null => "None".to_owned(),
        Value::Bool(true) => "True".to_owned(),
        Value::Bool(false) => "False".to_owned(),
        Value::String(text) => text.clone(),
        Value::Number(number) => match number.as_f64() {
            Some(float) if number.is_f64() => python_float(float),
            Some(_) | None => number.to_string(),
        },
        Value::Array(_) | Value::Object(_) => value.to_string(),
    }
}

fn python_float(value: f64) -> String {
    let text = format!("{value:e}");
    let Some((mantissa, exponent)) = text.split_once('e') else { return text };
    match exponent.parse::<i32>() {
        // Of two texts that are equally near, serde_json takes the even one, as Python does.
        Ok(-4..16) | Err(_) => Value::from(value).to_string(),
        Ok(exponent) => {
            let sign = if exponent < 0 { '-' } else { '+' };
            format!("{mantissa}e{sign}{:02}", exponent.unsigned_abs())
        }
    }
}

/// Formats a number of bytes as PostgreSQL does.
pub fn size_text(bytes: u64) -> String {
    match bytes {
        0..10_240 => format!("{bytes} bytes"),
        10_240..10_485_760 => format!("{} kB", bytes / 1024),
        10_485_760..10_737_418_240 => format!("{} MB", bytes / 1_048_576),
        _ => format!("{} GB", bytes / 1_073_741_824),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn integers() {
        use BaseUnit::*;
        for (value, base, expected) in [
            (json!("10"), None, Some(10)),
            (json!(10), None, Some(10)),
            (json!("0x1F"), None, Some(31)),
            (json!("010"), None, Some(8)),
            (json!("-5"), None, Some(-5)),
            (json!("1.5"), None, Some(2)),
            (json!("2.5"), None, Some(2)),
            (json!("1e3"), None, Some(1000)),
            (json!("10MB"), None, Option::None),
            (json!("10MB"), Bytes, Some(10 << 20)),
            (json!("1.5GB"), Megabytes, Some(1536)),
            (json!("16MB"), Megabytes, Some(16)),
            (json!("1 h"), Seconds, Some(3600)),
            (json!("1000 ms"), Seconds, Some(1)),
            (json!("5m"), Seconds, Some(300)),
            (json!("1.5s"), Milliseconds, Some(1500)),
            (json!("90d"), Days, Some(90)),
            (json!("2 weeks"), Days, Some(14)),
            (json!("3m"), Days, Option::None),
            (json!("1H"), Seconds, Option::None),
            (json!(""), None, Option::None),
            (json!("abc"), None, Option::None),
            (json!(true), None, Option::None),
            (json!("9223372036854775807"), None, Some(i64::MAX)),
            (json!("1e400"), None, Option::None),
            (json!("é"), None, Option::None),
        ] {
            assert_eq!(integer(&value, base), expected, "{value}");
        }
    }

    #[test]
    fn booleans() {
        for (value, expected) in [
            (json!("on"), Some(true)),
            (json!("FALSE"), Some(false)),
            (json!(true), Some(true)),
            (json!(1), Some(true)),
            (json!("0"), Some(false)),
            (json!("t"), None),
            (json!(2), None),
            (json!(null), None),
        ] {
            assert_eq!(boolean(&value), expected, "{value}");
        }
    }

    #[test]
    fn pythons_spelling() {
        for (value, expected) in [
            (json!(true), "True"),
            (json!(1.0), "1.0"),
            (json!(0.00001), "1e-05"),
            (json!(1.5e-7), "1.5e-07"),
            (json!(1e16), "1e+16"),
            (json!(9_999_999_999_999_998.0), "9999999999999998.0"),
            (json!(1.5e300), "1.5e+300"),
            (json!(721_222_259_276_167.2), "721222259276167.2"),
            (json!(0.0001), "0.0001"),
            (json!(5), "5"),
            (json!("x"), "x"),
            (json!(null), "None"),
        ] {
            assert_eq!(python_text(&value), expected);
        }
    }

    #[test]
    fn sizes_as_the_table_says() {
        for (text, bytes) in [
            ("1048576", Some(1_048_576)),
            ("16kB", Some(16_384)),
            ("64MB", Some(67_108_864)),
            ("1GB", Some(1_073_741_824)),
            ("1TB", Some(1_099_511_627_776)),
            ("4097.5kB", Some(4_195_840)),
            ("1.5MB", Some(1_572_864)),
            (".5MB", Some(524_288)),
            ("1e3kB", Some(1_024_000)),
            ("0x10", Some(16)),
            ("010", Some(8)),
            ("0", Some(0)),
            (" 16 kB ", Some(16_384)),
            ("5B", Some(5)),
            ("0.5", Some(0)),
            ("1.5", Some(2)),
            ("2.5", Some(2)),
            ("-1", Some(-1)),
            ("99999999999999999999", Some(i64::MAX)),
            ("10mb", None),
            ("10KB", None),
            ("10K", None),
            ("1PB", None),
            ("1MBx", None),
            ("abc", None),
            ("08", None),
            ("1_000", None),
            ("1e400", None),
            ("", None),
            ("-", None),
            (".", None),
            ("1.", None),
            ("ä", None),
        ] {
            assert_eq!(parse_size(text), bytes, "{text:?}");
        }
    }
}

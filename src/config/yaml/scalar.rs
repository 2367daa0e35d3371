//! Determines the type of a plain scalar in YAML 1.1, exactly as PyYAML does.

use super::YamlValue;

/// The value of a plain (unquoted) scalar. Dates stay text.
pub fn plain(text: &str) -> YamlValue {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => return YamlValue::Null,
        "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => {
            return YamlValue::Bool(true);
        }
        "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => {
            return YamlValue::Bool(false);
        }
        _ => {}
    }
    int(text).or_else(|| float(text)).unwrap_or_else(|| YamlValue::Text(text.to_owned()))
}

/// Returns whether PyYAML reads a plain scalar as text. Dates, `<<` and `=` are none, and neither are numbers that
/// it cannot read.
pub fn is_plain_text(text: &str) -> bool {
    let unsigned = sign(text).1;
    let no_digits = ["0b", "0x"].iter().any(|start| {
        let digits = unsigned.strip_prefix(start).unwrap_or_default();
        !digits.is_empty() && digits.chars().all(|c| c == '_')
    });
    matches!(plain(text), YamlValue::Text(_))
        && int(text).is_none()
        && !no_digits
        && !matches!(text, "<<" | "=")
        && timestamp(text).is_none()
}

/// True for a number in base 60, or in octal without a letter that says so.
pub(super) fn is_odd_number(text: &str) -> bool {
    let digits = sign(text).1;
    let is_octal = digits.len() > 1
        && digits.starts_with('0')
        && digits.bytes().all(|byte| byte.is_ascii_digit() || byte == b'_');
    is_octal || digits.contains(':')
}

/// Reads `2021-01-31`, or a date with a time; only whether it is one matters.
fn timestamp(text: &str) -> Option<()> {
    let rest = digits(text, 4, 4)?.strip_prefix('-')?;
    let rest = digits(rest, 1, 2)?.strip_prefix('-')?;
    let rest = digits(rest, 1, 2)?;
    if rest.is_empty() {
        return (text.len() == "2021-01-31".len()).then_some(());
    }
    let blanks = [' ', '\t'];
    let time = rest.strip_prefix(['T', 't']).or_else(|| {
        let time = rest.trim_start_matches(blanks);
        (time.len() < rest.len()).then_some(time)
    })?;
    let rest = digits(time, 1, 2)?.strip_prefix(':')?;
    let rest = digits(rest, 2, 2)?.strip_prefix(':')?;
    let rest = digits(rest, 2, 2)?;
    let rest = match rest.strip_prefix('.') {
        Some(fraction) => fraction.trim_start_matches(|c: char| c.is_ascii_digit()),
        None => rest,
    };
    let zone = rest.trim_start_matches(blanks);
    if rest.is_empty() || zone == "Z" {
        return Some(());
    }
    let minutes = digits(zone.strip_prefix(['+', '-'])?, 1, 2)?;
    let end = if minutes.is_empty() { "" } else { digits(minutes.strip_prefix(':')?, 2, 2)? };
    end.is_empty().then_some(())
}

/// Returns what follows the first `most` digits; `None` if there are fewer than `least`.
fn digits(text: &str, least: usize, most: usize) -> Option<&str> {
    let count = text.bytes().take(most).take_while(u8::is_ascii_digit).count();
    text.get(count..).filter(|_| count >= least)
}

/// Reads a whole number: binary, octal with a leading zero, decimal, hexadecimal or base 60, with
/// underscores anywhere inside. A number that does not fit into 64 bits keeps its digits as text.
pub(super) fn int(text: &str) -> Option<YamlValue> {
    let (negative, digits) = sign(text);
    let value: Option<i128> = if let Some(binary) = digits.strip_prefix("0b") {
        radix(binary, 2)?
    } else if let Some(hex) = digits.strip_prefix("0x") {
        radix(hex, 16)?
    } else if digits == "0" {
        Some(0)
    } else if let Some(octal) = digits.strip_prefix('0') {
        radix(octal, 8)?
    } else if !digits.starts_with(|c: char| c.is_ascii_digit()) {
        return None;
    } else if digits.contains(':') {
        let parts = sexagesimal(digits)?;
        parts.iter().try_fold(0i128, |sum, part| sum.checked_mul(60)?.checked_add(*part))
    } else {
        radix(digits, 10)?
    };
    let signed = value.map(|v| if negative { -v } else { v });
    Some(match signed.and_then(|v| i64::try_from(v).ok()) {
        Some(value) => YamlValue::Int(value),
        None => YamlValue::Text(text.replace('_', "").trim_start_matches('+').to_owned()),
    })
}

/// Reads a number with a point (an exponent needs its sign), a number of base 60 with a fraction,
/// infinity, or "not a number".
pub(super) fn float(text: &str) -> Option<YamlValue> {
    if matches!(text, ".nan" | ".NaN" | ".NAN") {
        return Some(YamlValue::Float(f64::NAN));
    }
    let (negative, body) = sign(text);
    let factor = if negative { -1.0 } else { 1.0 };
    if matches!(body, ".inf" | ".Inf" | ".INF") {
        return Some(YamlValue::Float(factor * f64::INFINITY));
    }
    if let Some((whole, fraction)) = body.split_once('.')
        && whole.contains(':')
    {
        let parts = sexagesimal(whole)?;
        if !fraction.chars().all(|c| c.is_ascii_digit() || c == '_') {
            return None;
        }
        let whole = parts.iter().fold(0.0, |sum, part| sum * 60.0 + *part as f64);
        let fraction = format!("0.{}", fraction.replace('_', ""));
        return Some(YamlValue::Float(factor * (whole + fraction.parse::<f64>().unwrap_or(0.0))));
    }
    let (mantissa, exponent) = match body.split_once(['e', 'E']) {
        Some((mantissa, exponent)) => (mantissa, Some(exponent)),
        None => (body, None),
    };
    if let Some(exponent) = exponent {
        let digits = exponent.strip_prefix(['+', '-'])?;
        if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
            return None;
        }
    }
    let (whole, fraction) = mantissa.split_once('.')?;
    let loose = |part: &str| part.chars().all(|c| c.is_ascii_digit() || c == '_');
    let begins = |part: &str| part.starts_with(|c: char| c.is_ascii_digit());
    // Without digits before the point, a digit must follow the point, and there must be no sign.
    let valid = if whole.is_empty() {
        text.starts_with('.') && begins(fraction) && loose(fraction)
    } else {
        begins(whole) && loose(whole) && loose(fraction)
    };
    if !valid {
        return None;
    }
    text.replace('_', "").parse().ok().map(YamlValue::Float)
}

fn sign(text: &str) -> (bool, &str) {
    match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    }
}

/// `None`: the text is no number in this radix. `Some(None)`: the number is too large.
fn radix(digits: &str, radix: u32) -> Option<Option<i128>> {
    let valid = !digits.is_empty() && digits.chars().all(|c| c == '_' || c.is_digit(radix));
    let digits = digits.replace('_', "");
    if !valid {
        return None;
    }
    if digits.is_empty() {
        // PyYAML reads `0_` as zero, and cannot read `0b_` and `0x_`.
        return (radix == 8).then_some(Some(0));
    }
    Some(i128::from_str_radix(&digits, radix).ok())
}

/// Splits `190:20:30` into its parts; each part after the first is below 60.
fn sexagesimal(text: &str) -> Option<Vec<i128>> {
    let mut parts = text.split(':');
    let first = parts.next()?;
    let digits = |part: &str| part.chars().all(|c| c.is_ascii_digit() || c == '_');
    if !first.starts_with(|c: char| c.is_ascii_digit()) || !digits(first) {
        return None;
    }
    let mut values = vec![first.replace('_', "").parse().ok()?];
    for part in parts {
        let bytes = part.as_bytes();
        let valid = match bytes {
            [one] => one.is_ascii_digit(),
            [ten, one] => (b'0'..=b'5').contains(ten) && one.is_ascii_digit(),
            _ => false,
        };
        if !valid {
            return None;
        }
        values.push(part.parse().ok()?);
    }
    Some(values)
}

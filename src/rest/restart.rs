//! The values in the body of `POST /restart` that `hathi ctl` reads from its options, too.

use hathi_model::command::OperatorReply;
use serde_json::Value;

/// Converts `15.3` to 150003 and `9.6.2` to 90602, as `server_version_num` counts.
///
/// # Errors
/// The refusal for the client, which operators' tools print, too.
pub fn parse_version(value: &Value) -> Result<u32, OperatorReply> {
    let text = match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let parts: Option<Vec<u32>> =
        text.split('.').map(|part| part.trim().parse::<u16>().ok().map(u32::from)).collect();
    match parts.as_deref() {
        None => Err(OperatorReply::new(400, format!("Invalid PostgreSQL version: {text}"))),
        Some([major, minor]) if *major >= 10 => Ok(major * 10_000 + minor),
        Some([first, second, third]) => Ok(first * 10_000 + second * 100 + third),
        Some(_) => {
            let text =
                format!("Invalid PostgreSQL version format: X.Y or X.Y.Z is accepted: {text}");
            Err(OperatorReply::new(400, text))
        }
    }
}

/// Reads a time above zero in seconds: a number, or a text with a unit; halves round to even. Operators' tools read
/// their options with it, too.
pub fn parse_timeout(value: &Value) -> Option<u32> {
    let (number, factor) = match value {
        Value::Number(number) => (number.as_f64()?, 1.0),
        Value::String(text) => {
            let text = text.trim();
            let unit_at = text.find(|c: char| c.is_ascii_alphabetic()).unwrap_or(text.len());
            let (number, unit) = text.split_at_checked(unit_at)?;
            let factor = match unit {
                "" | "s" => 1.0,
                "us" => 1e-6,
                "ms" => 1e-3,
                "min" => 60.0,
                "h" => 3600.0,
                "d" => 86_400.0,
                _ => return None,
            };
            (number.trim().parse::<f64>().ok()?, factor)
        }
        Value::Null | Value::Bool(_) | Value::Array(_) | Value::Object(_) => return None,
    };
    let seconds = (number * factor).round_ties_even();
    (seconds >= 1.0 && seconds <= f64::from(u32::MAX / 1000)).then_some(seconds as u32)
}

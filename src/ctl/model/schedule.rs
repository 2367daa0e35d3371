//! Times that operators type and read: ISO 8601, a time of day, and a distance from now. (CTL-035, CTL-155, CTL-156,
//! CTL-371)
//!
//! All other forms are refused, because a switchover at a wrong time is worse than a second question.

use crate::outcome::CtlError;
use chrono::{
    DateTime, Datelike, FixedOffset, Local, NaiveDate, NaiveDateTime, NaiveTime, TimeDelta,
    TimeZone, Timelike,
};
use hathi_dcs::timestamp::{self, ParsedTimestamp};

/// Reads a time; `None` for `now` and an empty text. Without a zone it is local time, and without a date it is today.
///
/// # Errors
/// The text has none of the accepted forms.
pub fn parse(text: &str) -> Result<Option<DateTime<FixedOffset>>, CtlError> {
    let input = text.trim().to_ascii_lowercase();
    if matches!(input.as_str(), "" | "now") {
        return Ok(None);
    }
    let now = Local::now();
    let at = match input.strip_prefix("in ").or(input.strip_prefix('+')).and_then(parse_duration) {
        Some(delay) => now.with_nanosecond(0).map(|now| (now + delay).fixed_offset()),
        None => parse_absolute(&input, now.date_naive()),
    };
    // The first two sentences are those of patronictl, for which scripts may search.
    at.map(Some).ok_or_else(|| {
        CtlError::refused(format!(
            "Unable to parse scheduled timestamp ({text}). It should be in an unambiguous format (e.g. ISO 8601): \
             YYYY-MM-DDTHH:MM[:SS][+HH:MM], HH:MM, tomorrow HH:MM, in 2 hours, or now"
        ))
    })
}

/// Reads a moment in the past, such as `03:00`, `yesterday 03:00` or `2 hours ago`; `None` for `now` and an empty text.
/// A time of day alone means its last occurrence. (CTL-376)
///
/// # Errors
/// The text has none of the accepted forms.
pub fn parse_past(text: &str) -> Result<Option<DateTime<FixedOffset>>, CtlError> {
    let input = text.trim().to_ascii_lowercase();
    if matches!(input.as_str(), "" | "now") {
        return Ok(None);
    }
    let now = Local::now();
    let at = match input.strip_suffix(" ago").and_then(parse_duration) {
        Some(age) => Some((now - age).fixed_offset()),
        None => last_occurrence(&input, now),
    };
    at.map(Some).ok_or_else(|| {
        CtlError::refused(format!(
            "{text:?} is not a valid time in the past; examples: 03:00, yesterday 03:00, 2 hours ago, 2026-11-23T03:00"
        ))
    })
}

/// Reads the value of `--time` for a restore.
///
/// # Errors
/// The line for the operator.
pub fn parse_restore_time(text: &str) -> Result<DateTime<chrono::Utc>, String> {
    let time = parse_past(text).map_err(|why| why.to_string())?.filter(|at| *at < Local::now());
    let future = || {
        format!(
            "--time {text:?} is not in the past; without --time all that is in the archive is restored"
        )
    };
    time.map(|at| at.to_utc()).ok_or_else(future)
}

fn last_occurrence(text: &str, now: DateTime<Local>) -> Option<DateTime<FixedOffset>> {
    let today = now.date_naive();
    let at = parse_absolute(text, today)?;
    match split_date(text, today) {
        None if at > now => parse_absolute(text, today.pred_opt()?),
        Some(_) | None => Some(at),
    }
}

/// Returns the time in an hour, which questions show as an example: `2026-11-23T21:14`. (CTL-150, CTL-186)
pub fn next_hour() -> String {
    (Local::now() + TimeDelta::hours(1)).format("%Y-%m-%dT%H:%M").to_string()
}

/// Returns the time with which messages of a switchover begin: `2026-11-23 20:52:51.85863`. (CTL-035)
pub fn message_timestamp() -> String {
    let now = Local::now();
    format!("{}.{:05}", now.format("%Y-%m-%d %H:%M:%S"), now.timestamp_subsec_micros() / 10)
}

/// Reads `30 minutes`, `2h` or `1 day`.
fn parse_duration(text: &str) -> Option<TimeDelta> {
    let text = text.trim();
    let unit_at = text.find(|c: char| !c.is_ascii_digit())?;
    let number = i64::from(text[..unit_at].parse::<u16>().ok()?);
    match text[unit_at..].trim_start() {
        "second" | "seconds" => Some(TimeDelta::seconds(number)),
        "min" | "minute" | "minutes" => Some(TimeDelta::minutes(number)),
        "h" | "hour" | "hours" => Some(TimeDelta::hours(number)),
        "day" | "days" => Some(TimeDelta::days(number)),
        _ => None,
    }
}

/// Reads a date, a time of day with an optional zone, or both, from text in lower case. A date alone means midnight.
fn parse_absolute(text: &str, today: NaiveDate) -> Option<DateTime<FixedOffset>> {
    // Scripts pass the output of `date`. Of the names of zones only UTC has a single meaning.
    for format in ["%a %b %e %T utc %Y", "%a %b %e %I:%M:%S %p utc %Y"] {
        if let Ok(at) = NaiveDateTime::parse_from_str(text, format) {
            return Some(at.and_utc().fixed_offset());
        }
    }
    if let Ok(at) = DateTime::parse_from_str(text, "%a, %d %b %Y %T %z") {
        return Some(at);
    }
    let (date, rest) =
        split_date(text, today).map_or((None, text), |(date, rest)| (Some(date), rest));
    let zone_at = rest.find(|c| !matches!(c, '0'..='9' | ':' | '.')).unwrap_or(rest.len());
    let (time, zone) = rest.split_at(zone_at);
    let time = match time.len() {
        _ if time.contains(':') => NaiveTime::parse_from_str(time, "%H:%M:%S%.f")
            .or_else(|_| NaiveTime::parse_from_str(time, "%H:%M"))
            .ok()?,
        0 if zone.is_empty() => NaiveTime::MIN,
        // Digits alone are a time only after a date: `20261223T2100`.
        2 | 4 | 6 if date.is_some() => {
            NaiveTime::parse_from_str(&format!("{time:0<6}"), "%H%M%S").ok()?
        }
        _ => return None,
    };
    let at = date.unwrap_or(today).and_time(time);
    if zone.is_empty() {
        // Of the two moments at the end of summer time this is the first.
        return Local.from_local_datetime(&at).earliest().map(|at| at.fixed_offset());
    }
    match timestamp::read(&format!("{}{zone}", at.format("%Y-%m-%dT%H:%M:%S%.f"))) {
        ParsedTimestamp::At(at) => Some(at),
        ParsedTimestamp::WithoutZone | ParsedTimestamp::Unreadable => None,
    }
}

/// Returns the date with which the text begins, and the rest.
fn split_date(text: &str, today: NaiveDate) -> Option<(NaiveDate, &str)> {
    let (word, rest) = text.split_once(' ').unwrap_or((text, ""));
    let (date, rest) = match word {
        "today" => (today, rest),
        "tomorrow" => (today.succ_opt()?, rest),
        "yesterday" => (today.pred_opt()?, rest),
        _ => {
            let (word, rest) = text.split_once(['t', ' ']).unwrap_or((text, ""));
            let format = if word.len() == "20261223".len() { "%Y%m%d" } else { "%Y-%m-%d" };
            (NaiveDate::parse_from_str(word, format).ok()?, rest)
        }
    };
    // chrono accepts a year of two digits, and takes it literally.
    (1970..10_000).contains(&date.year()).then_some((date, rest.trim_start()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves CTL-156 (the forms, the zone of this machine), CTL-371: on Tuesday, 22 December 2026.
    #[test]
    fn the_accepted_forms_are_read() {
        let today = NaiveDate::from_ymd_opt(2026, 12, 22).unwrap();
        for (text, expected) in [
            ("2026-12-23T21:00", "2026-12-23T21:00:00"),
            ("2026-12-23 21:00", "2026-12-23T21:00:00"),
            ("2026-12-23 21:00:30.5", "2026-12-23T21:00:30.500"),
            ("2026-12-23t21:00z", "2026-12-23T21:00:00Z"),
            ("2026-12-23T21:00+02:00", "2026-12-23T21:00:00+02:00"),
            ("2026-12-23T21:00:00-0700", "2026-12-23T21:00:00-07:00"),
            ("2026-12-23 21:00 +0200", "2026-12-23T21:00:00+02:00"),
            ("2026-12-23 21:00:30.123456+00:00", "2026-12-23T21:00:30.123456Z"),
            ("2026-12-23T21:00:30.123456789+00:00", "2026-12-23T21:00:30.123456789Z"),
            ("2026-12-23", "2026-12-23T00:00:00"),
            ("20261223T2100", "2026-12-23T21:00:00"),
            ("20261223T210030Z", "2026-12-23T21:00:30Z"),
            ("20261223 2100", "2026-12-23T21:00:00"),
            ("2026-12-23T21", "2026-12-23T21:00:00"),
            ("21:00", "2026-12-22T21:00:00"),
            ("21:00 UTC", "2026-12-22T21:00:00Z"),
            ("21:00+0200", "2026-12-22T21:00:00+02:00"),
            ("today 9:30", "2026-12-22T09:30:00"),
            ("Tomorrow 10:00", "2026-12-23T10:00:00"),
            ("Mon Dec 28 10:00:00 UTC 2026", "2026-12-28T10:00:00Z"),
            ("Fri Jan  1 10:00:00 PM UTC 2027", "2027-01-01T22:00:00Z"),
            ("Mon, 28 Dec 2026 10:00:00 +0100", "2026-12-28T10:00:00+01:00"),
        ] {
            let expected = DateTime::parse_from_rfc3339(expected).unwrap_or_else(|_| {
                Local.from_local_datetime(&expected.parse().unwrap()).unwrap().fixed_offset()
            });
            let at = parse_absolute(&text.to_ascii_lowercase(), today);
            assert_eq!(at.map(|at| at.to_rfc3339()), Some(expected.to_rfc3339()), "{text}");
        }
        for text in ["", "now", " now "] {
            assert_eq!(parse(text), Ok(None), "{text:?}");
        }
        let utc = parse("2036-07-01T10:00Z").ok().flatten().map(|at| timestamp::iso(&at));
        assert_eq!(utc.as_deref(), Some("2036-07-01T10:00:00+00:00"));
    }

    /// Proves CTL-155 (a time that cannot be read), CTL-371: patronictl 4.1.5 reads the second half of the list.
    #[test]
    fn other_forms_are_refused() {
        for text in [
            "x",
            "soon",
            "10:00 soon",
            "am",
            "T",
            "1798000000",
            "210030",
            "2026-12-23 25:00",
            "2026-02-30 10:00",
            "2026-13-01 10:00",
            "2026-12-23 21:00 21:00",
            "13:00 pm",
            "ä 10:00",
            "+0200",
            "+02:00",
            "in a while",
            "30 minutes",
            "+5 m",
            "in ä",
            "tomorrow +02",
            "10",
            "2026",
            "2026-12",
            "2100",
            "9:30 pm",
            "01.02.2027 10:00",
            "1/2/27 10:00",
            "01-02-27 10:00",
            "12/28/2026 10:00",
            "Monday 10:00",
            "28 Dec 10:00",
            "Tue Dec 28 10:00:00 UTC 2026",
            "Mon Dec 28 10:00:00 CET 2026",
            "21:00 GMT+3",
            "2026-12-23 21:00 AKDT",
        ] {
            let error = parse(text).expect_err(text).to_string();
            let start = format!(
                "Unable to parse scheduled timestamp ({text}). It should be in an unambiguous format (e.g. ISO 8601)"
            );
            assert!(error.starts_with(&start) && error.ends_with("in 2 hours, or now"), "{error}");
        }
    }

    /// Proves CTL-371 (times from now on), CTL-376 (times before now).
    #[test]
    fn a_distance_from_now_is_a_time() {
        let minutes_ahead = |at: Result<Option<DateTime<FixedOffset>>, CtlError>| {
            let seconds = (at.unwrap().unwrap() - Local::now().fixed_offset()).num_seconds();
            (seconds + 30).div_euclid(60)
        };
        for (text, minutes) in [
            ("in 30 minutes", 30),
            ("+2h", 120),
            ("+ 1 hour", 60),
            ("in 5min", 5),
            ("in 2 days", 2880),
        ] {
            assert_eq!(minutes_ahead(parse(text)), minutes, "{text}");
        }
        for (text, minutes) in [("2 hours ago", -120), ("30min ago", -30), ("1 Day ago", -1440)] {
            assert_eq!(minutes_ahead(parse_past(text)), minutes, "{text}");
        }
    }

    /// Proves CTL-376: on Tuesday, 22 December 2026, at 10:00.
    #[test]
    fn a_time_of_day_means_its_last_occurrence() {
        let now = Local.with_ymd_and_hms(2026, 12, 22, 10, 0, 0).earliest().expect("a time");
        for (text, expected) in [
            ("03:00", "2026-12-22T03:00"),
            ("11:00", "2026-12-21T11:00"),
            ("yesterday 11:00", "2026-12-21T11:00"),
            ("yesterday", "2026-12-21T00:00"),
            ("2026-12-21t03:00", "2026-12-21T03:00"),
            // The date is explicit, and the caller refuses it.
            ("tomorrow 03:00", "2026-12-23T03:00"),
        ] {
            let at = last_occurrence(text, now).map(|at| at.format("%Y-%m-%dT%H:%M").to_string());
            assert_eq!(at.as_deref(), Some(expected), "{text}");
        }
        for text in ["", " now "] {
            assert_eq!(parse_past(text), Ok(None), "{text:?}");
        }
        for text in ["ago", "last night", "a while ago", "3", "hours ago"] {
            let error = parse_past(text).expect_err("no time").to_string();
            assert!(error.contains(text) && error.contains("2 hours ago"), "{error}");
        }
    }

    proptest::proptest! {
        #[test]
        fn no_text_panics(text in ".{0,30}") {
            let _ = (parse(&text), parse_past(&text));
        }

        #[test]
        fn nearly_right_does_not_panic(text in "[0-9]{1,8}[-/.T ]?[0-9]{0,4}[-/. ]?[0-9:]{0,8}( ?(am|PM|Z|[+-][0-9:]{0,6}))?") {
            let _ = parse(&text);
        }
    }
}

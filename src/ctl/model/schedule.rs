//! Times that operators type and read: ISO 8601, a time of day, and a distance from now.
//!
//! All other forms are refused, because a switchover at a wrong time is worse than a second question.

use crate::outcome::CtlError;
use chrono::{
    DateTime, Datelike, FixedOffset, Local, NaiveDate, NaiveDateTime, NaiveTime, TimeDelta,
    TimeZone, Timelike,
};
use hathi_dcs::timestamp::{self, ParsedTimestamp};
use std::collections::BTreeSet;
use std::ffi::CStr;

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
             YYYY-MM-DDTHH:MM[:SS][+HH:MM], HH:MM, tomorrow HH:MM, in 2 hours, or now{}",
            zone_hint(&input)
        ))
    })
}

/// Reads a moment in the past, such as `03:00`, `yesterday 03:00` or `2 hours ago`; `None` for `now` and an empty text.
/// A time of day alone means its last occurrence.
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
            "{text:?} is not a valid time in the past; examples: 03:00, yesterday 03:00, 2 hours ago, 2026-11-23T03:00{}",
            zone_hint(&input)
        ))
    })
}

/// Returns the end of an error message, if the zone is all that is wrong with the text.
fn zone_hint(text: &str) -> &'static str {
    let is_time =
        |text: &str| parse_absolute(&format!("{text} utc"), Local::now().date_naive()).is_some();
    let (time, zone) = text.rsplit_once(' ').unwrap_or_default();
    if is_time(text) {
        "; this local time occurs twice or never, because the clocks change: add an offset, such as +01"
    } else if zone.chars().all(|c| c.is_ascii_alphabetic()) && is_time(time) {
        "; only UTC and this machine's zone are known by name: write an offset, such as +01"
    } else {
        ""
    }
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

/// Returns the time in an hour, which questions show as an example: `2026-11-23T21:14`.
pub fn next_hour() -> String {
    (Local::now() + TimeDelta::hours(1)).format("%Y-%m-%dT%H:%M").to_string()
}

/// Returns the time with which messages of a switchover begin: `2026-11-23 20:52:51.85863`.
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
    // The output of `date` in the C locale and the English ones. The zone is its last word, or stands before the year.
    for format in [
        "%a %b %e %T %Z %Y",
        "%a %b %e %r %Z %Y",
        "%a %e %b %T %Z %Y",
        "%a %e %b %Y %T %Z",
        "%a %e %b %Y %r %Z",
    ] {
        if let Ok(at) = NaiveDateTime::parse_from_str(text, format) {
            return in_zone(at, text.rsplit(' ').nth(usize::from(format.ends_with('Y')))?);
        }
    }
    if let Ok(at) = DateTime::parse_from_str(text, "%a, %d %b %Y %T %z") {
        return Some(at);
    }
    let (date, rest) =
        split_date(text, today).map_or((None, text), |(date, rest)| (Some(date), rest));
    let rest = rest.replace(',', "."); // `date -Ins`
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
    in_zone(date.unwrap_or(today).and_time(time), zone.trim())
}

/// Places a time in a zone: an offset, UTC, or this machine's, with or without its name. Other names have several
/// meanings. A local time that occurs twice needs the name.
fn in_zone(at: NaiveDateTime, zone: &str) -> Option<DateTime<FixedOffset>> {
    if let ParsedTimestamp::At(at) = timestamp::read(&format!("{}{zone}", at.format("%FT%T%.f"))) {
        return Some(at);
    }
    let moments = Local.from_local_datetime(&at);
    let is_meant = |moment: &DateTime<Local>| {
        moment.with_timezone(&Local).naive_local() == at
            && (zone.is_empty()
                || zone_name(moment).is_some_and(|name| name.eq_ignore_ascii_case(zone)))
    };
    let meant: BTreeSet<_> =
        [moments.earliest(), moments.latest()].into_iter().flatten().filter(is_meant).collect();
    meant.first().filter(|_| meant.len() == 1).map(DateTime::fixed_offset)
}

/// Returns the name of this machine's zone at a moment, such as `CEST`. chrono knows only the offset.
fn zone_name(moment: &DateTime<Local>) -> Option<String> {
    // SAFETY: zeros are a valid `tm`, and its `tm_zone` stays null or points to a string that the C library keeps.
    unsafe {
        let mut fields: libc::tm = std::mem::zeroed();
        libc::localtime_r(&moment.timestamp(), &mut fields);
        (!fields.tm_zone.is_null())
            .then(|| CStr::from_ptr(fields.tm_zone).to_string_lossy().into_owned())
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

    /// On Tuesday, 22 December 2026.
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

    /// `patronictl` 4.1.5 reads the second half of the list.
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
            "Mon Dec 28 10:00:00 AKDT 2026",
            "21:00 GMT+3",
            "2026-12-23 21:00 AKDT",
        ] {
            let error = parse(text).expect_err(text).to_string();
            let start = format!(
                "Unable to parse scheduled timestamp ({text}). It should be in an unambiguous format (e.g. ISO 8601)"
            );
            assert!(error.starts_with(&start) && error.contains("in 2 hours, or now"), "{error}");
        }
    }

    /// The zone belongs to the process, so the test runs in one of its own.
    #[test]
    fn times_are_read_as_the_log_and_date_print_them() {
        const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";
        if std::env::var("TZ").as_deref() != Ok(BERLIN) {
            let mut test = std::process::Command::new(std::env::current_exe().unwrap());
            let run =
                test.arg("as_the_log_and_date_print_them").env("TZ", BERLIN).output().unwrap();
            let said = String::from_utf8_lossy(&run.stdout);
            return assert!(said.contains(" 1 passed"), "{said}");
        }
        for (text, utc) in [
            ("2025-01-06 14:02:46.500 CET", "2025-01-06 13:02:46.500 UTC"),
            ("2025-01-06T14:02:46,500000000+01:00", "2025-01-06 13:02:46.500 UTC"),
            ("Mon Jan  6 14:02:46 CET 2025", "2025-01-06 13:02:46 UTC"),
            ("Mon Jan  6 14:02:46 -03 2025", "2025-01-06 17:02:46 UTC"),
            ("Mon  6 Jan 14:02:46 GMT 2025", "2025-01-06 14:02:46 UTC"),
            ("Mon 06 Jan 2025 02:02:46 PM CET", "2025-01-06 13:02:46 UTC"),
            ("2025-10-26 02:30:00 CEST", "2025-10-26 00:30:00 UTC"),
            ("2025-10-26 02:30:00 CET", "2025-10-26 01:30:00 UTC"),
            ("2025-10-26 03:00", "2025-10-26 02:00:00 UTC"),
        ] {
            assert_eq!(parse_restore_time(text).map(|at| at.to_string()).as_deref(), Ok(utc));
        }
        for (text, cause) in [
            ("2025-10-26 02:30", "twice or never"),
            ("2025-03-30 02:30", "twice or never"),
            ("2025-01-06 14:00 CEST", "known by name"),
            ("2025-01-06 14:00 EST", "known by name"),
        ] {
            assert!(parse_restore_time(text).unwrap_err().contains(cause), "{text}");
        }
    }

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

    /// On Tuesday, 22 December 2026, at 10:00.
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

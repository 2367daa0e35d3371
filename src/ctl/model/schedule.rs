//! Times that operators type and read: ISO 8601 first, and the free forms that people use. (CTL-035, CTL-155,
//! CTL-156)
//!
//! A text with two readings is refused, because a switchover at a wrong time is worse than a second question. The
//! crates for free forms guess: they read `20261223T2100` in another time zone, or 30 February as the 28th.

use crate::outcome::CtlError;
use chrono::{
    DateTime, Datelike, Days, FixedOffset, Local, Month, NaiveDate, NaiveDateTime, NaiveTime,
    TimeDelta, TimeZone, Timelike, Weekday,
};
use hathi_dcs::timestamp::{self, ParsedTimestamp};
use std::ffi::CStr;

/// Reads a time; `None` for `now` and an empty text. Without a zone it is local time.
///
/// # Errors
/// The text is no time, or could mean two.
pub fn parse(text: &str) -> Result<Option<DateTime<FixedOffset>>, CtlError> {
    let trimmed = text.trim();
    if trimmed.is_empty() || trimmed.eq_ignore_ascii_case("now") {
        return Ok(None);
    }
    let now = Local::now();
    let at = match from_now(trimmed) {
        Some(delta) => now.with_nanosecond(0).map(|now| (now + delta).fixed_offset()),
        None => Words::read(trimmed, now.date_naive()).and_then(in_its_zone),
    };
    at.map(Some).ok_or_else(|| {
        CtlError::refused(format!(
            "Unable to parse scheduled timestamp ({text}). It should be in an unambiguous format (e.g. ISO 8601)"
        ))
    })
}

/// Reads a moment in the past, such as `03:00`, `yesterday 03:00` or `2 hours ago`; `None` for `now` and an empty text.
/// What recurs means its last occurrence: a time of day, a weekday, a date without a year. (CTL-376)
///
/// # Errors
/// The text is no time, or could mean two.
pub fn parse_past(text: &str) -> Result<Option<DateTime<FixedOffset>>, CtlError> {
    let trimmed = text.trim();
    if trimmed.is_empty() || trimmed.eq_ignore_ascii_case("now") {
        return Ok(None);
    }
    let now = Local::now();
    let at = match ago(trimmed) {
        Some(delta) => Some((now - delta).fixed_offset()),
        None => last_occurrence(trimmed, now),
    };
    at.map(Some).ok_or_else(|| {
        CtlError::refused(format!(
            "{text:?} is not a valid time in the past; examples: 03:00, yesterday 03:00, 2 hours ago, 2026-11-23T03:00"
        ))
    })
}

fn last_occurrence(text: &str, now: DateTime<Local>) -> Option<DateTime<FixedOffset>> {
    let today = now.date_naive();
    let words = Words::of(text, today)?;
    let at = in_its_zone(words.on(today)?)?;
    match words.recurs_after().filter(|_| at > now) {
        Some(days) => in_its_zone(words.on(today.checked_sub_days(days)?)?),
        None => Some(at),
    }
}

/// Returns the time in an hour, which questions show as an example: `2026-11-23T21:14`. (CTL-150, CTL-186)
pub fn next_hour() -> String {
    (Local::now() + TimeDelta::hours(1)).format("%Y-%m-%dT%H:%M").to_string()
}

/// Returns the time with which messages of a switchover begin: `2026-11-23 20:52:51.85863`. (CTL-035)
pub fn stamp() -> String {
    let now = Local::now();
    format!("{}.{:05}", now.format("%Y-%m-%d %H:%M:%S"), now.timestamp_subsec_micros() / 10)
}

/// Reads `in 30 minutes` and `+2h`.
fn from_now(text: &str) -> Option<TimeDelta> {
    let lower = text.to_ascii_lowercase();
    duration(lower.strip_prefix("in ").or_else(|| lower.strip_prefix('+'))?)
}

/// Reads `2 hours ago`.
fn ago(text: &str) -> Option<TimeDelta> {
    duration(text.to_ascii_lowercase().strip_suffix(" ago")?)
}

/// Reads `30 minutes`, `2h` or `1 day`.
fn duration(text: &str) -> Option<TimeDelta> {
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

/// Finds the moment of a local time in the zone that was named, else in that of this machine. Of the two moments at
/// the end of summer time it is the first.
fn in_its_zone((at, zone): (NaiveDateTime, Option<String>)) -> Option<DateTime<FixedOffset>> {
    let local = || Local.from_local_datetime(&at).earliest();
    let Some(zone) = zone else { return Some(local()?.fixed_offset()) };
    match timestamp::read(&format!("{}{zone}", at.format("%Y-%m-%dT%H:%M:%S%.f"))) {
        ParsedTimestamp::At(at) => Some(at),
        // `CST` has three meanings; the one of this machine is known.
        ParsedTimestamp::WithoutZone | ParsedTimestamp::Unreadable => {
            let local = local()?;
            let is_its_name =
                zone_name(&local).is_some_and(|name| name.eq_ignore_ascii_case(&zone));
            is_its_name.then(|| local.fixed_offset())
        }
    }
}

/// Returns the short name of the local zone at this moment, such as `CEST`, which `date` prints.
fn zone_name(at: &DateTime<Local>) -> Option<String> {
    let seconds: libc::time_t = at.timestamp();
    // SAFETY: `tm` is plain data, for which zeroes are valid. The C library fills it, and the name points into its
    // own memory, which lives as long as the process.
    unsafe {
        let mut parts: libc::tm = std::mem::zeroed();
        if libc::localtime_r(&seconds, &mut parts).is_null() || parts.tm_zone.is_null() {
            return None;
        }
        Some(CStr::from_ptr(parts.tm_zone).to_string_lossy().into_owned())
    }
}

/// What the words of a text said so far.
#[derive(Debug, Default)]
struct Words {
    year: Option<i32>,
    month: Option<u32>,
    day: Option<u32>,
    weekday: Option<Weekday>,
    time: Option<NaiveTime>,
    zone: Option<String>,
}

/// Sets a part that no earlier word gave.
fn set<T>(part: &mut Option<T>, value: T) -> Option<()> {
    part.replace(value).is_none().then_some(())
}

impl Words {
    /// Reads date, time and zone in any order. A missing date is today, a missing time is midnight.
    fn read(text: &str, today: NaiveDate) -> Option<(NaiveDateTime, Option<String>)> {
        Self::of(text, today)?.on(today)
    }

    fn of(text: &str, today: NaiveDate) -> Option<Self> {
        let mut words = Self::default();
        for word in separated(text).split_whitespace() {
            words.take(word, today)?;
        }
        Some(words)
    }

    /// Returns the moment that the words mean on this day, and its zone.
    fn on(&self, today: NaiveDate) -> Option<(NaiveDateTime, Option<String>)> {
        let date = self.date(today)?;
        Some((date.and_time(self.time.unwrap_or_default()), self.zone.clone()))
    }

    /// Returns the number of days after which the words mean another date; `None` if they name a single one.
    fn recurs_after(&self) -> Option<Days> {
        match (self.year, self.month, self.weekday) {
            (Some(_), _, _) => None,
            (None, Some(_), _) => Some(Days::new(365)),
            (None, None, Some(_)) => Some(Days::new(7)),
            (None, None, None) => Some(Days::new(1)),
        }
    }

    fn take(&mut self, word: &str, today: NaiveDate) -> Option<()> {
        let lower = word.to_ascii_lowercase();
        match lower.as_str() {
            "at" | "on" => return Some(()),
            "today" => return self.take_date(today),
            "tomorrow" => return self.take_date(today.succ_opt()?),
            "yesterday" => return self.take_date(today.pred_opt()?),
            "am" | "pm" => {
                self.time = Some(of_half_day(self.time?, lower == "pm")?);
                return Some(());
            }
            _ => {}
        }
        if let Some(date) = numeric_date(word) {
            self.take_date(date)
        } else if let Ok(month) = lower.parse::<Month>() {
            set(&mut self.month, month.number_from_month())
        } else if let Ok(weekday) = lower.parse::<Weekday>() {
            set(&mut self.weekday, weekday)
        } else if word.bytes().all(|byte| byte.is_ascii_digit()) {
            self.take_number(word)
        } else if word.starts_with(|c: char| c.is_ascii_digit()) {
            self.take_clock(word)
        } else {
            set(&mut self.zone, word.to_owned())
        }
    }

    fn take_date(&mut self, date: NaiveDate) -> Option<()> {
        set(&mut self.year, date.year())?;
        set(&mut self.month, date.month())?;
        set(&mut self.day, date.day())
    }

    /// Takes a number without a sign: a day, a year, or the time after a whole date (`20261223 2100`).
    fn take_number(&mut self, word: &str) -> Option<()> {
        let is_dated = self.year.is_some() && self.day.is_some();
        let part = |at: usize| word.get(at..at + 2).map_or(Some(0), |two| two.parse().ok());
        match word.len() {
            2 | 4 | 6 if is_dated => {
                set(&mut self.time, NaiveTime::from_hms_opt(part(0)?, part(2)?, part(4)?)?)
            }
            1 | 2 => set(&mut self.day, word.parse().ok()?),
            4 => set(&mut self.year, word.parse().ok()?),
            _ => None,
        }
    }

    /// Takes a time of day, perhaps with its zone: `21:00`, `9:30pm`, `21:00:30+02:00`, `2100Z`.
    fn take_clock(&mut self, word: &str) -> Option<()> {
        if let Some(zone_at) = word.find(['+', '-', 'Z', 'z']) {
            let (clock, zone) = word.split_at(zone_at);
            set(&mut self.zone, zone.to_owned())?;
            return match clock.contains(':') {
                true => self.take_clock(clock),
                // Only a time can follow a whole date.
                false if self.year.is_some() && self.day.is_some() => self.take_number(clock),
                false => None,
            };
        }
        let lower = word.to_ascii_lowercase();
        let halves = [("am", false), ("pm", true)];
        let half =
            halves.iter().find_map(|(name, is_pm)| Some((lower.strip_suffix(name)?, *is_pm)));
        let time = match half {
            Some((clock, is_pm)) if clock.contains(':') => of_half_day(time_of_day(clock)?, is_pm),
            Some((hour, is_pm)) => of_half_day(time_of_day(&format!("{hour}:00"))?, is_pm),
            None => time_of_day(&lower),
        };
        set(&mut self.time, time?)
    }

    /// Returns the date that the words mean, if they mean one.
    fn date(&self, today: NaiveDate) -> Option<NaiveDate> {
        let date = match (self.year, self.month, self.day, self.weekday) {
            (year, Some(month), Some(day), _) => {
                NaiveDate::from_ymd_opt(year.unwrap_or(today.year()), month, day)?
            }
            // The next one, which may be today.
            (None, None, None, Some(weekday)) => {
                today.checked_add_days(Days::new(weekday.days_since(today.weekday()).into()))?
            }
            (None, None, None, None) => self.time.map(|_| today)?,
            _ => return None,
        };
        self.weekday.is_none_or(|weekday| weekday == date.weekday()).then_some(date)
    }
}

/// Reads `21:00`, `21:00:30` or `21:00:30.5`.
fn time_of_day(text: &str) -> Option<NaiveTime> {
    let formats = ["%H:%M", "%H:%M:%S%.f"];
    formats.iter().find_map(|format| NaiveTime::parse_from_str(text, format).ok())
}

/// Turns a time of twelve hours into one of 24.
fn of_half_day(time: NaiveTime, is_pm: bool) -> Option<NaiveTime> {
    let hour = Some(time.hour()).filter(|hour| (1..=12).contains(hour))?;
    time.with_hour(hour % 12 + if is_pm { 12 } else { 0 })
}

/// Puts blanks in the place of commas, and of the `T` between date and time.
fn separated(text: &str) -> String {
    let mut before = ' ';
    let mut rest = text.chars().peekable();
    let mut separated = String::with_capacity(text.len());
    while let Some(c) = rest.next() {
        let digits_follow = rest.peek().is_some_and(char::is_ascii_digit);
        let is_t = matches!(c, 'T' | 't') && before.is_ascii_digit() && digits_follow;
        separated.push(if is_t || c == ',' { ' ' } else { c });
        before = c;
    }
    separated
}

/// Reads a date of digits. Slashes have the American order, dots the European one; where Patroni's own tool reads
/// dots the other way round, the text has two meanings.
fn numeric_date(word: &str) -> Option<NaiveDate> {
    let read = |format: &str| {
        let date = NaiveDate::parse_from_str(word, format).ok();
        // A year of two digits would be one of antiquity.
        date.filter(|date| (1970..10_000).contains(&date.year()))
    };
    if word.bytes().all(|byte| byte.is_ascii_digit()) {
        return (word.len() == 8).then(|| read("%Y%m%d")).flatten();
    }
    let year_first = read("%Y-%m-%d").or_else(|| read("%Y/%m/%d"));
    let slashes = || read("%m/%d/%Y").or_else(|| read("%d/%m/%Y"));
    let has_one_order = |date: &NaiveDate| date.day() > 12 || date.day() == date.month();
    let day_first = || read("%d.%m.%Y").or_else(|| read("%d-%m-%Y")).filter(has_one_order);
    year_first.or_else(slashes).or_else(day_first)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Option<String> {
        let today = NaiveDate::from_ymd_opt(2026, 12, 22)?;
        let (at, zone) = Words::read(text, today)?;
        Some(format!("{}{}", at.format("%Y-%m-%dT%H:%M:%S%.f"), zone.unwrap_or_default()))
    }

    /// Proves CTL-156 (the forms), CTL-371 (`tomorrow`): each is read as patronictl 4.1.5 reads it on Tuesday, 22
    /// December 2026.
    #[test]
    fn free_forms_are_read() {
        for (text, expected) in [
            ("2026-12-23T21:00", "2026-12-23T21:00:00"),
            ("2026-12-23 21:00", "2026-12-23T21:00:00"),
            ("2026-12-23 21:00:30.5", "2026-12-23T21:00:30.500"),
            ("2026-12-23t21:00z", "2026-12-23T21:00:00z"),
            ("2026-12-23T21:00+02:00", "2026-12-23T21:00:00+02:00"),
            ("2026-12-23T21:00:00-0700", "2026-12-23T21:00:00-0700"),
            ("2026-12-23 21:00 +0200", "2026-12-23T21:00:00+0200"),
            ("2026-12-23", "2026-12-23T00:00:00"),
            ("20261223T2100", "2026-12-23T21:00:00"),
            ("20261223T210030Z", "2026-12-23T21:00:30Z"),
            ("20261223 2100", "2026-12-23T21:00:00"),
            ("2026-12-23T21", "2026-12-23T21:00:00"),
            ("2026/12/28 10:00", "2026-12-28T10:00:00"),
            ("21:00", "2026-12-22T21:00:00"),
            ("21:00 UTC", "2026-12-22T21:00:00UTC"),
            ("21:00+0200", "2026-12-22T21:00:00+0200"),
            ("9pm", "2026-12-22T21:00:00"),
            ("9:30 PM", "2026-12-22T21:30:00"),
            ("12:15am", "2026-12-22T00:15:00"),
            ("2026-12-23 12pm", "2026-12-23T12:00:00"),
            ("Mon Dec 28 10:00:00 CET 2026", "2026-12-28T10:00:00CET"),
            ("Mon Dec 28 10:00:00 AM UTC 2026", "2026-12-28T10:00:00UTC"),
            ("Mon, 28 Dec 2026 10:00:00 +0100", "2026-12-28T10:00:00+0100"),
            ("December 28, 2026 at 10:00", "2026-12-28T10:00:00"),
            ("28 Dec 10:00", "2026-12-28T10:00:00"),
            ("12/28/2026 10:00", "2026-12-28T10:00:00"),
            ("28/12/2026 10:00", "2026-12-28T10:00:00"),
            ("01/02/2027 10:00", "2027-01-02T10:00:00"),
            ("28.12.2026 10:00", "2026-12-28T10:00:00"),
            ("Monday 10:00", "2026-12-28T10:00:00"),
            ("Tue 10:00", "2026-12-22T10:00:00"),
        ] {
            assert_eq!(read(text).as_deref(), Some(expected), "{text}");
        }
        assert_eq!(read("tomorrow 10:00").as_deref(), Some("2026-12-23T10:00:00"), "only here");
    }

    /// Proves CTL-155 (a time that cannot be read), CTL-371 (a time with two meanings): patronictl 4.1.5 reads the
    /// second half of the list, each as a time that is hardly ever meant.
    #[test]
    fn no_time_and_two_times_are_refused() {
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
            "10",
            "2026",
            "2026-12",
            "2100",
            "01.02.2027 10:00",
            "1/2/27 10:00",
            "Tue Dec 28 2026 10:00",
            "21:00 GMT+3",
            // The summer time of Alaska does not exist in December.
            "2026-12-23 21:00 AKDT",
        ] {
            let refused = CtlError::refused(format!(
                "Unable to parse scheduled timestamp ({text}). It should be in an unambiguous format (e.g. ISO 8601)"
            ));
            assert_eq!(parse(text), Err(refused));
        }
    }

    /// Proves CTL-156 (`now`, the zone of this machine).
    #[test]
    fn without_a_zone_it_is_local_time() {
        for text in ["", "now", " now "] {
            assert_eq!(parse(text), Ok(None), "{text:?}");
        }
        let local = |text| {
            Local
                .from_local_datetime(&NaiveDateTime::parse_from_str(text, "%Y-%m-%d %H:%M").ok()?)
                .earliest()
        };
        let at = local("2036-07-01 10:00").expect("a time that exists in every zone");
        let named = format!("2036-07-01 10:00 {}", zone_name(&at).expect("a zone has a name"));
        for text in ["2036-07-01T10:00", named.as_str()] {
            assert_eq!(parse(text), Ok(Some(at.fixed_offset())), "{text}");
        }
        let utc = parse("2036-07-01T10:00Z").ok().flatten().map(|at| timestamp::iso(&at));
        assert_eq!(utc.as_deref(), Some("2036-07-01T10:00:00+00:00"));
    }

    /// Proves CTL-156 (times from now on).
    #[test]
    fn a_delay_is_a_time() {
        for (text, minutes) in [
            ("in 30 minutes", 30),
            ("+2h", 120),
            ("+ 1 hour", 60),
            ("in 5min", 5),
            ("in 2 days", 2880),
        ] {
            assert_eq!(from_now(text), Some(TimeDelta::minutes(minutes)), "{text}");
        }
        for text in ["+0200", "+02:00", "in a while", "30 minutes", "+5 m", "in ä"] {
            assert_eq!(from_now(text), None, "{text}");
        }
    }

    /// Proves CTL-376: on Tuesday, 22 December 2026, at 10:00.
    #[test]
    fn what_recurs_means_its_last_occurrence() {
        let now = Local.with_ymd_and_hms(2026, 12, 22, 10, 0, 0).earliest().expect("a time");
        for (text, expected) in [
            ("03:00", "2026-12-22T03:00"),
            ("11:00", "2026-12-21T11:00"),
            ("yesterday 11:00", "2026-12-21T11:00"),
            ("yesterday", "2026-12-21T00:00"),
            ("Tue 09:00", "2026-12-22T09:00"),
            ("Tue 11:00", "2026-12-15T11:00"),
            ("Monday 11:00", "2026-12-21T11:00"),
            ("1 Dec 11:00", "2026-12-01T11:00"),
            ("28 Dec 11:00", "2025-12-28T11:00"),
            ("2026-12-21T03:00", "2026-12-21T03:00"),
            // Named without a doubt: the caller refuses it.
            ("tomorrow 03:00", "2026-12-23T03:00"),
        ] {
            let at = last_occurrence(text, now).map(|at| at.format("%Y-%m-%dT%H:%M").to_string());
            assert_eq!(at.as_deref(), Some(expected), "{text}");
        }
        for (text, minutes) in [("2 hours ago", 120), ("30min ago", 30), ("1 Day ago", 1440)] {
            assert_eq!(ago(text), Some(TimeDelta::minutes(minutes)), "{text}");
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

//! The members' clocks against the one of this machine, by the date of their answers.
//!
//! Leases do not depend on the time of day, but schedules, certificates and the order of events in logs do.

use super::finding::{Check, Finding};
use crate::reports::cluster_report::MemberReport;

/// Seconds by which a clock may differ. A time service keeps clocks much closer.
const MAX_SKEW_SECONDS: i64 = 2;

/// Judges all clocks. If all members differ in the same way, the clock of this machine is wrong.
pub fn check_clocks(members: &[MemberReport]) -> Vec<Finding> {
    let read = members.iter().filter_map(|member| Some((&member.name, member.clock?.ahead())));
    let clocks: Vec<_> = read.collect();
    let advice = "start a time service (chrony, systemd-timesyncd) there";
    let differs = |ahead: i64| match ahead {
        1.. => format!("{ahead} s ahead of"),
        _ => format!("{} s behind", ahead.saturating_neg()),
    };
    let least = clocks.iter().map(|(_, ahead)| *ahead).min();
    let most = clocks.iter().map(|(_, ahead)| *ahead).max();
    let (Some(least), Some(most)) = (least, most) else { return Vec::new() };
    let is_ours = clocks.len() > 1
        && (least > MAX_SKEW_SECONDS || most < -MAX_SKEW_SECONDS)
        && most.saturating_sub(least) <= MAX_SKEW_SECONDS;
    if is_ours {
        let what = format!("its clock is {} those of all members", differs(least.saturating_neg()));
        return vec![Finding::warning(Check::Clock, "this machine", what, advice)];
    }
    let wrong = clocks.iter().filter(|(_, ahead)| ahead.abs() > MAX_SKEW_SECONDS);
    let finding = |(name, ahead): &(_, i64)| {
        let what = format!("its clock is {} that of this machine", differs(*ahead));
        Finding::warning(Check::Clock, name, what, advice)
    };
    let findings: Vec<Finding> = wrong.map(finding).collect();
    if findings.is_empty() {
        let what = format!("their clocks are within {MAX_SKEW_SECONDS} s of that of this machine");
        return vec![Finding::good(Check::Clock, "members", what)];
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::super::finding::tests::assert_findings;
    use super::*;
    use crate::reports::clock_reading::ClockReading;
    use crate::reports::cluster_report::tests::answered;
    use chrono::{DateTime, Utc};
    use http::header::{DATE, HeaderMap, HeaderValue};
    use serde_json::json;

    #[test]
    fn the_clock_that_differs_is_named() {
        for (ahead, expected) in [
            (&[0, 2, -3][..], vec![(Severity::Good, "members: ")]),
            (
                &[0, 3, -9],
                vec![
                    (Severity::Warning, "p1: its clock is 3 s ahead of"),
                    (Severity::Warning, "p2: its clock is 8 s behind that"),
                ],
            ),
            (&[60, 61], vec![(Severity::Warning, "this machine: its clock is 60 s behind those")]),
            (&[-61, -61], vec![(Severity::Warning, "this machine: its clock is 60 s ahead of")]),
            (&[60], vec![(Severity::Warning, "p0: its clock is 60 s ahead of")]),
            (&[], vec![]),
        ] {
            let member = |(at, ahead): (usize, &i64)| {
                let mut member = answered(&format!("p{at}"), json!({}));
                member.clock = Some(ClockReading::ahead_by(*ahead));
                member
            };
            let members: Vec<_> = ahead.iter().enumerate().map(member).collect();
            assert_findings(&check_clocks(&members), &expected);
        }
    }

    #[test]
    fn a_slow_answer_is_no_wrong_clock() {
        let mut headers = HeaderMap::new();
        headers.insert(DATE, HeaderValue::from_static("Mon, 23 Nov 2026 20:00:05 GMT"));
        let at = |text: &str| text.parse::<DateTime<Utc>>().unwrap();
        for (sent, received, ahead) in [
            ("2026-11-23T20:00:00Z", "2026-11-23T20:00:09Z", 0),
            ("2026-11-23T20:00:05.9Z", "2026-11-23T20:00:05.95Z", 0),
            ("2026-11-23T20:00:00Z", "2026-11-23T20:00:01Z", 4),
            ("2026-11-23T20:00:16Z", "2026-11-23T20:00:17Z", -10),
        ] {
            let reading = ClockReading::of(&headers, at(sent), at(received)).unwrap();
            assert_eq!(reading.ahead(), ahead, "{sent}");
        }
        assert!(
            ClockReading::of(&HeaderMap::new(), at("2026-11-23T20:00:00Z"), Utc::now()).is_none()
        );
    }
}

//! The metrics of a member.

use crate::connection::Context;
use hathi_dcs::Member;
use http::Method;

/// The text of `GET /metrics`.
#[derive(Clone, Debug, Default)]
pub struct Metrics(pub String);

impl Metrics {
    /// Returns the age in seconds of the oldest commit that a primary has not archived, and a sentence.
    pub fn unarchived_age(&self) -> Option<(u64, String)> {
        let seconds = self.sum("hathi_unarchived_age_seconds")? as u64;
        let age = crate::model::copy_progress::format_duration(seconds);
        Some((seconds, format!("the archive lacks the commits of the last {age}")))
    }

    /// Asks the member.
    ///
    /// # Errors
    /// Why the metrics are unknown. The caller must not take the member for one of Patroni.
    pub async fn read(context: &Context<'_>, member: &Member) -> Result<Self, String> {
        let answer = context.members.send(member, Method::GET, "metrics", None).await;
        let answer = answer.map_err(|error| error.why)?;
        if answer.status.is_success() {
            Ok(Self(String::from_utf8_lossy(&answer.body).into_owned()))
        } else {
            Err(format!("GET /metrics: {}", answer.status))
        }
    }

    /// Returns the sum of all samples of a metric; `None` if the member has no such metric.
    pub fn sum(&self, name: &str) -> Option<f64> {
        self.samples(name).map(|(_, value)| value).reduce(|sum, value| sum + value)
    }

    /// Returns the samples of a metric, each with the value of its last label.
    pub fn samples(&self, name: &str) -> impl Iterator<Item = (&str, f64)> {
        self.0.lines().filter_map(move |line| {
            let (labels, value) = line.strip_prefix(name)?.strip_prefix('{')?.rsplit_once(' ')?;
            Some((labels.rsplit('"').nth(1).unwrap_or_default(), value.parse().ok()?))
        })
    }
}

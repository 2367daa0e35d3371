//! The metrics of a member.

use crate::connection::Context;
use hathi_dcs::Member;
use http::Method;

/// The text of `GET /metrics`; empty if there is none.
#[derive(Clone, Debug, Default)]
pub struct Metrics(pub String);

impl Metrics {
    /// Asks the member.
    pub async fn read(context: &Context<'_>, member: &Member) -> Self {
        let answer = context.members.send(member, Method::GET, "metrics", None).await;
        let page = answer.ok().filter(|answer| answer.status.is_success());
        Self(page.map(|page| String::from_utf8_lossy(&page.body).into_owned()).unwrap_or_default())
    }

    /// Returns the sum of all samples of a metric; `None` if the member has no such metric.
    pub fn sum(&self, name: &str) -> Option<f64> {
        let samples = self.0.lines().filter_map(|line| {
            line.strip_prefix(name)?.strip_prefix('{')?.rsplit_once(' ')?.1.parse::<f64>().ok()
        });
        samples.reduce(|sum, value| sum + value)
    }
}

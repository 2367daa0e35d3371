//! Metrics of the REST API itself, for `/metrics`.

use crate::STRANGERS;
use crate::metrics::page::MetricsPage;
use http::StatusCode;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Limit of invalid `lag` values that are logged; further ones are only counted.
const MAX_LOGGED_VALUES: usize = 64;

/// Label of the health checks.
const HEALTH_LABEL: &str = "health";
/// Label of requests that no route answers.
const OTHER_LABEL: &str = "other";

/// Upper bounds in milliseconds; the last bucket has none.
const BUCKET_BOUNDS_MS: [u64; 8] = [1, 5, 10, 50, 100, 500, 1000, 5000];

#[derive(Debug, Default)]
struct EndpointCounters {
    codes: Mutex<BTreeMap<u16, u64>>,
    buckets: [AtomicU64; BUCKET_BOUNDS_MS.len() + 1],
    micros: AtomicU64,
}

/// The metrics of the REST API, shared by all connections.
#[derive(Debug)]
pub struct HttpMetrics {
    /// By label, in the order of `/metrics`.
    endpoints: Vec<(&'static str, EndpointCounters)>,
    /// True if a route of its own answers readers of this first segment of a path.
    has_route: fn(&str) -> bool,
    invalid_lags: AtomicU64,
    logged_values: Mutex<BTreeSet<String>>,
    /// Connections open now.
    pub open: AtomicU64,
    /// Connections dropped to make room for new ones.
    pub dropped: AtomicU64,
}

impl HttpMetrics {
    /// `segments`: the first segments of the paths of all routes.
    pub fn new(segments: impl Iterator<Item = &'static str>, has_route: fn(&str) -> bool) -> Self {
        let labels = segments.chain([HEALTH_LABEL, OTHER_LABEL]);
        Self {
            endpoints: labels.map(|label| (label, EndpointCounters::default())).collect(),
            has_route,
            invalid_lags: AtomicU64::default(),
            logged_values: Mutex::default(),
            open: AtomicU64::default(),
            dropped: AtomicU64::default(),
        }
    }

    /// Finds the endpoint under which a request is counted: an index for [`Self::record_response`].
    pub fn endpoint_index(&self, readable: bool, path: &str) -> usize {
        let segment = path.trim_start_matches('/').split('/').next().unwrap_or_default();
        let label = match readable {
            true if (self.has_route)(segment) => segment,
            true => HEALTH_LABEL,
            false if segment != HEALTH_LABEL => segment,
            false => OTHER_LABEL,
        };
        let index = self.endpoints.iter().position(|(name, _)| *name == label);
        index.unwrap_or(self.endpoints.len() - 1)
    }

    /// Records one response and the time it took.
    pub fn record_response(&self, endpoint: usize, status: StatusCode, took: Duration) {
        let Some((_, endpoint)) = self.endpoints.get(endpoint) else { return };
        *endpoint.codes.lock().entry(status.as_u16()).or_default() += 1;
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let bucket = BUCKET_BOUNDS_MS.iter().position(|bound| micros <= bound * 1000);
        endpoint.buckets[bucket.unwrap_or(BUCKET_BOUNDS_MS.len())].fetch_add(1, Ordering::Relaxed);
        endpoint.micros.fetch_add(micros, Ordering::Relaxed);
    }

    /// Counts an invalid `lag`, and logs each value once.
    pub fn record_invalid_lag(&self, text: &str) {
        self.invalid_lags.fetch_add(1, Ordering::Relaxed);
        let text: String = text.chars().take(40).collect();
        let mut logged_values = self.logged_values.lock();
        if logged_values.len() < MAX_LOGGED_VALUES && logged_values.insert(text.clone()) {
            tracing::warn!(target: STRANGERS, lag = text, "a health check fails because its `lag` is no size, such as 16MB");
        }
    }

    /// Appends these metrics to the page, after Patroni's block.
    pub(crate) fn render(&self, page: &mut MetricsPage) {
        self.render_responses(page);
        self.render_times(page);
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let help = "Health checks with an invalid lag parameter.";
        page.put("counter", "hathi_rest_invalid_lag_total", help, load(&self.invalid_lags));
        page.gauge("hathi_rest_open_connections", "Open connections.", load(&self.open));
        let help = "Connections dropped to make room.";
        page.put("counter", "hathi_rest_dropped_connections_total", help, load(&self.dropped));
    }

    fn render_responses(&self, page: &mut MetricsPage) {
        let name = "hathi_rest_responses_total";
        page.header("counter", name, "Answers of the REST API by endpoint and status.");
        for (endpoint, counters) in &self.endpoints {
            for (code, count) in counters.codes.lock().iter() {
                page.series(name, &format!(",endpoint=\"{endpoint}\",code=\"{code}\""), count);
            }
        }
    }

    fn render_times(&self, page: &mut MetricsPage) {
        let name = "hathi_rest_response_seconds";
        page.header("histogram", name, "Time from the whole header to the answer.");
        for (endpoint, counters) in &self.endpoints {
            let buckets = counters.buckets.each_ref().map(|bucket| bucket.load(Ordering::Relaxed));
            if buckets.iter().all(|bucket| *bucket == 0) {
                continue;
            }
            let (labels, mut count) = (format!(",endpoint=\"{endpoint}\""), 0);
            let bounds = BUCKET_BOUNDS_MS.iter().map(|ms| seconds(ms * 1000));
            for (bucket, bound) in buckets.into_iter().zip(bounds.chain(["+Inf".to_owned()])) {
                count += bucket;
                page.series(&format!("{name}_bucket"), &format!("{labels},le=\"{bound}\""), count);
            }
            let sum = seconds(counters.micros.load(Ordering::Relaxed));
            page.series(&format!("{name}_sum"), &labels, sum);
            page.series(&format!("{name}_count"), &labels, count);
        }
    }
}

/// Formats microseconds as seconds: `1500000` is `1.5`.
pub fn seconds(micros: u64) -> String {
    let fraction = format!("{:06}", micros % 1_000_000);
    match fraction.trim_end_matches('0') {
        "" => format!("{}", micros / 1_000_000),
        digits => format!("{}.{digits}", micros / 1_000_000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_belong_to_endpoints() {
        for (readable, path, name) in [
            (true, "/", "health"),
            (true, "/primary", "health"),
            (true, "//cluster/x", "cluster"),
            (true, "/switchover", "health"),
            (true, "/liveness", "liveness"),
            (true, "*", "health"),
            (false, "/switchover", "switchover"),
            (false, "/config/", "config"),
            (false, "/nosuch", "other"),
            (false, "/health", "other"),
        ] {
            let metrics = crate::routes::http_metrics();
            assert_eq!(metrics.endpoints[metrics.endpoint_index(readable, path)].0, name, "{path}");
        }
    }

    #[test]
    fn times_are_seconds() {
        for (micros, text) in
            [(0, "0"), (1000, "0.001"), (1_500_000, "1.5"), (2_000_000, "2"), (10, "0.00001")]
        {
            assert_eq!(seconds(micros), text);
        }
    }
}

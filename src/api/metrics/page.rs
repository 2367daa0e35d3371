//! The text of `/metrics`, in the format of Prometheus.

use std::fmt::{Display, Write};

/// Collects the lines of one node.
pub(crate) struct MetricsPage {
    /// The labels of every series.
    pub labels: String,
    pub text: String,
}

impl MetricsPage {
    pub fn header(&mut self, kind: &str, name: &str, help: &str) {
        let _ = writeln!(self.text, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    /// Adds one series. Each of its own `labels` begins with a comma.
    pub fn series(&mut self, name: &str, labels: &str, value: impl Display) {
        let _ = writeln!(self.text, "{name}{{{}{labels}}} {value}", self.labels);
    }

    pub fn put(&mut self, kind: &str, name: &str, help: &str, value: impl Display) {
        self.header(kind, name, help);
        self.series(name, "", value);
    }

    pub fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.put("gauge", name, help, value);
    }

    pub fn flag(&mut self, name: &str, help: &str, value: bool) {
        self.gauge(name, help, u8::from(value));
    }
}

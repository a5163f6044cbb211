//! Metrics in the Prometheus text format, or in OpenMetrics if the scraper requests it.
//!
//! The metric names are listed in `docs/reference/metrics.md`. They must not change, because alerts and dashboards
//! depend on them.
//!
//! **Invariant**: labels have low cardinality, and never contain values that users choose.

mod process;

use std::fmt::Write as _;

use axum::http::header::{ACCEPT, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderValue};
use axum::response::{IntoResponse as _, Response};

pub use stela_types::histogram::Histogram;

const PROMETHEUS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";
const OPENMETRICS_CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The labels of a value.
pub type Labels<'a> = &'a [(&'a str, &'a str)];

/// Builds the text of a metrics response.
pub struct MetricsText {
    text: String,
    /// Whether to use the OpenMetrics format.
    is_openmetrics: bool,
}

impl MetricsText {
    /// Starts an empty response in the format that the request's `Accept` header asks for.
    #[must_use]
    pub fn for_request(headers: &HeaderMap) -> Self {
        let accepted = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
        Self {
            text: String::new(),
            is_openmetrics: accepted.into_iter().any(|types| types.contains("openmetrics")),
        }
    }

    /// Writes the `HELP` and `TYPE` lines of a metric.
    fn write_header(&mut self, name: &str, kind: &str, help: &str) {
        // In OpenMetrics, the `_total` suffix is not part of a counter's name.
        let name = match name.strip_suffix("_total") {
            Some(stem) if self.is_openmetrics => stem,
            _ => name,
        };
        // Writing to a string does not fail.
        let _ = writeln!(self.text, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    fn write_sample(&mut self, name: &str, labels: Labels<'_>, value: f64) {
        let _ = write!(self.text, "{name}");
        if !labels.is_empty() {
            let escaped =
                |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            let labels =
                labels.iter().map(|(label, value)| format!("{label}=\"{}\"", escaped(value)));
            let _ = write!(self.text, "{{{}}}", labels.collect::<Vec<_>>().join(","));
        }

        let _ = match value {
            f64::INFINITY => writeln!(self.text, " +Inf"),
            _ => writeln!(self.text, " {value}"),
        };
    }

    /// Adds a gauge.
    pub fn gauge(&mut self, name: &str, help: &str, value: f64) {
        self.gauges(name, help, [(&[] as Labels<'_>, value)]);
    }

    /// Adds a gauge with one value per label set.
    pub fn gauges<'a>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (Labels<'a>, f64)>,
    ) {
        self.write_header(name, "gauge", help);
        for (labels, value) in values {
            self.write_sample(name, labels, value);
        }
    }

    /// Adds a counter. Its name must end with `_total`.
    pub fn counter(&mut self, name: &str, help: &str, value: f64) {
        self.write_header(name, "counter", help);
        self.write_sample(name, &[], value);
    }

    /// Adds a histogram of durations.
    pub fn histogram(&mut self, name: &str, help: &str, histogram: &Histogram) {
        self.write_header(name, "histogram", help);
        histogram.write(name, "", &mut self.text);
    }

    /// Adds one histogram for each value of `label`.
    pub fn histograms<'a>(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        histograms: impl IntoIterator<Item = (&'a str, Histogram)>,
    ) {
        self.write_header(name, "histogram", help);
        for (value, histogram) in histograms {
            histogram.write(name, &format!("{label}=\"{value}\""), &mut self.text);
        }
    }

    /// Returns the metrics with this prefix that have no table row in `manual`. This is for tests.
    #[must_use]
    pub fn missing_in(&self, manual: &str, prefix: &str) -> Vec<&str> {
        let types = self.text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
        let names = types.filter_map(|kind| kind.split(' ').next());
        let is_missing = |name: &&str| !manual.contains(&format!("\n| `{name}` |"));
        names.filter(|name| name.starts_with(prefix)).filter(is_missing).collect()
    }

    /// Finishes the HTTP response.
    #[must_use]
    pub fn into_http_response(mut self) -> Response {
        if self.is_openmetrics {
            self.text += "# EOF\n";
        }

        let mut response = self.text.into_response();
        let kind = HeaderValue::from_static(if self.is_openmetrics {
            OPENMETRICS_CONTENT_TYPE
        } else {
            PROMETHEUS_CONTENT_TYPE
        });
        response.headers_mut().insert(CONTENT_TYPE, kind);
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(accept: &str) -> String {
        let headers = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_str(accept).unwrap())]);
        let mut text = MetricsText::for_request(&headers);
        text.counter("a_total", "Help.", 3.0);
        text.gauges("b", "Help.", [(&[("x", "1\"\\\n")] as Labels<'_>, 0.5)]);
        text.text
    }

    #[test]
    fn both_formats_have_the_same_lines() {
        assert_eq!(
            text("text/plain"),
            "# HELP a_total Help.\n# TYPE a_total counter\na_total 3\n# HELP b Help.\n# TYPE b gauge\nb{x=\"1\\\"\\\\\\n\"} 0.5\n"
        );
        assert!(
            text("application/openmetrics-text;version=1.0.0,*/*")
                .starts_with("# HELP a Help.\n# TYPE a counter\na_total 3\n")
        );
    }
}

//! The interface between a nameserver and the doctor, which alone judges the health of a cluster.
//!
//! The doctor runs with the nameserver's own credentials. Viewers need the role that `stela doctor` needs, so they
//! learn nothing more.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use serde::Serialize;
use stela_client::Options;

/// The query string with which the doctor reads `/metrics`. Such a request does not ask for another diagnosis.
pub const PASSIVE_SCRAPE_QUERY: &str = "diagnose=false";

/// Examines a cluster repeatedly.
pub trait Doctor: Send {
    /// Returns the current diagnosis. A failure to examine the cluster is one of its findings.
    fn examine(&mut self, examination: Examination) -> BoxFuture<'_, Diagnosis>;
}

/// A nameserver's request for a diagnosis.
pub struct Examination {
    /// The options for connecting to the cluster.
    pub options: Options,
    /// The reason why the nameserver is not yet a member of a Raft group.
    pub waiting: Option<String>,
    /// The extra time that the size of the cluster warrants. It extends the timeouts and the reuse of the diagnosis.
    pub size_allowance: Duration,
}

/// The result of an examination, and the response of `GET /console/diagnosis`.
#[derive(Serialize, Debug)]
pub struct Diagnosis {
    /// The overall state.
    pub verdict: Verdict,
    /// The root causes, each with its consequences.
    pub findings: Vec<DiagnosedCause>,
    /// The latency histograms of the tablets.
    pub latencies: BTreeMap<String, Latencies>,
}

/// A root cause, as the console shows it.
#[derive(Serialize, Debug)]
pub struct DiagnosedCause {
    pub(crate) row: &'static str,
    pub(crate) level: &'static str,
    pub(crate) is_advice: bool,
    pub(crate) title: String,
    pub(crate) impact: String,
    pub(crate) remedy: String,
    pub(crate) commands: Vec<String>,
    pub(crate) consequences: Vec<String>,
}

/// The latency histograms of a tablet, each as the upper bounds in seconds with their cumulative counts.
#[derive(Serialize, Debug)]
pub struct Latencies {
    pub(crate) write: Vec<(f64, f64)>,
    pub(crate) get: Vec<(f64, f64)>,
}

/// The overall state of a cluster. The discriminant is the value of the metric `stela_cluster_health`.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Debug)]
#[serde(rename_all = "lowercase")]
pub enum HealthState {
    /// The cluster serves, with all its replicas.
    Good = 0,
    /// The cluster needs attention, or its state is not fully known.
    Warning = 1,
    /// Some rows cannot be read or written, or failover is impossible.
    Bad = 2,
}

/// The console's headline.
#[derive(Clone, PartialEq, Eq, Serialize, Debug)]
pub struct Verdict {
    /// The overall state.
    pub level: HealthState,
    /// The most severe problem, or a summary of the healthy cluster.
    pub text: String,
    /// Further problems.
    pub more: Vec<String>,
    /// The identifiers of all problems, including consequences.
    pub rows: Vec<&'static str>,
    /// The number of warnings that are only advice, and do not affect `level`.
    pub advice: usize,
    /// Whether there is no current diagnosis.
    pub unknown: bool,
}

impl Verdict {
    /// Returns the verdict that stands in for a missing or outdated diagnosis.
    #[must_use]
    pub fn unknown(reason: &str) -> Self {
        let text = format!("The state of the cluster is unknown: {reason}.");
        Self {
            level: HealthState::Warning,
            text,
            more: Vec::new(),
            rows: Vec::new(),
            advice: 0,
            unknown: true,
        }
    }
}

//! Reads the state that a nameserver reports in its console's headline.

use std::path::PathBuf;

use serde::Deserialize;
use stela_client::secure::{Credentials, Security};

/// The warnings that tell an operator why writes may fail. Other warnings, such as the missing backup of nearly every
/// drill, must not count as a report of an outage.
const OUTAGE_WARNINGS: [&str; 8] = [
    "buffers-full",
    "no-figures",
    "repair-running",
    "replicas-missing",
    "site-unreachable",
    "slow-disk",
    "switchover-running",
    "tablet-offline",
];

/// The state that one nameserver reports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Report {
    /// The state is good, or has only warnings that are unrelated to writes.
    Healthy,
    /// A warning explains why writes may fail.
    Degraded,
    /// The state is bad, with this headline.
    Bad(String),
    /// The request failed, or the nameserver does not know the state, for this reason.
    Unavailable(String),
}

#[derive(Deserialize)]
struct ConsoleData {
    verdict: Verdict,
}

#[derive(Deserialize)]
struct Verdict {
    level: String,
    text: String,
    #[serde(default)]
    unknown: bool,
    /// The findings, by their anchors in the list of findings.
    rows: Vec<String>,
}

impl From<Verdict> for Report {
    fn from(verdict: Verdict) -> Self {
        let explains_outage =
            verdict.rows.iter().any(|row| OUTAGE_WARNINGS.contains(&row.as_str()));
        match verdict.level.as_str() {
            "good" => Self::Healthy,
            "warning" if verdict.unknown => Self::Unavailable(verdict.text),
            "warning" if explains_outage => Self::Degraded,
            "warning" => Self::Healthy,
            _ => Self::Bad(verdict.text),
        }
    }
}

/// The means to query one nameserver.
#[derive(Clone, Debug)]
pub struct Probe {
    /// The address on which the process listens, which injected link faults do not affect.
    pub address: String,
    /// The server's flags. They name the CA certificate and the peer secrets that the drill has created.
    pub flags: Vec<String>,
}

impl Probe {
    /// Fetches the report, within the client's timeout for an HTTP request.
    pub(super) async fn fetch(&self) -> Report {
        let parse = |body: String| serde_json::from_str::<ConsoleData>(&body);
        match self.get().await.map(parse) {
            Ok(Ok(data)) => data.verdict.into(),
            Ok(Err(error)) => Report::Unavailable(error.to_string()),
            Err(error) => Report::Unavailable(error),
        }
    }

    async fn get(&self) -> Result<String, String> {
        let file = |prefix: &str| {
            self.flags.iter().find_map(|flag| flag.strip_prefix(prefix)).map(PathBuf::from)
        };
        let credentials = Credentials {
            tls_ca: file("--tls_ca="),
            peer_secrets: file("--peer_secrets="),
            ..Credentials::default()
        };
        Security::new(&credentials)?.get(&self.address, "/console/data").await
    }
}

/// Returns why the reports of the running nameservers, by address, do not describe a recovered cluster. Warnings are
/// accepted, because a drill may leave a server down or `auto_failover` off.
pub fn recovery_problem(reports: &[(String, Report)]) -> Option<String> {
    if reports.is_empty() {
        return Some("no nameserver runs".into());
    }
    reports.iter().find_map(|(address, report)| match report {
        Report::Healthy | Report::Degraded => None,
        Report::Bad(text) => Some(format!("{address} reports a bad state: {text}")),
        Report::Unavailable(error) => Some(format!("{address} reports no state: {error}")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warning(unknown: bool, rows: &[&str]) -> Report {
        let rows = rows.iter().map(ToString::to_string).collect();
        Verdict { level: "warning".into(), text: "Headline.".into(), unknown, rows }.into()
    }

    #[test]
    fn only_a_warning_that_concerns_writes_reports_an_outage() {
        assert_eq!(warning(false, &["no-backup", "few-nameservers"]), Report::Healthy);
        assert_eq!(warning(false, &["no-backup", "tablet-offline"]), Report::Degraded);
    }

    #[test]
    fn an_unknown_state_is_not_a_recovery() {
        assert!(recovery_problem(&[("nameserver".into(), warning(true, &[]))]).is_some());
    }
}

//! The errors of the client.

use std::fmt;

use stela_types::code::Refusal;

/// An error while connecting to a cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ConnectError {
    /// The given nameservers gave no usable answer: none responded, access was denied, or they belong to unrelated
    /// clusters.
    NoAnswer {
        /// The nameservers that were tried, as `host:port`.
        tried: Vec<String>,
        /// The error of the last attempt.
        last: String,
    },
    /// The responding nameservers belong to a different cluster than the requested one.
    WrongCluster {
        /// The name of the requested cluster.
        asked: String,
        /// The name of the cluster that responded.
        found: String,
        /// The nameserver that answered, `host:port`.
        endpoint: String,
    },
}

/// The prefix of the last error if a nameserver responded but denied access.
pub(super) const ACCESS_DENIED_PREFIX: &str = "refused by ";
/// The prefix of the last error if a nameserver was silent until the timeout.
pub(super) const TIMED_OUT_PREFIX: &str = "timed out after ";
/// The prefix of the last error if unrelated clusters responded. Released applications match on all variants of
/// [`ConnectError`], so it cannot gain one.
pub(super) const UNRELATED_CLUSTERS_PREFIX: &str =
    "the listed nameservers belong to unrelated clusters: ";
/// The text with which rustls reports that the other side has aborted the handshake.
pub(super) const TLS_ALERT: &str = "received fatal alert";

impl fmt::Display for ConnectError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoAnswer { tried, .. } if tried.is_empty() => f.write_str(
                "no nameserver is given: name them as a list of host:port, separated by commas",
            ),
            Self::NoAnswer { last, .. }
                if last.starts_with(ACCESS_DENIED_PREFIX)
                    || last.starts_with(TIMED_OUT_PREFIX)
                    || last.starts_with(UNRELATED_CLUSTERS_PREFIX) =>
            {
                f.write_str(last)
            }
            Self::NoAnswer { tried, last } => {
                let list = tried.join(",");
                let remedy = if last.contains(TLS_ALERT) {
                    "it rejects this client's TLS handshake, so check that --tls_cert is a current certificate from the cluster's CA"
                } else if last.contains("certificate") || last.contains("TLS") {
                    "check --tls_ca and the certificates"
                } else if last.contains("broken pipe") {
                    "it closes the connection, so check its log, and the certificate in --tls_cert if one is given"
                } else {
                    "start one of them, or correct the list"
                };
                write!(f, "no nameserver of {list} answers ({last}): {remedy}")
            }
            Self::WrongCluster { asked, found, endpoint } => write!(
                f,
                "nameserver {endpoint} belongs to cluster '{found}', not '{asked}': correct the list of nameservers, or ask for cluster '{found}'"
            ),
        }
    }
}

impl std::error::Error for ConnectError {}

/// The error of a write that was not acknowledged.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum WriteError {
    /// No part of the write was applied, or ever will be.
    #[error("{0}")]
    Refused(Refusal),
    /// The write may have been applied, in all or some partitions (R32, R33). The message describes what is known.
    #[error("{0}")]
    Unknown(String),
}

impl WriteError {
    /// Converts the error to a [`Refusal`], for callers that treat both cases alike. [`Unknown`](Self::Unknown) becomes
    /// [`UnknownOutcome`](stela_types::code::Code::UnknownOutcome).
    #[must_use]
    pub fn refusal(self) -> Refusal {
        match self {
            Self::Refused(refusal) => refusal,
            Self::Unknown(text) => Refusal::new(stela_types::code::Code::UnknownOutcome, text),
        }
    }
}

/// Builds the message for a list that has two unrelated clusters.
pub(super) fn unrelated_clusters_message(first: &str, second: &str) -> String {
    format!(
        "{UNRELATED_CLUSTERS_PREFIX}{first} and {second} are neither one cluster nor a primary and its standby; list only the nameservers of the cluster that you mean, and none of a removed standby"
    )
}

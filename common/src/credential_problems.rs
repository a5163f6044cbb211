//! Explains in a server's log and readiness probe that a certificate or a secret keeps it out of its cluster.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use stela_client::secure::Security;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::guard::Guard;

/// A problem with a nameserver is forgotten unless it recurs within this time.
const PROBLEM_TTL: Duration = Duration::from_secs(30);
const OWN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MISSING_CERTIFICATE: &str = "the cluster requires TLS, and this server has no certificate: start it with --tls_cert, --tls_key and --tls_ca";
/// A server without `--tls_ca` connects in plaintext, whether or not it has a certificate.
const MISSING_CA: &str = "the cluster requires TLS, and this server connects without it: start it with --tls_ca, and with a certificate in --tls_cert and --tls_key";
/// The text with which rustls reports that it has rejected the other side's certificate.
const INVALID_CERTIFICATE: &str = "invalid peer certificate";

/// The current problems of one server. Clones share them.
#[derive(Clone, Default)]
pub struct CredentialProblems(Arc<Mutex<Problems>>);

#[derive(Default)]
struct Problems {
    /// The problem with this server's own certificate.
    own: Option<String>,
    /// The reasons why this server cannot use nameservers, by endpoint, each with the time of its last occurrence.
    nameservers: BTreeMap<String, (String, Instant)>,
}

impl Problems {
    fn expire(&mut self) {
        self.nameservers.retain(|_, (_, seen_at)| seen_at.elapsed() < PROBLEM_TTL);
    }
}

impl CredentialProblems {
    /// Returns the problem that makes this server unready. Once it has joined its cluster, a problem with a nameserver
    /// is presumably that nameserver's, and does not count.
    #[must_use]
    pub fn current(&self, has_joined: bool) -> Option<String> {
        let mut problems = self.0.lock();
        problems.expire();
        if problems.own.is_some() || has_joined {
            return problems.own.clone();
        }
        problems.nameservers.values().next().map(|(problem, _)| problem.clone())
    }

    /// Records that a nameserver has accepted this server.
    pub fn record_success(&self, nameserver: &str) {
        self.0.lock().nameservers.remove(nameserver);
    }

    /// Records a failed call to a nameserver if credentials are the cause, and logs a new problem.
    pub fn record_failure(&self, nameserver: &str, status: &Status) {
        let handshake_failure = Security::process_default().peer_handshake_failure(nameserver);
        let Some(explanation) = explain(status, handshake_failure.as_deref()) else { return };
        let problem = format!("cannot connect to nameserver {nameserver}: {explanation}");

        let mut problems = self.0.lock();
        problems.expire();
        let previous =
            problems.nameservers.insert(nameserver.into(), (problem.clone(), Instant::now()));
        log_if_new(&problem, previous.map(|(text, _)| text).as_deref());
    }

    /// Checks that others can connect to this server, for as long as a clone of `self` exists. A server can register
    /// although its certificate is missing or is for another name, because it then acts as a client.
    pub fn watch_own_certificate(&self, guard: Arc<Guard>, endpoint: String) {
        let problems = Arc::downgrade(&self.0);
        tokio::spawn(async move {
            let mut verified = None;
            while let Some(problems) = problems.upgrade() {
                // A certificate that has passed is checked again only when it is replaced or expires.
                let now = Duration::from_millis(crate::clock::wall_ms());
                let validity = guard.certificate_expiry().map(|expiry| (expiry, expiry < now));
                let problem = if guard.tls().is_none() {
                    let is_required = guard.access().is_some_and(|access| access.needs_tls());
                    is_required.then(|| MISSING_CERTIFICATE.to_owned())
                } else if validity == verified {
                    None
                } else {
                    check_certificate(&endpoint).await
                };
                verified = if problem.is_none() { validity } else { None };

                let previous = std::mem::replace(&mut problems.lock().own, problem.clone());
                if let Some(problem) = problem {
                    log_if_new(&problem, previous.as_deref());
                }
                drop(problems);
                tokio::time::sleep(OWN_CHECK_INTERVAL).await;
            }
        });
    }
}

/// Connects to this server as a client would. Other errors are ignored, because NAT may hide a server from itself.
async fn check_certificate(endpoint: &str) -> Option<String> {
    let error = Security::process_default().anonymous().check_handshake(endpoint).await.err()?;
    error.to_string().contains(INVALID_CERTIFICATE).then(|| {
        format!(
            "this server's certificate is not valid at its endpoint {endpoint} ({error}): give --tls_cert a current certificate for that host, issued by a CA in --tls_ca"
        )
    })
}

/// Logs a problem unless it repeats the previous one. Digits are ignored, because an expiry error has the current time.
fn log_if_new(problem: &str, previous: Option<&str>) {
    let without_digits = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
    if previous.map(without_digits) != Some(without_digits(problem)) {
        tracing::warn!("{problem}");
    }
}

/// The ways in which TLS prevents a connection to another server.
enum TlsFailure {
    /// The connecting side has rejected the server's certificate.
    ServerCertificate,
    /// The server has rejected the connecting side's certificate.
    ClientCertificate,
    /// The server does not use TLS.
    Plaintext,
}

impl TlsFailure {
    /// Recognizes a TLS error by its text, because the HTTP/2 layer does not preserve its type.
    fn from_cause(cause: &str) -> Option<Self> {
        if cause.contains(INVALID_CERTIFICATE) {
            Some(Self::ServerCertificate)
        } else if cause.contains("received fatal alert") {
            Some(Self::ClientCertificate)
        } else if cause.contains("speak TLS") || cause.contains("spoke TLS") {
            Some(Self::Plaintext)
        } else {
            None
        }
    }
}

/// Returns the problem and the remedy if `cause` shows that TLS prevents connections to another server.
#[must_use]
pub fn explain_tls_failure(cause: &str) -> Option<String> {
    Some(match TlsFailure::from_cause(cause)? {
        TlsFailure::ServerCertificate => format!(
            "its TLS certificate is not accepted ({cause}): give its --tls_cert a current certificate for that host from the cluster's CA"
        ),
        TlsFailure::ClientCertificate => format!(
            "it rejects the TLS certificates of other servers ({cause}): its --tls_ca must contain the cluster's CA"
        ),
        TlsFailure::Plaintext => "its port does not speak TLS: start it with a certificate in --tls_cert and --tls_key, or correct its --endpoint".into(),
    })
}

/// Returns the message of the root cause of a failed call.
#[must_use]
pub fn root_cause(status: &Status) -> String {
    let causes = std::iter::successors(status.source(), |&cause| cause.source());
    causes.last().map_or_else(|| status.message().to_owned(), ToString::to_string)
}

/// Returns the cause and the remedy if a call has failed because of credentials.
fn explain(status: &Status, handshake_failure: Option<&str>) -> Option<String> {
    let cause = root_cause(status);
    if let Some(failure) = TlsFailure::from_cause(&cause) {
        return Some(match failure {
            TlsFailure::ServerCertificate => format!(
                "this server does not accept its certificate ({cause}): --tls_ca must contain the cluster's CA, and the nameserver needs a current certificate for that host"
            ),
            TlsFailure::ClientCertificate => format!(
                "it rejects this server's certificate ({cause}): give --tls_cert a current certificate from the cluster's CA"
            ),
            TlsFailure::Plaintext => cause,
        });
    }

    let is_denied = matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied);
    let rejected_secret = handshake_failure.filter(|reason| is_denied || cause.ends_with(reason));
    Some(if is_denied && cause.contains("encrypted") {
        MISSING_CA.into()
    } else if let Some(reason) = rejected_secret {
        format!("it did not accept the secret in --peer_secrets: {reason}")
    } else if is_denied {
        // The advice to log in is meant for users.
        let detail =
            if cause.starts_with("log in") { "authentication is required" } else { &cause };
        format!(
            "it does not know this server: --peer_secrets or the certificate is missing or wrong ({detail}); start this server with the cluster's --peer_secrets, or with --tls_cert, --tls_key and --tls_ca, which it needs in any case if the cluster requires TLS"
        )
    } else {
        return None;
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_rejection_counts_until_it_is_resolved_or_expires() {
        let problems = CredentialProblems::default();
        let denial = Status::unauthenticated("log in: give --user");
        problems.record_failure("a:1", &Status::unavailable("connection refused"));
        assert_eq!(problems.current(false), None);

        problems.record_failure("a:1", &denial);
        let problem = problems.current(false).unwrap();
        assert!(problem.contains("--peer_secrets") && !problem.contains("--user"), "{problem}");
        assert_eq!(problems.current(true), None);
        problems.record_success("a:1");
        assert_eq!(problems.current(false), None);

        problems.record_failure("a:1", &denial);
        tokio::time::advance(PROBLEM_TTL).await;
        assert_eq!(problems.current(false), None);
    }
}

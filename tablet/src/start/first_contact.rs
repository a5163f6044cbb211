//! Asks the nameservers for the name of their cluster, before a tablet writes to its directory.

use std::convert::Infallible;
use std::io;
use std::os::fd::AsFd as _;
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use stela_client::secure;
use stela_common::clock::Millis;
use stela_common::credential_problems::{CredentialProblems, root_cause};
use stela_common::{http, listen};
use stela_proto::nameserver as ns;
use stela_proto::nameserver::nameserver_client::NameserverClient;
use tokio::net::TcpListener;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::{Endpoint, Server};

use super::error::StartError;
use crate::config::Config;
use crate::nameserver::error::JoinError;
use crate::nameserver::heartbeat;

/// During a normal start, connections simply wait until the tablet serves. After this delay, health probes are answered
/// in the meantime.
const PROBE_SERVER_DELAY: Duration = Duration::from_secs(3);
/// The timeouts for a nearby nameserver.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// The delay before the nameservers are asked again, if none has confirmed the cluster name.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The outcome of asking each nameserver once for the name of its cluster.
pub(super) enum ProbeOutcome {
    /// At least one nameserver has confirmed the name.
    Confirmed,
    /// No nameserver has confirmed the name. `reason` describes the last one's failure.
    Unconfirmed { reason: String },
}

/// Waits until a nameserver confirms the cluster name. Returns `false` if the tablet is stopped first.
pub(super) async fn await_cluster(
    config: &Config,
    listener: &TcpListener,
    stop: &CancellationToken,
) -> Result<bool, StartError> {
    let problems = CredentialProblems::default();
    let poll_nameservers = async {
        let mut warned_at = Millis::default();
        while let ProbeOutcome::Unconfirmed { reason } = probe_and_record(config, &problems).await?
        {
            if Millis::now().since(warned_at) > heartbeat::WARNING_INTERVAL {
                warned_at = Millis::now();
                let nameservers = config.nameservers.join(",");
                let reason = problem_before_joining(&problems).unwrap_or(reason);
                tracing::warn!(nameservers, why = reason, "waits for a nameserver");
            }
            sleep(RETRY_DELAY).await;
        }
        Ok(true)
    };

    tokio::select! {
        confirmed = poll_nameservers => confirmed,
        () = stop.cancelled() => Ok(false),
        Err(source) = answer_probes(config, listener, problems.clone()) => {
            Err(StartError::Listen { endpoint: config.listen().to_owned(), source })
        }
    }
}

/// Returns the current credential problem. Since the tablet has not joined yet, a problem with any nameserver counts.
fn problem_before_joining(problems: &CredentialProblems) -> Option<String> {
    let has_joined = false;
    problems.current(has_joined)
}

/// Answers probes as live but not ready, so that a supervisor does not keep restarting the tablet. Dropping the future
/// closes its connections.
async fn answer_probes(
    config: &Config,
    listener: &TcpListener,
    problems: CredentialProblems,
) -> io::Result<Infallible> {
    sleep(PROBE_SERVER_DELAY).await;
    let listener = TcpListener::from_std(listener.as_fd().try_clone_to_owned()?.into())?;
    let probes =
        Router::new().route("/livez", get(async || http::readiness(Ok(())))).fallback(move || {
            let problem = problem_before_joining(&problems);
            let reason = problem.as_deref().unwrap_or("this tablet waits for a nameserver");
            std::future::ready(http::readiness(Err(reason)))
        });

    let connections = listen::incoming(listener, config.guard.clone(), None);
    let server = Server::builder().accept_http1(true).add_routes(probes.into());
    let served = server.serve_with_incoming_shutdown(connections, std::future::pending()).await;
    Err(served.map_or_else(io::Error::other, |()| io::Error::other("the server has ended")))
}

/// Checks the cluster name with the nameservers. Fails if any of them belongs to another cluster.
pub(super) async fn probe_nameservers(config: &Config) -> Result<ProbeOutcome, StartError> {
    probe_and_record(config, &CredentialProblems::default()).await
}

/// Like [`probe_nameservers`], and records the failures that credentials cause.
async fn probe_and_record(
    config: &Config,
    problems: &CredentialProblems,
) -> Result<ProbeOutcome, StartError> {
    let names = futures::future::join_all(
        config.nameservers.iter().map(|endpoint| fetch_cluster_name(endpoint)),
    )
    .await;

    // One confirmation suffices, but any nameserver of another cluster is an error.
    let mut reason = String::new();
    let mut answered = false;
    for (endpoint, cluster) in config.nameservers.iter().zip(names) {
        let cluster = match cluster {
            Ok(cluster) if cluster.is_empty() => {
                problems.record_success(endpoint);
                reason = format!("{endpoint}: it has not joined a cluster yet");
                continue;
            }
            Ok(cluster) => cluster,
            Err(status) => {
                problems.record_failure(endpoint, &status);
                reason = format!("{endpoint}: {}", root_cause(&status));
                continue;
            }
        };

        if cluster != config.cluster {
            let text = format!(
                "nameserver {endpoint} is of cluster {cluster}, not {}; give --cluster={cluster} or other --nameservers",
                config.cluster
            );
            return Err(JoinError::WrongCluster(text).into());
        }
        answered = true;
    }
    Ok(if answered { ProbeOutcome::Confirmed } else { ProbeOutcome::Unconfirmed { reason } })
}

/// Returns the name of a nameserver's cluster, which is empty until it has joined one.
async fn fetch_cluster_name(endpoint: &str) -> Result<String, Status> {
    let to_status = |error: tonic::transport::Error| Status::from_error(error.into());
    let address = Endpoint::from_shared(format!("http://{endpoint}")).map_err(to_status)?;
    let channel = secure::connect(&address.connect_timeout(CONNECT_TIMEOUT)).await;
    let mut client = NameserverClient::new(channel.map_err(to_status)?);

    let call = client.cluster(ns::ClusterRequest {});
    let outcome = secure::timeout(endpoint, REQUEST_TIMEOUT, call).await?;
    Ok(outcome?.into_inner().cluster)
}

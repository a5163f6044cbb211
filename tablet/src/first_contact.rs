//! Asks the nameservers for the name of their cluster, before a tablet writes to its directory.

use std::convert::Infallible;
use std::io;
use std::os::fd::AsFd as _;
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use stela_client::secure::{self, Security};
use stela_common::clock::Millis;
use stela_common::{http, listen};
use stela_proto::nameserver as ns;
use stela_proto::nameserver::nameserver_client::NameserverClient;
use tokio::net::TcpListener;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Endpoint, Server};

use crate::config::Config;
use crate::error::{JoinError, StartError};
use crate::heartbeat;

/// During a normal start, connections simply wait until the tablet serves. After this delay, health probes are answered
/// in the meantime.
const PROBE_SERVER_DELAY: Duration = Duration::from_secs(3);

/// Waits until a nameserver confirms the cluster name. Returns `false` if the tablet is stopped first.
pub(crate) async fn await_cluster(
    config: &Config,
    listener: &TcpListener,
    stop: &CancellationToken,
) -> Result<bool, StartError> {
    let send_request = async {
        let mut warned = Millis::default();
        while let Some(reason) = probe_nameservers(config).await? {
            if Millis::now().since(warned) > heartbeat::WARNING_INTERVAL {
                warned = Millis::now();
                let nameservers = config.nameservers.join(",");
                tracing::warn!(nameservers, why = reason, "waits for a nameserver");
            }
            sleep(Duration::from_millis(100)).await;
        }
        Ok(true)
    };
    tokio::select! {
        confirmed = send_request => confirmed,
        () = stop.cancelled() => Ok(false),
        Err(source) = answer_probes(config, listener) => {
            Err(StartError::Listen { endpoint: config.listen().to_owned(), source })
        }
    }
}

/// Answers probes as live but not ready, so that a supervisor does not keep restarting the tablet. Dropping the future
/// closes its connections.
async fn answer_probes(config: &Config, listener: &TcpListener) -> io::Result<Infallible> {
    sleep(PROBE_SERVER_DELAY).await;
    let listener = TcpListener::from_std(listener.as_fd().try_clone_to_owned()?.into())?;
    let probes = Router::new()
        .route("/livez", get(async || http::readiness(Ok(()))))
        .fallback(async || http::readiness(Err("this tablet waits for a nameserver")));
    let connections = listen::incoming(listener, config.guard.clone(), None);
    let server = Server::builder().accept_http1(true).add_routes(probes.into());
    let served = server.serve_with_incoming_shutdown(connections, std::future::pending()).await;
    Err(served.map_or_else(io::Error::other, |()| io::Error::other("the server has ended")))
}

/// Checks the cluster name with the nameservers. Returns `None` if one confirms it, or otherwise the reason why none
/// answered.
pub(crate) async fn probe_nameservers(config: &Config) -> Result<Option<String>, StartError> {
    let names = futures::future::join_all(
        config.nameservers.iter().map(|endpoint| fetch_cluster_name(endpoint)),
    )
    .await;
    let mut reason = String::new();
    let mut answered = false;
    for (endpoint, found) in config.nameservers.iter().zip(names) {
        let found = match found {
            Ok(found) => found,
            Err(error) => {
                reason = format!("{endpoint}: {error}");
                continue;
            }
        };
        if found != config.cluster {
            let text = format!(
                "nameserver {endpoint} is of cluster {found}, not {}; give --cluster={found} or other --nameservers",
                config.cluster
            );
            return Err(JoinError::WrongCluster(text).into());
        }
        answered = true;
    }
    Ok((!answered).then_some(reason))
}

/// The reason why a nameserver did not report the name of its cluster.
#[derive(Debug, thiserror::Error)]
enum LookupError {
    #[error(transparent)]
    InvalidEndpoint(#[from] tonic::transport::Error),
    #[error("nobody answers")]
    Unreachable,
    #[error("it does not know this server: --peer_secrets or the certificate is missing or wrong ({})", .0.message())]
    NotAuthenticated(tonic::Status),
    #[error("it did not accept the secret in --peer_secrets: {0}")]
    PeerHandshake(String),
    #[error("{}", .0.message())]
    Rpc(tonic::Status),
    #[error("it has not joined a cluster yet")]
    NoCluster,
}

async fn fetch_cluster_name(endpoint: &str) -> Result<String, LookupError> {
    let address = Endpoint::from_shared(format!("http://{endpoint}"))?;
    let address = address.connect_timeout(Duration::from_millis(300));
    let handshake_error = || {
        Security::process_default().peer_handshake_failure(endpoint).map(LookupError::PeerHandshake)
    };
    let channel = secure::connect(&address).await;
    let channel = channel.map_err(|_| handshake_error().unwrap_or(LookupError::Unreachable))?;
    let mut request = tonic::Request::new(ns::ClusterRequest {});
    request.set_timeout(Duration::from_millis(500));
    let answer = NameserverClient::new(channel).cluster(request).await;
    let refused = |status: tonic::Status| match status.code() {
        tonic::Code::Unauthenticated | tonic::Code::PermissionDenied => {
            handshake_error().unwrap_or(LookupError::NotAuthenticated(status))
        }
        _ => LookupError::Rpc(status),
    };
    let cluster = answer.map_err(refused)?.into_inner().cluster;
    if cluster.is_empty() { Err(LookupError::NoCluster) } else { Ok(cluster) }
}

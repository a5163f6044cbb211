//! Connections to tablets for long-running backup and restore calls, and the retry policy for these calls.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stela_client::Client;
use stela_client::secure::{self, Channel};
use stela_proto::tablet as pb;
use stela_proto::tablet::tablet_client::TabletClient;
use stela_types::code::{Code, Refusal};
use stela_types::wire;
use tokio::sync::Semaphore;
use tonic::transport::Endpoint;

use crate::location::BackupLocation;

/// The number of partitions that one tablet processes concurrently.
const MAX_PARTITIONS_PER_TABLET: usize = 2;

/// A connection to a tablet, with the semaphore that limits its concurrent calls.
#[derive(Clone)]
pub(crate) struct TabletConnection {
    pub(crate) tablet: TabletClient<Channel>,
    pub(crate) slots: Arc<Semaphore>,
    /// Whether this tablet has reached the backup location.
    pub(crate) storage_reached: Arc<AtomicBool>,
}

/// Connections to tablets.
pub(crate) struct TabletConnections {
    cluster_id: String,
    connections: Mutex<BTreeMap<String, TabletConnection>>,
}

impl TabletConnections {
    /// Creates an empty pool. Tablets that do not belong to the client's cluster reject every call.
    pub(crate) fn for_client(client: &Client) -> Self {
        Self { cluster_id: client.cluster_id(), connections: Mutex::default() }
    }

    /// Returns the connection to a tablet, creating it on first use.
    pub(crate) fn connection(&self, endpoint: &str) -> Result<TabletConnection, Refusal> {
        let mut connections = self.connections.lock();
        if let Some(connection) = connections.get(endpoint) {
            return Ok(connection.clone());
        }

        let invalid_endpoint =
            |e: tonic::transport::Error| Refusal::new(Code::RpcFailed, e.to_string());
        let address = Endpoint::from_shared(format!("http://{endpoint}"))
            .map_err(invalid_endpoint)?
            .connect_timeout(Duration::from_secs(2))
            .http2_keep_alive_interval(Duration::from_secs(2))
            .keep_alive_timeout(Duration::from_secs(4))
            .keep_alive_while_idle(true);

        let connection = TabletConnection {
            tablet: TabletClient::new(secure::connect_lazy(&address).for_cluster(&self.cluster_id)),
            slots: Arc::new(Semaphore::new(MAX_PARTITIONS_PER_TABLET)),
            storage_reached: Arc::default(),
        };
        connections.insert(endpoint.to_owned(), connection.clone());
        Ok(connection)
    }
}

impl TabletConnections {
    /// Restores one replica from the backup location. Calls `progress` with the number of newly read bytes.
    pub(crate) async fn restore(
        &self,
        endpoint: &str,
        location: &BackupLocation,
        request: pb::RestoreRequest,
        progress: impl Fn(u64),
    ) -> Result<pb::RestoreReply, Refusal> {
        let TabletConnection { mut tablet, slots, storage_reached } = self.connection(endpoint)?;
        let _slot = slots.acquire().await;

        let request = pb::RestoreRequest {
            place: Some(location_message(location, &storage_reached)),
            ..request
        };
        let mut replies = tablet.restore(request).await.map_err(call_error)?.into_inner();

        // The tablet streams its progress. Only the final reply names the replica.
        let mut bytes_read = 0;
        while let Some(reply) = replies.message().await.map_err(call_error)? {
            wire::outcome(reply.status.as_ref())?;
            if reply.done > bytes_read {
                storage_reached.store(true, Ordering::Relaxed);
                progress(reply.done - bytes_read);
                bytes_read = reply.done;
            }
            if reply.member.is_some() {
                return Ok(reply);
            }
        }
        Err(Refusal::new(Code::RpcFailed, "the reply stream ended early"))
    }
}

/// Converts a backup location to the message that tablets receive.
pub(crate) fn location_message(
    location: &BackupLocation,
    storage_reached: &AtomicBool,
) -> pb::BackupPlace {
    pb::BackupPlace {
        url: location.url().to_owned(),
        settings: location.settings().for_servers().0.into_iter().collect(),
        answered: storage_reached.load(Ordering::Relaxed),
        ..Default::default()
    }
}

/// Converts the gRPC error of a call to a tablet.
pub(crate) fn call_error(status: tonic::Status) -> Refusal {
    if status.code() == tonic::Code::Unimplemented {
        let text = "this tablet has a version without backups: upgrade it";
        return Refusal::new(Code::LevelTooLow, text);
    }
    Refusal::new(Code::RpcFailed, status.message())
}

/// Returns whether a retry, possibly on another tablet, may succeed.
pub(crate) fn is_retryable(refusal: &Refusal) -> bool {
    matches!(
        refusal.code,
        Code::RpcFailed
            | Code::TableIsFollower
            | Code::NotServing
            | Code::LeaseExpired
            | Code::StaleEpoch
            | Code::TableLoading
            | Code::Busy
            | Code::Quarantined
            | Code::TableNotFound
    )
}

/// Returns whether a failed attempt should be retried. `failing_since` is the start of the current series of failures.
/// An attempt that ran for longer than `timeout` before it failed starts a new series.
pub(crate) fn should_retry(
    failing_since: &mut Instant,
    attempt_start: Instant,
    timeout: Duration,
) -> bool {
    if attempt_start.elapsed() > timeout {
        *failing_since = Instant::now();
    }
    failing_since.elapsed() < timeout
}

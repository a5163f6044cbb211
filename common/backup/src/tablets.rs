//! Calls to tablets that take long, and go to another one if a leader changes.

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

use crate::place::Place;

/// The partitions that a tablet works on at a time.
const AT_ONCE: usize = 2;

/// A tablet, and its places for work.
#[derive(Clone)]
pub(crate) struct Known {
    pub(crate) tablet: TabletClient<Channel>,
    pub(crate) places: Arc<Semaphore>,
    /// The place for backups has answered it.
    pub(crate) answered: Arc<AtomicBool>,
}

/// Connections to tablets.
pub(crate) struct Tablets {
    cluster_id: String,
    connections: Mutex<BTreeMap<String, Known>>,
}

impl Tablets {
    /// No connections yet. Tablets of another cluster than the client's reject every call.
    pub(crate) fn of(client: &Client) -> Self {
        Self { cluster_id: client.cluster_id(), connections: Mutex::default() }
    }

    /// What is known of a tablet.
    pub(crate) fn at(&self, endpoint: &str) -> Result<Known, Refusal> {
        let mut all = self.connections.lock();
        if let Some(known) = all.get(endpoint) {
            return Ok(known.clone());
        }
        let wrong = |e: tonic::transport::Error| Refusal::new(Code::RpcFailed, e.to_string());
        let address = Endpoint::from_shared(format!("http://{endpoint}"))
            .map_err(wrong)?
            .connect_timeout(Duration::from_secs(2))
            .http2_keep_alive_interval(Duration::from_secs(2))
            .keep_alive_timeout(Duration::from_secs(4))
            .keep_alive_while_idle(true);
        let new = Known {
            tablet: TabletClient::new(secure::connect_lazy(&address).for_cluster(&self.cluster_id)),
            places: Arc::new(Semaphore::new(AT_ONCE)),
            answered: Arc::default(),
        };
        all.insert(endpoint.to_owned(), new.clone());
        Ok(new)
    }
}

impl Tablets {
    /// Fills a replica from the place. `progress` is told how many bytes more were read.
    pub(crate) async fn restore(
        &self,
        endpoint: &str,
        place: &Place,
        request: pb::RestoreRequest,
        progress: impl Fn(u64),
    ) -> Result<pb::RestoreReply, Refusal> {
        let Known { mut tablet, places, answered } = self.at(endpoint)?;
        let _place = places.acquire().await;
        let request = pb::RestoreRequest { place: Some(for_tablets(place, &answered)), ..request };
        let failed = |status: &tonic::Status| {
            outcome(Err(status)).err().unwrap_or_else(|| Code::RpcFailed.into())
        };
        let mut replies = tablet.restore(request).await.map_err(|e| failed(&e))?.into_inner();
        let mut read = 0;
        while let Some(reply) = replies.message().await.map_err(|e| failed(&e))? {
            outcome(Ok(reply.status.as_ref()))?;
            if reply.done > read {
                answered.store(true, Ordering::Relaxed);
                progress(reply.done - read);
                read = reply.done;
            }
            if reply.member.is_some() {
                return Ok(reply);
            }
        }
        Err(Refusal::new(Code::RpcFailed, "it ended in the middle"))
    }
}

/// A place as a tablet gets it.
pub(crate) fn for_tablets(place: &Place, answered: &AtomicBool) -> pb::BackupPlace {
    pb::BackupPlace {
        url: place.url().to_owned(),
        settings: place.settings().for_servers().0.into_iter().collect(),
        answered: answered.load(Ordering::Relaxed),
        ..Default::default()
    }
}

/// The refusal in a reply, or the end of the connection.
pub(crate) fn outcome(
    status: Result<Option<&stela_proto::common::Status>, &tonic::Status>,
) -> Result<(), Refusal> {
    match status {
        Ok(status) => wire::outcome(status),
        Err(status) if status.code() == tonic::Code::Unimplemented => {
            let text = "this tablet has a version without backups: upgrade it";
            Err(Refusal::new(Code::LevelTooLow, text))
        }
        Err(status) => Err(Refusal::new(Code::RpcFailed, status.message())),
    }
}

/// Whether another attempt, maybe at another tablet, may succeed.
pub(crate) fn passes(refusal: &Refusal) -> bool {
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

/// Whether something that failed is tried again. `since` is when it began to fail. An attempt that went well for long
/// before it failed counts anew.
pub(crate) fn waits(since: &mut Instant, begun: Instant, patience: Duration) -> bool {
    if begun.elapsed() > patience {
        *since = Instant::now();
    }
    since.elapsed() < patience
}

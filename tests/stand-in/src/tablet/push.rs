//! Sends the log of a partition to one replica.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::Shared;
use stela_openmldb::PartitionId;
use stela_openmldb::push::call::Channel;
use stela_openmldb::push::messages::{APPEND_ENTRIES, AppendEntries, AppendEntriesResponse, code};

/// The authentication data that a tablet sends when it connects.
pub(crate) const TABLET_AUTHENTICATION: Bytes = Bytes::from_static(b"sdefault");

/// Probes the replica for its last log index, and then sends it the following entries, one call at a time. Stores the
/// replica's progress in `acknowledged`.
pub(crate) async fn push(
    shared: Arc<Shared>,
    partition_id: PartitionId,
    probe: AppendEntries,
    address: String,
    acknowledged: Arc<Mutex<Option<u64>>>,
) {
    let mut changed = shared.changed.subscribe();
    let mut sender = Sender { shared: shared.clone(), address, channel: None };
    let mut acked = sender.send_until_accepted(&probe).await.log_offset.unwrap_or(0);
    sleep(shared.options.seek_delay).await;

    loop {
        *acknowledged.lock() = Some(acked);
        shared.changed.send_replace(());

        // The signal is reset before the log is read, so that no new entry is missed.
        let request = loop {
            changed.borrow_and_update();
            if let Some(request) = shared.entries_after(partition_id, acked) {
                break request;
            }
            if changed.changed().await.is_err() {
                return;
            }
        };

        sender.send_until_accepted(&request).await;
        acked += request.entries.len() as u64;
    }
}

struct Sender {
    shared: Arc<Shared>,
    address: String,
    channel: Option<Channel>,
}

impl Sender {
    /// Retries the request until the replica accepts it.
    async fn send_until_accepted(&mut self, request: &AppendEntries) -> AppendEntriesResponse {
        loop {
            let ack_timeout = self.shared.options.ack_timeout;
            if let Ok(Some(response)) = timeout(ack_timeout, self.send(request)).await
                && response.code == code::OK
            {
                return response;
            }
            sleep(self.shared.options.retry_delay).await;
        }
    }

    async fn send(&mut self, request: &AppendEntries) -> Option<AppendEntriesResponse> {
        // The channel is reused only if the call gets a response.
        let mut channel = match self.channel.take() {
            Some(channel) => channel,
            None => Channel::open(&self.address, TABLET_AUTHENTICATION).await.ok()?,
        };
        let response = channel.call(APPEND_ENTRIES, request).await.ok()?;
        self.channel = Some(channel);
        Some(response)
    }
}

//! Sends the log of a partition to one replica.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::tablet::Shared;
use stela_openmldb::PartitionId;
use stela_openmldb::push::call::Channel;
use stela_openmldb::push::messages::{APPEND_ENTRIES, AppendEntries, Appended, code};

/// What a tablet says about itself.
pub(crate) const TABLET: Bytes = Bytes::from_static(b"sdefault");

/// Asks the replica how far it is, and goes on from there, one call after the other. `acknowledged` is told what it has.
pub(crate) async fn push(
    shared: Arc<Shared>,
    place: PartitionId,
    question: AppendEntries,
    address: String,
    acknowledged: Arc<Mutex<Option<u64>>>,
) {
    let mut changed = shared.changed.subscribe();
    let mut sender = Sender { shared: shared.clone(), address, channel: None };
    let mut has = sender.insist(&question).await.log_offset.unwrap_or(0);
    sleep(shared.options.seek).await;
    loop {
        *acknowledged.lock() = Some(has);
        shared.changed.send_replace(());
        let request = loop {
            changed.borrow_and_update();
            if let Some(request) = shared.behind(place, has) {
                break request;
            }
            if changed.changed().await.is_err() {
                return;
            }
        };
        sender.insist(&request).await;
        has += request.entries.len() as u64;
    }
}

struct Sender {
    shared: Arc<Shared>,
    address: String,
    channel: Option<Channel>,
}

impl Sender {
    /// Sends the same again until the replica agrees.
    async fn insist(&mut self, request: &AppendEntries) -> Appended {
        loop {
            let patience = self.shared.options.patience;
            if let Ok(Some(answer)) = timeout(patience, self.send(request)).await
                && answer.code == code::OK
            {
                return answer;
            }
            sleep(self.shared.options.again).await;
        }
    }

    async fn send(&mut self, request: &AppendEntries) -> Option<Appended> {
        // It is kept only if an answer comes.
        let mut channel = match self.channel.take() {
            Some(channel) => channel,
            None => Channel::open(&self.address, TABLET).await.ok()?,
        };
        let answer = channel.call(APPEND_ENTRIES, request).await.ok()?;
        self.channel = Some(channel);
        Some(answer)
    }
}

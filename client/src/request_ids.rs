//! The ids of metadata writes. The nameservers remember the reply to the last write of each client number (R32).

use std::cell::Cell;

use parking_lot::Mutex;
use stela_proto::nameserver::RequestId;
use stela_types::route::murmur64;

tokio::task_local! {
    /// The key of [`with_idempotency_key`], and a seed that changes with each write.
    static KEY: (String, Cell<u64>);
}

/// Runs `work` so that its metadata writes, such as the creation of a table, get ids that derive from `key`. If any process
/// repeats the same writes in the same order with the same key, each gets its first reply and changes nothing.
pub async fn with_idempotency_key<T>(key: String, work: impl Future<Output = T>) -> T {
    KEY.scope((key, Cell::new(0)), work).await
}

/// Makes the content of a request part of the key of [`with_idempotency_key`], so that a key that is reused for another
/// request does not skip it.
pub fn extend_idempotency_key(content: &[u8]) {
    let _ = KEY.try_with(|(_, seed)| seed.set(murmur64(content, seed.get())));
}

/// The ids of answered writes. Each concurrent write needs a client number of its own, and reuses one of these.
#[derive(Default)]
pub(super) struct RequestIds(Mutex<Vec<RequestId>>);

impl RequestIds {
    /// The id of the next write.
    pub(super) fn next(&self) -> RequestId {
        let derived = KEY.try_with(|(key, writes)| {
            writes.set(writes.get().wrapping_add(1));
            RequestId { client: murmur64(key.as_bytes(), writes.get()).max(1), seq: 1 }
        });
        derived.unwrap_or_else(|_| match self.0.lock().pop() {
            Some(last) => RequestId { seq: last.seq + 1, ..last },
            None => RequestId { client: rand::random_range(1..=u64::MAX), seq: 1 },
        })
    }

    /// Makes the client number of an answered write available again, unless a retry may still need its reply.
    pub(super) fn release(&self, id: RequestId) {
        if KEY.try_with(|_| ()).is_err() {
            self.0.lock().push(id);
        }
    }
}

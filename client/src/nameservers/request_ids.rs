//! The ids of metadata writes. The nameservers remember the reply to the last write of each client number (R32).

use std::cell::Cell;

use parking_lot::Mutex;
use stela_proto::nameserver::RequestId;
use stela_types::route::murmur64;

tokio::task_local! {
    /// The key of [`with_idempotency_key`], and a seed that changes with each write.
    static KEY: (String, Cell<u64>);
}

/// Runs `work` so that its metadata writes, such as creating a table, get request ids derived from `key`. If any
/// process retries the same writes in the same order with the same key, each write returns its original reply and
/// changes nothing.
pub async fn with_idempotency_key<T>(key: String, work: impl Future<Output = T>) -> T {
    KEY.scope((key, Cell::new(0)), work).await
}

/// Mixes the content of a request into the key of [`with_idempotency_key`], so that a different request that reuses the
/// key is not skipped.
pub fn extend_idempotency_key(content: &[u8]) {
    let _ = KEY.try_with(|(_, seed)| seed.set(murmur64(content, seed.get())));
}

/// A pool of the ids of completed writes. Each concurrent write needs its own client number, and reuses one from the
/// pool.
#[derive(Default)]
pub(crate) struct RequestIds(Mutex<Vec<RequestId>>);

impl RequestIds {
    /// Returns the id for the next write.
    pub(crate) fn next(&self) -> RequestId {
        let derived = KEY.try_with(|(key, writes)| {
            writes.set(writes.get().wrapping_add(1));
            RequestId { client: murmur64(key.as_bytes(), writes.get()).max(1), seq: 1 }
        });
        if let Ok(id) = derived {
            return id;
        }

        // There is no idempotency key, so continue the sequence of an idle client number, or start a new one.
        match self.0.lock().pop() {
            Some(last) => RequestId { seq: last.seq + 1, ..last },
            None => RequestId { client: rand::random_range(1..=u64::MAX), seq: 1 },
        }
    }

    /// Makes the client number of an answered write available again, unless a retry may still need its reply.
    pub(crate) fn release(&self, id: RequestId) {
        let has_idempotency_key = KEY.try_with(|_| ()).is_ok();
        if !has_idempotency_key {
            self.0.lock().push(id);
        }
    }
}

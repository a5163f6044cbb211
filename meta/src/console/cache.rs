//! Caches the last response for consoles that poll at about the same time.
//!
//! **Invariant**: only one response is built at a time. Concurrent requests share it, so many consoles cost no more
//! than one.

use std::time::Duration;

use bytes::Bytes;
use stela_common::clock::{Millis, ms};
use tokio::sync::Mutex;

/// The TTL grows by 1 ms for every this many partitions, because larger responses cost more to build.
const PARTITIONS_PER_TTL_MS: u64 = 20;

/// The cached response of one route.
pub(super) struct ResponseCache {
    /// The minimum time for which a response is cached.
    min_ttl: Duration,
    /// The response and its expiry time.
    last: Mutex<Option<(Millis, Bytes)>>,
}

impl ResponseCache {
    pub fn new(min_ttl: Duration) -> Self {
        Self { min_ttl, last: Mutex::default() }
    }

    /// Returns the cached response if it has not expired. Otherwise awaits `build`, which yields a new response and its
    /// partition count.
    pub async fn get(
        &self,
        now: impl Fn() -> Millis,
        build: impl Future<Output = (Bytes, u32)>,
    ) -> Bytes {
        let mut last = self.last.lock().await;
        if let Some((expires_at, response)) = &*last
            && now() < *expires_at
        {
            return response.clone();
        }

        let (response, partitions) = build.await;
        // The TTL starts after the response is built, so that requests that waited for it can use it.
        let expires_at =
            now().plus(self.min_ttl + ms(u64::from(partitions) / PARTITIONS_PER_TTL_MS));
        *last = Some((expires_at, response.clone()));
        response
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn requests_within_ttl_share_one_response() {
        let cache = ResponseCache::new(ms(1000));
        let builds = Cell::new(0);
        let time = Cell::new(0);
        let now = || Millis(time.get());
        let send_request = || {
            cache.get(now, async {
                time.set(time.get() + 5_000);
                tokio::task::yield_now().await;
                builds.set(builds.get() + 1);
                (Bytes::from(builds.get().to_string()), 100)
            })
        };

        let (first, second) = tokio::join!(send_request(), send_request());
        assert_eq!((&first, builds.get()), (&second, 1));

        time.set(6_004);
        assert_eq!(send_request().await, first);

        time.set(6_005);
        assert_eq!(send_request().await, "2");
    }
}

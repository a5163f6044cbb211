//! Charges the memory that reads buffer to the caller's share of the server's budget.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::HttpBody as _;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::response::Response;
use parking_lot::Mutex;
use stela_client::{Code, Refusal};
use stela_common::budget::{Account, Charge, SMALL_BYTES};

use super::reply::Result;

/// The reservation for a page of rows, whose size is not known until it has arrived.
pub(crate) const PAGE_BYTES: usize = 4 << 20;
const SLOW_READ_THRESHOLD: Duration = Duration::from_millis(500);

/// The caller's memory account.
pub(crate) struct Memory(pub(crate) Account);

impl<S: Sync> FromRequestParts<S> for Memory {
    type Rejection = Infallible;

    async fn from_request_parts(head: &mut Parts, _: &S) -> std::result::Result<Self, Infallible> {
        Ok(Self(head.extensions.get().cloned().unwrap_or_default()))
    }
}

impl Memory {
    /// Reads a page of rows once the budget has capacity for it.
    pub(crate) async fn page(&self, read: impl Future<Output = Result>) -> Result {
        let charge = self.0.reserve(PAGE_BYTES).await?;
        Ok(attach_charge(read.await?, charge))
    }

    /// Like [`page`](Self::page), for a read that may wait for an unreachable tablet. A slow read releases its reservation until
    /// the cheap `probe` of the same partitions succeeds, so that it does not delay reads of healthy partitions.
    pub(crate) async fn page_when_reachable<F: Future<Output = Result>>(
        &self,
        read: impl Fn() -> F,
        probe: impl Future<Output = Result<()>>,
    ) -> Result {
        let charge = self.0.reserve(PAGE_BYTES).await?;
        if let Ok(response) = tokio::time::timeout(SLOW_READ_THRESHOLD, read()).await {
            return Ok(attach_charge(response?, charge));
        }
        drop(charge);
        probe.await?;
        self.page(read()).await
    }

    /// Runs an aggregate query, which starts with a small reservation, so that a cheap one never waits for expensive ones. A
    /// query that outgrows the caller's share releases everything, waits for a larger reservation, and starts again.
    pub(crate) async fn query<F: Future<Output = Result>>(
        &self,
        run: impl Fn(Arc<Meter>) -> F,
    ) -> Result {
        let mut reservation = SMALL_BYTES / 4;
        loop {
            let charge = self.0.reserve(reservation).await?;
            let is_final = self.0.is_largest(reservation);
            let meter = Arc::new(Meter(Mutex::new(Usage {
                charge,
                needed: 0,
                is_final,
                is_exceeded: false,
            })));
            let result = run(meter.clone()).await;
            let usage = meter.0.lock();
            if !usage.is_exceeded {
                return Ok(attach_charge(result?, self.0.charge(0)));
            }
            reservation = usage.needed.max(reservation) * 4;
            while self.0.is_largest(reservation / 2) {
                reservation /= 2;
            }
        }
    }
}

impl Memory {
    /// Like [`query`](Self::query), for a request that already holds a reservation and therefore must not wait for
    /// another one. It fails if the caller's share is exhausted.
    pub(crate) async fn query_without_waiting<F: Future<Output = Result>>(
        &self,
        run: impl FnOnce(Arc<Meter>) -> F,
    ) -> Result {
        let usage =
            Usage { charge: self.0.charge(0), needed: 0, is_final: false, is_exceeded: false };
        let meter = Arc::new(Meter(Mutex::new(usage)));
        let result = run(meter.clone()).await;
        if meter.0.lock().is_exceeded {
            let text =
                "the server has too little memory for this request: try again, or send it in parts";
            return Err(Refusal::new(Code::Busy, text).into());
        }
        Ok(attach_charge(result?, self.0.charge(0)))
    }
}

/// Keeps a response charged until the server's middleware has charged its frames.
fn attach_charge(mut response: Response, mut charge: Charge) -> Response {
    charge.resize(usize::try_from(response.body().size_hint().lower()).unwrap_or(0));
    response.extensions_mut().insert(Arc::new(charge));
    response
}

/// Tracks the memory usage of one attempt at a query.
pub(crate) struct Meter(Mutex<Usage>);

struct Usage {
    charge: Charge,
    needed: usize,
    /// Whether the attempt has the largest reservation. If so, it is never restarted and is bound only by the query
    /// limits.
    is_final: bool,
    is_exceeded: bool,
}

impl Meter {
    /// Charges more bytes, or aborts the attempt if the budget is exhausted.
    pub(crate) fn add(&self, bytes: usize) -> std::result::Result<(), Refusal> {
        let mut usage = self.0.lock();
        usage.needed += bytes;
        let missing = usage.needed.saturating_sub(usage.charge.bytes());
        if missing == 0 {
            return Ok(());
        }
        // Growth counts as a large reservation, so it leaves room for small requests.
        let step = missing.max(SMALL_BYTES + 1);
        if !usage.is_final && !usage.charge.account().has_capacity(step) {
            usage.is_exceeded = true;
            return Err(Code::Busy.into());
        }
        let total = usage.charge.bytes() + step;
        usage.charge.resize(total);
        Ok(())
    }
}

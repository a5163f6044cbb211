//! Draws the memory of a request from its caller's share of the server's budget.
//!
//! Every request runs within a [`RequestMemory`]. The client reserves each reply and all state there, and a response
//! with rows can only be built by a [`RowWriter`](super::row_writer::RowWriter), which reserves each row.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::HttpBody as _;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::response::Response;
use futures::future::BoxFuture;
use stela_client::Refusal;
use stela_client::metering::MemoryBudget;
use stela_common::budget::{Account, Reservation, Stage};

/// A request that holds more memory than this may work on it for milliseconds without yielding.
const MAX_SMALL_REQUEST_BYTES: usize = 1 << 20;

/// The caller's memory account.
pub(crate) struct CallerAccount(pub(crate) Account);

impl<S: Sync> FromRequestParts<S> for CallerAccount {
    type Rejection = Infallible;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self(head.extensions.get().cloned().unwrap_or_default()))
    }
}

/// The memory of one request, or of one part of a watch.
pub(crate) struct RequestMemory {
    account: Account,
    reservation: Reservation,
}

impl RequestMemory {
    pub(crate) fn new(account: Account) -> Arc<Self> {
        let reservation = account.reservation(Stage::Gateway);
        Arc::new(Self { account, reservation })
    }

    /// Returns whether the request must leave the threads of small requests.
    pub(crate) fn is_large(&self) -> bool {
        self.reservation.bytes() > MAX_SMALL_REQUEST_BYTES
    }

    /// Returns whether other requests may be waiting for this one to finish.
    pub(crate) fn is_overdrawn(&self) -> bool {
        self.reservation.is_overdrawn()
    }

    /// Waits until the request must give way to another user's, and returns its error.
    pub(crate) async fn preempted(&self) -> Refusal {
        self.reservation.preempted().await
    }

    /// Keeps a response charged until the server's middleware has charged its frames.
    pub(crate) fn charge_response(&self, mut response: Response) -> Response {
        let bytes = usize::try_from(response.body().size_hint().lower()).unwrap_or(0);
        response.extensions_mut().insert(Arc::new(self.account.charge(bytes).in_transfer(true)));
        response
    }
}

impl MemoryBudget for RequestMemory {
    fn grow_to(&self, total: usize) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(async move {
            let was_large = self.is_large();
            self.reservation.grow_to(total).await?;

            // The request moves to other threads when it yields.
            if self.is_large() && !was_large {
                tokio::task::yield_now().await;
            }
            Ok(())
        })
    }
}

//! The thread that owns the client's connections.
//!
//! Invariants:
//! * One thread with a current-thread runtime owns every connection of a [`Client`](crate::Client), so the calls of all
//!   callers are batched into frames, encoded and decoded on that thread.
//! * Timers and connections belong to this runtime, so callers may use any executor.
//! * The thread exits when the last clone of the client is dropped.

use std::future::Future;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{Either, select};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Sleep;
use tokio_util::sync::CancellationToken;

use super::in_flight::{Reservation, SharedBudget, TableBudget};
use super::site::Site;
use crate::secure::Security;

/// The I/O thread, its connections, and the identity of their cluster.
pub(crate) struct Driver {
    handle: Handle,
    stop: CancellationToken,
    site: Mutex<Arc<Site>>,
    source: Option<IpAddr>,
    security: Security,
    in_flight: SharedBudget,
}

impl Driver {
    /// Starts the thread. `source` is the local address of its connections.
    pub(crate) fn start(source: Option<IpAddr>, security: Security) -> std::io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();

        let stop = CancellationToken::new();
        let stopped = stop.clone();
        std::thread::Builder::new().name("stela-client".into()).spawn(move || {
            runtime.block_on(stopped.cancelled());
            runtime.shutdown_background();
        })?;

        let site = Mutex::new(Arc::new(Site::new(String::new(), source, security.clone())));
        Ok(Self { handle, stop, site, source, security, in_flight: SharedBudget::default() })
    }

    pub(crate) fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Returns the local address that connections bind to.
    pub(crate) fn source(&self) -> Option<IpAddr> {
        self.source
    }

    pub(crate) fn security(&self) -> &Security {
        &self.security
    }

    /// Returns the cluster that the client uses.
    pub(crate) fn site(&self) -> Arc<Site> {
        self.site.lock().clone()
    }

    /// Moves the client to the cluster with this name and ID. The ID may be empty if it is not known yet.
    pub(crate) fn set_site(&self, name: &str, id: &str) {
        let site = Site::new(name.to_owned(), self.source, self.security.clone());
        site.identity.learn_id(id);
        std::mem::replace(&mut *self.site.lock(), Arc::new(site)).abandon();
    }

    /// Reserves `size` in-flight bytes for a request to a table. Returns `None` if they are not available by the
    /// deadline.
    pub(crate) async fn reserve_in_flight<'a>(
        &'a self,
        table: &'a TableBudget,
        size: usize,
        deadline: Instant,
    ) -> Option<Reservation<'a>> {
        if let Some(reservation) = table.try_reserve(size) {
            return Some(reservation);
        }
        Box::pin(self.timeout_at(deadline, table.reserve_shared(&self.in_flight, size))).await?
    }

    /// Like [`reserve_in_flight`](Self::reserve_in_flight), but never overtakes earlier requests to the table.
    pub(crate) async fn reserve_for_write<'a>(
        &'a self,
        table: &'a TableBudget,
        size: usize,
        deadline: Instant,
    ) -> Option<Reservation<'a>> {
        if let Some(reservation) = table.try_reserve_in_order(size) {
            return Some(reservation);
        }

        // A cooperative yield before the write has joined the queue would let a later one pass.
        let queued = tokio::task::unconstrained(table.reserve_shared(&self.in_flight, size));
        Box::pin(self.timeout_at(deadline, queued)).await?
    }

    /// Waits until `deadline`, with a timer of this runtime.
    pub(crate) fn sleep_until(&self, deadline: Instant) -> Sleep {
        let _inside = self.handle.enter();
        tokio::time::sleep_until(deadline.into())
    }

    /// Waits for `time`, with a timer of this runtime.
    pub(crate) fn sleep(&self, time: Duration) -> Sleep {
        self.sleep_until(Instant::now() + time)
    }

    /// Returns the output of `future`, or `None` if it is not ready by the deadline.
    pub(crate) async fn timeout_at<F: Future>(
        &self,
        deadline: Instant,
        future: F,
    ) -> Option<F::Output> {
        match select(pin!(future), pin!(self.sleep_until(deadline))).await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

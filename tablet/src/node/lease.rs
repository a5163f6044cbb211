//! The lease from the nameserver, without which a tablet's leaders accept no writes (R17).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use stela_common::clock::Millis;

/// The tablet's lease.
#[derive(Default)]
pub(crate) struct Lease {
    /// When the nameserver lease expires, in milliseconds (R17).
    until: AtomicU64,
    /// The length of the last lease in milliseconds, or 0 before the first.
    length: AtomicU64,
    /// Whether all received decisions have been applied. The tablet may extend its own lease only then (R17b).
    decisions_applied: AtomicBool,
}

impl Lease {
    /// When the lease from the nameserver ends (R17).
    #[must_use]
    pub fn until(&self) -> Millis {
        Millis(self.until.load(Ordering::Acquire))
    }

    /// Returns the length of the last lease, or zero if the tablet must not extend it.
    pub(crate) fn length(&self) -> Duration {
        let are_applied = self.decisions_applied.load(Ordering::Acquire);
        Duration::from_millis(if are_applied { self.length.load(Ordering::Acquire) } else { 0 })
    }

    /// Records whether all received decisions have been applied, and the lease length unless it is 0.
    pub(crate) fn set_decisions_applied(&self, are_applied: bool, lease_ms: u32) {
        if lease_ms != 0 {
            self.length.store(lease_ms.into(), Ordering::Release);
        }
        self.decisions_applied.store(are_applied, Ordering::Release);
    }

    /// Extends the lease. Returns `false` if it already lasts until `until`.
    pub fn extend(&self, until: Millis) -> bool {
        self.until.fetch_max(until.0, Ordering::AcqRel) < until.0
    }
}

//! The memory of a session, which it leases from the server's pool.
//!
//! Operators *reserve* an estimate before they allocate, and the watchdog measures what is *resident*.
//!
//! The lease must cover both, which limits all sessions to [`RESIDENT_FACTOR`] times the server's pool, plus
//! [`UNLEASED_RESIDENT_BYTES`] each. Only a measurement reduces it, so that a query does not ask the server twice for
//! every batch.

use std::fmt;
use std::sync::Arc;

use datafusion::common::{Result, resources_err};
use datafusion::execution::memory_pool::{MemoryPool, MemoryReservation};
use parking_lot::Mutex;

use super::host::Host;

/// A session gets these amounts even if the server's pool is full, so that large queries cannot fail small ones.
const UNLEASED_RESERVED_BYTES: usize = 2 << 20;
const UNLEASED_RESIDENT_BYTES: usize = 32 << 20;

/// How far the resident memory may exceed a lease. Estimates omit temporary copies and the allocator's overhead.
const RESIDENT_FACTOR: usize = 2;

/// A lease is a multiple of this size, so that few reservations have to ask the server.
const LEASE_UNIT_BYTES: usize = 1 << 20;

#[derive(Debug, Default)]
struct Usage {
    reserved: usize,

    leased: usize,
}

#[derive(Debug)]
pub struct SessionPool {
    host: Arc<dyn Host>,
    max_bytes: usize,
    usage: Mutex<Usage>,
}

impl SessionPool {
    pub fn new(host: Arc<dyn Host>, max_bytes: usize) -> Self {
        Self { host, max_bytes, usage: Mutex::default() }
    }

    /// Records the session's resident memory, and returns whether the limits allow it.
    pub fn set_resident(&self, bytes: usize) -> bool {
        let resident_share = bytes.saturating_sub(UNLEASED_RESIDENT_BYTES) / RESIDENT_FACTOR;
        let mut usage = self.usage.lock();
        let reserved_share = usage.reserved.saturating_sub(UNLEASED_RESERVED_BYTES);
        resident_share <= self.max_bytes
            && self.set_lease(&mut usage, resident_share.max(reserved_share))
    }

    /// Returns whether the server grants a lease of at least this size.
    fn set_lease(&self, usage: &mut Usage, bytes: usize) -> bool {
        let rounded = bytes.next_multiple_of(LEASE_UNIT_BYTES);
        if rounded != usage.leased && self.host.lease(rounded) {
            usage.leased = rounded;
        }
        usage.leased == rounded
    }
}

impl fmt::Display for SessionPool {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} of {} bytes", self.reserved(), self.max_bytes)
    }
}

impl MemoryPool for SessionPool {
    fn name(&self) -> &str {
        "session"
    }

    fn grow(&self, _: &MemoryReservation, bytes: usize) {
        self.usage.lock().reserved += bytes;
    }

    fn shrink(&self, _: &MemoryReservation, bytes: usize) {
        self.usage.lock().reserved -= bytes;
    }

    fn try_grow(&self, _: &MemoryReservation, bytes: usize) -> Result<()> {
        let mut usage = self.usage.lock();
        let reserved = usage.reserved.saturating_add(bytes);
        let share = reserved.saturating_sub(UNLEASED_RESERVED_BYTES);

        if reserved <= self.max_bytes
            && (share <= usage.leased || self.set_lease(&mut usage, share))
        {
            usage.reserved = reserved;
            return Ok(());
        }
        resources_err!("cannot reserve {bytes} bytes")
    }

    fn reserved(&self) -> usize {
        self.usage.lock().reserved
    }
}

#[cfg(test)]
mod tests {
    use datafusion::execution::memory_pool::MemoryConsumer;

    use super::super::host::FixedHost;
    use super::*;

    const MIB: usize = 1 << 20;

    fn new_pool(
        server_bytes: usize,
        session_bytes: usize,
    ) -> (Arc<SessionPool>, MemoryReservation) {
        let pool = Arc::new(SessionPool::new(Arc::new(FixedHost(server_bytes)), session_bytes));
        let reservation = MemoryConsumer::new("test").register(&(pool.clone() as _));
        (pool, reservation)
    }

    #[test]
    fn a_full_server_rejects_only_large_sessions() {
        let (pool, reservation) = new_pool(0, 100 * MIB);
        assert!(reservation.try_grow(UNLEASED_RESERVED_BYTES + 1).is_err());
        assert!(!pool.set_resident(UNLEASED_RESIDENT_BYTES + MIB));

        assert!(reservation.try_grow(UNLEASED_RESERVED_BYTES).is_ok());
        assert!(pool.set_resident(UNLEASED_RESIDENT_BYTES));
    }

    #[test]
    fn a_session_has_its_own_limit() {
        let (pool, reservation) = new_pool(100 * MIB, 10 * MIB);
        assert!(reservation.try_grow(10 * MIB).is_ok());
        assert!(pool.set_resident(52 * MIB));

        assert!(reservation.try_grow(1).is_err());
        assert!(reservation.try_grow(usize::MAX).is_err());
        assert!(!pool.set_resident(53 * MIB));
    }

    #[test]
    fn the_lease_lasts_until_the_memory_is_really_free() {
        let (pool, reservation) = new_pool(100 * MIB, 100 * MIB);
        reservation.try_grow(50 * MIB).unwrap();
        assert!(pool.set_resident(52 * MIB));
        assert_eq!(pool.usage.lock().leased, 48 * MIB);

        drop(reservation);
        assert!(pool.set_resident(52 * MIB));
        assert_eq!(pool.usage.lock().leased, 10 * MIB);
        assert!(pool.set_resident(MIB));
        assert_eq!(pool.usage.lock().leased, 0);
    }
}

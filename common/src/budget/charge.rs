//! Counts buffered bytes against their user, their connection and the budget, until they are released.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use axum::body::Bytes;

use super::{Account, SMALL_BYTES, allocator};

/// Bytes charged to an account, which are released on drop.
#[derive(Debug)]
pub struct Charge {
    account: Account,
    bytes: usize,
    is_in_transfer: bool,
}

impl Account {
    /// Charges bytes that are already buffered, even if the user has no capacity.
    #[must_use]
    pub fn charge(&self, bytes: usize) -> Charge {
        let mut charge = Charge { account: self.clone(), bytes: 0, is_in_transfer: false };
        charge.resize(bytes);
        charge
    }

    /// Adds to the bytes in transfer. Atomic additions wrap, so this also subtracts.
    fn add_in_transfer(&self, change: usize) {
        self.user.in_transfer.fetch_add(change, Relaxed);
        if let Some(connection) = &self.connection {
            connection.in_transfer.fetch_add(change, Relaxed);
        }
    }
}

impl Charge {
    /// Returns the number of charged bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the charged account.
    #[must_use]
    pub fn account(&self) -> &Account {
        &self.account
    }

    /// Changes the number of charged bytes, even if the user has no capacity.
    pub fn resize(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if before == bytes {
            return;
        }

        // Atomic additions wrap, so this also subtracts.
        let change = bytes.wrapping_sub(before);
        let user = &self.account.user;
        let old_usage = user.used.fetch_add(change, SeqCst);
        let new_usage = old_usage.wrapping_add(change);

        // The budget also sums what each user holds beyond half of the limit, and up to `SMALL_BYTES`.
        let half_limit = user.budget.limit() / 2;
        let old_excess = old_usage.saturating_sub(half_limit);
        let excess_change = new_usage.saturating_sub(half_limit).wrapping_sub(old_excess);
        if excess_change != 0 {
            user.budget.excess.fetch_add(excess_change, SeqCst);
        }
        let first_bytes_change =
            new_usage.min(SMALL_BYTES).wrapping_sub(old_usage.min(SMALL_BYTES));
        if first_bytes_change != 0 {
            user.budget.first_bytes.fetch_add(first_bytes_change, SeqCst);
        }

        user.budget.used.fetch_add(change, SeqCst);
        user.budget.used_by_class[self.account.class as usize].fetch_add(change, SeqCst);
        if self.is_in_transfer {
            self.account.add_in_transfer(change);
        }

        allocator::note_release(before.saturating_sub(bytes));
        if bytes < before && user.budget.waiting.load(SeqCst) > 0 {
            user.budget.released.notify_waiters();
        }
    }

    /// Marks whether the bytes are waiting for the client to read or send them. Only such bytes can make a connection
    /// count as stalled.
    #[must_use]
    pub fn in_transfer(mut self, is_in_transfer: bool) -> Self {
        if std::mem::replace(&mut self.is_in_transfer, is_in_transfer) != is_in_transfer {
            let change = if is_in_transfer { self.bytes } else { self.bytes.wrapping_neg() };
            self.account.add_in_transfer(change);
        }
        self
    }

    /// Ties the charge to a buffer, until its last slice is dropped.
    #[must_use]
    pub fn attach(self, bytes: Bytes) -> Bytes {
        struct Charged(Bytes, #[expect(dead_code, reason = "it is held for its Drop")] Charge);
        impl AsRef<[u8]> for Charged {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        Bytes::from_owner(Charged(bytes, self))
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

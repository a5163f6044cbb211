//! Decides whether a request has reached the partition that has its keys.

use stela_types::ids::Offset;
use stela_types::split::{KeySpace, Partitioning};

use crate::dedup::RequestStatus;

/// The reason why a replica does not serve a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Misrouted {
    /// The partition has split since the caller chose it.
    CallerBehind,
    /// The replica has yet to learn of a split or to apply it, so the caller should retry.
    ReplicaBehind,
    /// The key has never belonged to the partition.
    ForeignKey,
}

/// The keys of a replica according to its table's definition and to its store. The two differ during a split.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ownership {
    /// The partitioning in the table's definition.
    pub table: Partitioning,
    /// The keys that the store has.
    pub stored: KeySpace,
}

impl Ownership {
    /// Returns the keys that both the definition and the store assign to the replica.
    #[inline]
    #[must_use]
    pub fn served(self) -> KeySpace {
        let defined = self.table.key_space(self.stored.pid);
        if defined.modulus > self.stored.modulus { defined } else { self.stored }
    }

    /// Checks a request for one key (S9).
    ///
    /// # Errors
    /// Fails if the definition or the store assigns the key to another partition.
    #[inline]
    pub fn check_key(self, key: &[u8]) -> Result<(), Misrouted> {
        if self.served().contains(key) {
            Ok(())
        } else if self.table.first_key_space(self.stored.pid).contains(key) {
            Err(Misrouted::CallerBehind)
        } else {
            Err(Misrouted::ForeignKey)
        }
    }

    /// Checks a request whose result depends on the entire key space, and which was routed by `routed_count`
    /// partitions. 0 stands for the table's initial count (S10).
    ///
    /// # Errors
    /// Fails unless the caller, the definition and the store agree on the key space.
    pub fn check_key_space(self, routed_count: u32) -> Result<(), Misrouted> {
        let pid = self.stored.pid;
        let routing = self.table.with_count(routed_count);
        let expected = routing.key_space(pid);

        if pid.0 >= routing.count() || expected.modulus < self.served().modulus {
            Err(Misrouted::CallerBehind)
        } else if expected == self.stored && expected == self.table.key_space(pid) {
            Ok(())
        } else {
            Err(Misrouted::ReplicaBehind)
        }
    }

    /// Decides about a write that has failed one of the other checks on a leader with `error` (S11). `was_owned_at`
    /// returns whether the write fits the key space that the partition had at an offset.
    ///
    /// On success, the write is a retry that [`enqueue`](crate::writes::enqueue) answers without appending it.
    ///
    /// # Errors
    /// [`Misrouted::CallerBehind`] proves that no attempt of the write was or will be applied.
    pub fn check_misrouted_write(
        self,
        error: Misrouted,
        status: RequestStatus,
        was_owned_at: impl FnOnce(Offset) -> bool,
    ) -> Result<(), Misrouted> {
        if error != Misrouted::CallerBehind {
            return Err(error);
        }
        if self.stored != self.served() {
            return Err(Misrouted::ReplicaBehind);
        }

        let may_be_applied = match status {
            RequestStatus::New => false,
            RequestStatus::Unknown => true,
            // An entry after the split with the same ID holds only the parent's share of a divided write.
            RequestStatus::Pending(offset) | RequestStatus::Committed(offset) => {
                was_owned_at(offset)
            }
        };
        if may_be_applied { Ok(()) } else { Err(error) }
    }
}

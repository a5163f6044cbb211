//! The request IDs of writes with an idempotency key (R32).
//!
//! Such a write has a session of its own, which is derived from the key, and so needs no sequence number. That field
//! carries a *fingerprint* of the write's content instead, by which a partition tells a retry from another write that
//! reuses the key.

use std::num::NonZeroU32;

use crate::level::Level;

/// The format level from which a write can have a fingerprint.
pub const FINGERPRINT_LEVEL: Level = Level(6);

/// Marks a sequence number as a fingerprint.
const FINGERPRINT_FLAG: u64 = 1 << 63;

/// A hash of the content of a write.
pub type Fingerprint = NonZeroU32;

/// Returns whether a request with this sequence number is the only one of its session.
#[inline]
#[must_use]
pub fn is_single_request(seq: u64) -> bool {
    seq == 0 || fingerprint_in(seq).is_some()
}

/// Returns the fingerprint that a sequence number stands for, if any.
#[inline]
#[must_use]
pub fn fingerprint_in(seq: u64) -> Option<Fingerprint> {
    NonZeroU32::new(u32::try_from(seq ^ FINGERPRINT_FLAG).ok()?)
}

/// Returns the sequence number that stands for a fingerprint.
#[must_use]
pub fn seq_of(fingerprint: Fingerprint) -> u64 {
    FINGERPRINT_FLAG | u64::from(fingerprint.get())
}

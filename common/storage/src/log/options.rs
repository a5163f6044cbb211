//! The options of a log.

use super::OpenError;
use super::segment::HEADER;

/// The options of a log.
#[derive(Clone, Debug)]
pub struct Options {
    /// The segment length for a new log, from 64 KiB to 1 GiB. An existing log keeps its segment length.
    pub segment_bytes: u64,
    /// The number of spare segments to prepare in advance.
    pub spares: usize,
    /// Whether an idle log records its synced position within a second (R24). Only tests that count batches disable
    /// this.
    pub mark_idle: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self { segment_bytes: 64 << 20, spares: 1, mark_idle: true }
    }
}

impl Options {
    pub(super) const MIN_SEGMENT_BYTES: u64 = 64 << 10;
    pub(super) const MAX_SEGMENT_BYTES: u64 = 1 << 30;

    pub(super) fn check(&self) -> Result<(), OpenError> {
        let fits =
            (Self::MIN_SEGMENT_BYTES..=Self::MAX_SEGMENT_BYTES).contains(&self.segment_bytes);
        if fits && self.segment_bytes.is_multiple_of(HEADER) {
            return Ok(());
        }

        Err(OpenError::Options(format!(
            "invalid segment size of {} bytes; it must be a multiple of {HEADER} from {} to {}",
            self.segment_bytes,
            Self::MIN_SEGMENT_BYTES,
            Self::MAX_SEGMENT_BYTES
        )))
    }
}

//! The options of a log.

use super::OpenError;
use super::segment::HEADER;

/// The options of a log.
#[derive(Clone, Debug)]
pub struct Options {
    /// The length of a new log's segments, 64 KiB to 1 GiB. An existing log keeps its own.
    pub segment_bytes: u64,
    /// The number of segments to prepare ahead.
    pub spares: usize,
    /// Whether an idle log marks what is synced within a second (R24). Only tests that count batches turn it off.
    pub mark_idle: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self { segment_bytes: 64 << 20, spares: 1, mark_idle: true }
    }
}

impl Options {
    pub(super) const LEAST: u64 = 64 << 10;
    pub(super) const MOST: u64 = 1 << 30;

    pub(super) fn check(&self) -> Result<(), OpenError> {
        let fits = (Self::LEAST..=Self::MOST).contains(&self.segment_bytes);
        if fits && self.segment_bytes.is_multiple_of(HEADER) {
            return Ok(());
        }
        Err(OpenError::Options(format!(
            "a segment of {} bytes; choose a multiple of {HEADER} from {} to {}",
            self.segment_bytes,
            Self::LEAST,
            Self::MOST
        )))
    }
}

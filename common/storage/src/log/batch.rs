//! The format of a batch, the unit of one append. Its header holds the sync mark: the position up to which the log was
//! synced when the batch was written (R24).
//!
//! ```text
//! magic u32 | crc32c u32 | len u32 | count u32 | crc32c of the records' checksums u32 | version u8 | 0 x 3
//! | mark u64 | position u64 | records
//! ```
//!
//! **Invariants**: the checksum is seeded with the log id and the segment number, so a batch from an earlier use of the
//! file, or from another log, is invalid (R25). A record can never be mistaken for a batch, because `MAGIC` exceeds any
//! record length.

use super::record::{self, DecodeError, Record};
use super::{LogId, Position};

pub(super) const BATCH_HEADER: usize = 40;
pub(super) const MAGIC: u32 = 0xBA7C_57E1;
const VERSION: u8 = 1;

/// The seed of a segment's batch checksums.
#[derive(Clone, Copy, Debug)]
pub(super) struct Seed(u32);

impl Seed {
    pub(super) fn new(id: LogId, number: u64) -> Self {
        Self(crc32c::crc32c_append(crc32c::crc32c(&id.0), &number.to_le_bytes()))
    }
}

/// A validated batch header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BatchHeader {
    pub(super) len: usize,
    pub(super) count: u32,
    pub(super) mark: Position,
    records_crc: u32,
}

/// The reason some bytes are not a valid batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum BatchError {
    /// There is no header that belongs to the current use of this segment file.
    NoHeader,
    /// The header is valid, but the records are not.
    Records(BatchHeader, &'static str),
    /// The checksums are valid, but the batch was written in a newer format.
    Newer { what: &'static str, version: u32 },
}

/// Writes the header into the first [`BATCH_HEADER`] bytes of `batch`, which are reserved for it.
pub(super) fn seal(
    batch: &mut [u8],
    count: u32,
    records_crc: u32,
    seed: Seed,
    position: Position,
    mark: Position,
) {
    let len = u32::try_from(batch.len()).unwrap_or(u32::MAX); // a batch fits into a segment, at most 1 GiB
    let Some(header) = batch.first_chunk_mut::<BATCH_HEADER>() else { return };

    header[0..4].copy_from_slice(&MAGIC.to_le_bytes());
    header[8..12].copy_from_slice(&len.to_le_bytes());
    header[12..16].copy_from_slice(&count.to_le_bytes());
    header[16..20].copy_from_slice(&records_crc.to_le_bytes());
    header[20..24].copy_from_slice(&[VERSION, 0, 0, 0]);
    header[24..32].copy_from_slice(&mark.0.to_le_bytes());
    header[32..40].copy_from_slice(&position.0.to_le_bytes());

    let crc = crc32c::crc32c_append(seed.0, &header[8..]);
    header[4..8].copy_from_slice(&crc.to_le_bytes());
}

/// Returns whether the bytes start with a batch header rather than a record.
#[inline]
pub(super) fn starts_with_header(bytes: &[u8]) -> bool {
    bytes.first_chunk() == Some(&MAGIC.to_le_bytes())
}

/// Parses the header at the start of `bytes`, which are at position `position`.
pub(super) fn parse_header(
    bytes: &[u8],
    seed: Seed,
    position: Position,
) -> Result<BatchHeader, BatchError> {
    let Some(header) = bytes.first_chunk::<BATCH_HEADER>() else {
        return Err(BatchError::NoHeader);
    };
    let u32_at =
        |i: usize| u32::from_le_bytes([header[i], header[i + 1], header[i + 2], header[i + 3]]);
    let u64_at = |i: usize| u64::from(u32_at(i)) | u64::from(u32_at(i + 4)) << 32;

    // Check the position first, because it rules out stale contents without computing a checksum.
    if u32_at(0) != MAGIC
        || u64_at(32) != position.0
        || crc32c::crc32c_append(seed.0, &header[8..]) != u32_at(4)
    {
        return Err(BatchError::NoHeader);
    }

    if header[20] != VERSION || header[21..24] != [0; 3] {
        return Err(BatchError::Newer {
            what: "a batch of a newer format",
            version: header[20].into(),
        });
    }

    let parsed = BatchHeader {
        len: u32_at(8) as usize,
        count: u32_at(12),
        mark: Position(u64_at(24)),
        records_crc: u32_at(16),
    };
    if parsed.len < BATCH_HEADER || parsed.mark > position {
        return Err(BatchError::NoHeader);
    }
    Ok(parsed)
}

/// Verifies the batch at the start of `bytes`, which are at position `position`, and passes each record to `visit`.
pub(super) fn check<'a>(
    bytes: &'a [u8],
    seed: Seed,
    position: Position,
    mut visit: impl FnMut(&Record<'a>),
) -> Result<BatchHeader, BatchError> {
    let header = parse_header(bytes, seed, position)?;
    let invalid = |reason| Err(BatchError::Records(header, reason));
    let Some(mut rest) = bytes.get(BATCH_HEADER..header.len) else {
        return invalid("the batch is longer than the file");
    };

    let mut crc = 0;
    for _ in 0..header.count {
        match record::check(rest) {
            Ok(record) => {
                crc = add_record_crc(crc, record::stored_crc(record.raw));
                visit(&record);
                rest = rest.get(record.raw.len()..).unwrap_or_default();
            }
            Err(DecodeError::Malformed(malformed)) => return invalid(malformed.0),
            Err(DecodeError::Newer(kind)) => {
                return Err(BatchError::Newer {
                    what: "a record of an unknown kind",
                    version: kind.into(),
                });
            }
        }
    }

    // Record checksums are not seeded, so only this comparison shows that the records belong to this header.
    if rest.is_empty() && crc == header.records_crc {
        Ok(header)
    } else {
        invalid("records do not fit their batch")
    }
}

/// Folds a record's checksum into the batch's checksum of checksums.
pub(super) fn add_record_crc(crc: u32, record: u32) -> u32 {
    crc32c::crc32c_append(crc, &record.to_le_bytes())
}

//! The record format, which is the same in the log, on the wire and in `lost+found`.
//!
//! ```text
//! len u32 | crc32c u32 | kind u8 | flags u8 | reserved u16 | tid u32 | pid u32 | offset u64 | epoch u64
//! | commit_lag u32 | body
//! ```
//!
//! Numbers are little-endian, and `len` includes the header. **Invariants**: the checksum covers everything except
//! itself and is not seeded, so a record can be replicated unchanged (R25). No input makes these functions panic.

use stela_types::ids::{Epoch, Offset, PartitionKey};

/// The length of a record's header.
pub const RECORD_HEADER: usize = 40;

/// The kind of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Kind {
    /// A log entry, at an offset of its partition.
    Entry = 1,
    /// The replica starts participating in `epoch`. The body is the owner's epoch history, and the offset is unused.
    EpochStart = 2,
    /// Discards the partition's earlier entries above `offset`. `epoch` is the epoch of the entry at `offset`.
    Truncate = 3,
    /// Deletes the entries up to `offset`. If `offset` is 0 or reaches the last entry, the entire partition is deleted.
    Purge = 4,
    /// The ends of all partitions (R30). Only the log writes it.
    Ends = 5,
    /// The vote of a Raft node.
    Vote = 6,
    /// A record of the log's owner, opaque to the log.
    Note = 7,
    /// A received snapshot was installed. The partition's last entry is now `offset`, in `epoch` (R26).
    Installed = 8,
    /// A committed entry that has arrived with a snapshot which includes it (R29). It is never replayed, and does not
    /// move the partition's end. Written from format level 6.
    Inherited = 9,
}

impl Kind {
    /// Returns the kind with this number, if there is one.
    #[must_use]
    pub fn from_number(number: u8) -> Option<Self> {
        Some(match number {
            1 => Self::Entry,
            2 => Self::EpochStart,
            3 => Self::Truncate,
            4 => Self::Purge,
            5 => Self::Ends,
            6 => Self::Vote,
            7 => Self::Note,
            8 => Self::Installed,
            9 => Self::Inherited,
            _ => return None,
        })
    }
}

/// Flag of an `Ends` record that marks a clean shutdown.
pub(super) const CLEAN: u8 = 1;
/// Flag of an `Ends` record whose body is the owner's checkpoint instead of the partition ends.
pub(super) const CHECKPOINT: u8 = 2;

/// A record to append.
#[derive(Clone, Copy, Debug)]
pub struct NewRecord<'a> {
    /// The kind of the record.
    pub kind: Kind,
    /// The partition of the record.
    pub partition: PartitionKey,
    /// See [`Kind`].
    pub offset: Offset,
    /// See [`Kind`].
    pub epoch: Epoch,
    /// The entry's offset minus the commit offset that the leader knew when it wrote the entry, saturating. After a
    /// restart, `offset - commit_lag` is a lower bound of the commit offset.
    pub commit_lag: u32,
    /// The slices that are concatenated to form the body.
    pub body: &'a [&'a [u8]],
}

impl NewRecord<'_> {
    /// Returns the bytes of the record, which [`parse`] reads.
    ///
    /// # Errors
    /// Fails if the record is longer than 4 GiB.
    pub fn to_bytes(&self) -> Result<Vec<u8>, Malformed> {
        let mut bytes = Vec::new();
        encode(&mut bytes, self, 0)?;
        Ok(bytes)
    }
}

/// A record, borrowed from a map or from received bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// The kind of the record.
    pub kind: Kind,
    pub(super) flags: u8,
    /// The partition of the record.
    pub partition: PartitionKey,
    /// See [`Kind`].
    pub offset: Offset,
    /// See [`Kind`].
    pub epoch: Epoch,
    /// See [`NewRecord::commit_lag`].
    pub commit_lag: u32,
    /// Header and body as on disk, including the checksum.
    pub raw: &'a [u8],
    /// The body.
    pub body: &'a [u8],
}

impl Record<'_> {
    /// Returns whether the checksum matches. Readers use this to detect corruption that occurred after the log was
    /// opened.
    #[must_use]
    pub fn verify(&self) -> bool {
        has_valid_checksum(self.raw)
    }
}

/// The bytes are not a valid record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed record: {0}")]
pub struct Malformed(pub &'static str);

/// The reason bytes cannot be decoded as a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DecodeError {
    Malformed(Malformed),
    /// The kind or flags are unknown. If the checksum matches, a newer version wrote the record.
    Newer(u8),
}

/// Appends the bytes of the record to `out` and returns its checksum.
pub(super) fn encode(
    out: &mut Vec<u8>,
    record: &NewRecord<'_>,
    flags: u8,
) -> Result<u32, Malformed> {
    let start = out.len();
    let len = RECORD_HEADER + record.body.iter().map(|part| part.len()).sum::<usize>();
    let len32 = u32::try_from(len).map_err(|_| Malformed("longer than 4 GiB"))?;
    out.reserve(len);

    let mut header = [0; RECORD_HEADER];
    header[0..4].copy_from_slice(&len32.to_le_bytes());
    header[8] = record.kind as u8;
    header[9] = flags;
    header[12..16].copy_from_slice(&record.partition.tid.0.to_le_bytes());
    header[16..20].copy_from_slice(&record.partition.pid.0.to_le_bytes());
    header[20..28].copy_from_slice(&record.offset.0.to_le_bytes());
    header[28..36].copy_from_slice(&record.epoch.0.to_le_bytes());
    header[36..40].copy_from_slice(&record.commit_lag.to_le_bytes());

    out.extend_from_slice(&header);
    for part in record.body {
        out.extend_from_slice(part);
    }

    // The checksum covers the header and the body, so it is filled in last.
    let raw = &mut out[start..];
    let crc = checksum(raw);
    raw[4..8].copy_from_slice(&crc.to_le_bytes());
    Ok(crc)
}

/// Parses the record at the start of `bytes` without verifying its checksum.
#[inline]
pub(super) fn decode(bytes: &[u8]) -> Result<Record<'_>, DecodeError> {
    let malformed = |reason| Err(DecodeError::Malformed(Malformed(reason)));
    let Some(header) = bytes.first_chunk::<RECORD_HEADER>() else {
        return malformed("shorter than a header");
    };
    let len = stored_len(header);
    let Some(raw) = bytes.get(..len) else {
        return malformed("length exceeds the available bytes");
    };
    let Some(body) = raw.get(RECORD_HEADER..) else {
        return malformed("length below that of a header");
    };

    // Unknown kinds, unknown flags and the reserved bytes are left to newer formats.
    let kind = header[8];
    let flags = header[9];
    let has_known_flags =
        if kind == Kind::Ends as u8 { flags & !(CLEAN | CHECKPOINT) == 0 } else { flags == 0 };
    let kind = match Kind::from_number(kind) {
        Some(kind) if has_known_flags && header[10] == 0 && header[11] == 0 => kind,
        _ => return Err(DecodeError::Newer(kind)),
    };

    Ok(Record {
        kind,
        flags,
        partition: PartitionKey::new(u32_at(header, 12), u32_at(header, 16)),
        offset: Offset(u64_at(header, 20)),
        epoch: Epoch(u64_at(header, 28)),
        commit_lag: u32_at(header, 36),
        raw,
        body,
    })
}

/// Parses the record at the start of `bytes` and verifies its checksum.
pub(super) fn check(bytes: &[u8]) -> Result<Record<'_>, DecodeError> {
    let decoded = decode(bytes);
    let raw = match &decoded {
        Ok(record) => record.raw,
        Err(DecodeError::Malformed(_)) => return decoded,
        // The length is valid, because the record was not rejected as malformed.
        Err(DecodeError::Newer(_)) => bytes
            .first_chunk()
            .and_then(|header| bytes.get(..stored_len(header)))
            .unwrap_or_default(),
    };

    // An unknown kind counts as a newer format only if the checksum rules out corruption.
    if has_valid_checksum(raw) {
        decoded
    } else {
        Err(DecodeError::Malformed(Malformed("checksum mismatch")))
    }
}

/// Returns the checksum stored in an encoded record.
#[inline]
pub(super) fn stored_crc(raw: &[u8]) -> u32 {
    raw.first_chunk::<RECORD_HEADER>().map_or(0, |header| u32_at(header, 4))
}

fn has_valid_checksum(raw: &[u8]) -> bool {
    raw.len() >= RECORD_HEADER && checksum(raw) == stored_crc(raw)
}

fn checksum(raw: &[u8]) -> u32 {
    let (len, rest) = raw.split_at(4);
    super::checksum::append(super::checksum(len), &rest[4..])
}

fn stored_len(header: &[u8; RECORD_HEADER]) -> usize {
    u32_at(header, 0) as usize
}

#[inline]
fn u32_at(header: &[u8; RECORD_HEADER], offset: usize) -> u32 {
    u32::from_le_bytes([header[offset], header[offset + 1], header[offset + 2], header[offset + 3]])
}

#[inline]
fn u64_at(header: &[u8; RECORD_HEADER], offset: usize) -> u64 {
    u64::from(u32_at(header, offset)) | u64::from(u32_at(header, offset + 4)) << 32
}

/// Iterates over consecutive raw records, as received from a leader, and verifies each checksum. Iteration stops after
/// the first error, because the start of the next record is then unknown.
#[must_use]
pub fn parse(raw: &[u8]) -> RecordParser<'_> {
    RecordParser { rest: raw }
}

/// The iterator returned by [`parse`].
#[derive(Clone, Debug)]
pub struct RecordParser<'a> {
    rest: &'a [u8],
}

impl<'a> Iterator for RecordParser<'a> {
    type Item = Result<Record<'a>, Malformed>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }

        let rest = std::mem::take(&mut self.rest);
        Some(match check(rest) {
            Ok(record) => {
                self.rest = rest.get(record.raw.len()..).unwrap_or_default();
                Ok(record)
            }
            Err(DecodeError::Malformed(malformed)) => Err(malformed),
            Err(DecodeError::Newer(_)) => {
                Err(Malformed("of a kind that this version does not know"))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn raw(kind: Kind, body: &[u8]) -> Vec<u8> {
        let mut raw = Vec::new();
        let record = NewRecord {
            kind,
            partition: PartitionKey::new(3, 4),
            offset: Offset(u64::MAX - 5),
            epoch: Epoch(6),
            commit_lag: 7,
            body: &[body, b"!"],
        };
        encode(&mut raw, &record, 0).unwrap();
        raw
    }

    #[test]
    fn record_round_trips() {
        let bytes = raw(Kind::Vote, b"body");
        let record = parse(&bytes).next().unwrap().unwrap();
        assert_eq!(
            (record.kind, record.partition, record.offset),
            (Kind::Vote, PartitionKey::new(3, 4), Offset(u64::MAX - 5))
        );
        assert_eq!((record.epoch, record.commit_lag, record.body), (Epoch(6), 7, &b"body!"[..]));
        assert_eq!(record.raw, bytes);
    }

    #[test]
    fn unknown_kind_counts_as_newer_only_with_valid_checksum() {
        let mut bytes = raw(Kind::Entry, b"x");
        bytes[8] = 99;
        assert_eq!(check(&bytes), Err(DecodeError::Malformed(Malformed("checksum mismatch"))));
        let crc = checksum(&bytes);
        bytes[4..8].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(check(&bytes), Err(DecodeError::Newer(99)));
        assert!(parse(&bytes).next().unwrap().is_err());
    }

    proptest! {
        #[test]
        fn any_bit_flip_is_detected(body in prop::collection::vec(any::<u8>(), 0..200), bit in any::<prop::sample::Index>()) {
            let mut bytes = raw(Kind::Entry, &body);
            let bit = bit.index(bytes.len() * 8);
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(parse(&bytes).next().unwrap().is_err());
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            prop_assert!(parse(&bytes).count() <= 1 + bytes.len() / RECORD_HEADER);
        }
    }
}

//! Files of newer versions and of other logs are rejected without any change on disk.

use super::*;
use crate::log::batch::{BATCH_HEADER, Seed};
use crate::log::segment::{FORMAT, FoundHeader, Header};

#[track_caller]
fn open_error(dir: &LogDir) -> OpenError {
    let before = dir.contents();
    let error = dir.try_open().map(drop).unwrap_err();
    assert_eq!(dir.contents(), before, "nothing may change");
    error
}

/// Rewrites a valid header with a newer format version.
fn newer(bytes: &mut [u8]) {
    for at in [0, 2048] {
        let one = &mut bytes[at..at + 64];
        one[8..12].copy_from_slice(&(FORMAT + 1).to_le_bytes());
        let crc = crc32c::crc32c_append(crc32c::crc32c(&one[..12]), &one[16..]);
        one[12..16].copy_from_slice(&crc.to_le_bytes());
    }
}

/// Returns a stopped log with several segments.
fn stopped() -> LogDir {
    let dir = LogDir::new();
    let (log, _) = dir.open();
    for offset in 1..=4 {
        put(&log, 1, offset, &[0; 30_000]);
    }
    until_synced(&log);
    drop(log);
    dir
}

#[test]
fn newer_segment_is_rejected() {
    for number in [1, 2] {
        let dir = stopped();
        edit(&dir.segment(number), |bytes| newer(bytes));
        let error = open_error(&dir);
        assert!(
            matches!(error, OpenError::Newer { version, .. } if version == FORMAT + 1),
            "{error}"
        );
    }
}

#[test]
fn newer_batch_or_record_is_rejected_even_in_the_tail() {
    let id = |dir: &LogDir| match Header::decode(&fs::read(dir.segment(1)).unwrap()) {
        FoundHeader::Valid(header) => header.id,
        other => panic!("{other:?}"),
    };

    let dir = stopped();
    let (log, _) = dir.open();
    let at = put(&log, 1, 5, b"last");
    drop(log);
    let batch = Position(at.0 - BATCH_HEADER as u64);
    let number = at.0 / SEGMENT;
    let seed = Seed::new(id(&dir), number);

    // The batch has a newer version.
    let copy = dir.copied();
    copy.edit(batch, |bytes| {
        bytes[20] = 2;
        let mut whole = bytes[..BATCH_HEADER].to_vec();
        whole.truncate(BATCH_HEADER);
        // Recompute the checksum, whose seed is the checksum of the log id and the segment number.
        let crc = crc32c::crc32c_append(
            crc32c::crc32c_append(crc32c::crc32c(&id(&dir).0), &number.to_le_bytes()),
            &whole[8..],
        );
        bytes[4..8].copy_from_slice(&crc.to_le_bytes());
    });
    let error = open_error(&copy);
    assert!(matches!(error, OpenError::Newer { version: 2, .. }), "{error}");

    // The record has an unknown kind, and all checksums are valid.
    let copy = dir.copied();
    copy.edit(batch, |bytes| {
        let len = u32::from_le_bytes(bytes[8..12].try_into().unwrap()) as usize;
        let record = &mut bytes[BATCH_HEADER..len];
        record[8] = 99;
        let crc = crc32c::crc32c_append(crc32c::crc32c(&record[..4]), &record[8..]);
        record[4..8].copy_from_slice(&crc.to_le_bytes());
        let records = crate::log::batch::add_record_crc(0, crc);
        let mut whole = bytes[..len].to_vec();
        crate::log::batch::seal(&mut whole, 1, records, seed, batch, Position(0));
        bytes[..len].copy_from_slice(&whole);
    });
    let error = open_error(&copy);
    assert!(matches!(error, OpenError::Newer { version: 99, .. }), "{error}");
}

#[test]
fn foreign_segment_is_rejected() {
    let ours = stopped();
    let other = stopped();
    fs::write(ours.segment(9), fs::read(other.segment(2)).unwrap()).unwrap();
    let error = open_error(&ours);
    assert!(
        matches!(&error, OpenError::Foreign { path, .. } if *path == ours.segment(9)),
        "{error}"
    );
}

#[test]
fn directory_without_readable_segment_is_rejected() {
    let dir = stopped();
    for number in 1..=4 {
        edit(&dir.segment(number), |bytes| bytes[..].fill(0xA5));
        if number < 4 && dir.segment(number + 1).exists() {
            continue;
        }
        break;
    }
    let error = open_error(&dir);
    assert!(matches!(error, OpenError::Unreadable { .. }), "{error}");
}

#[test]
fn one_bad_header_copy_is_not_corruption() {
    let dir = stopped();
    edit(&dir.segment(1), |bytes| bytes[..512].fill(0));
    edit(&dir.segment(2), |bytes| bytes[2048..2560].fill(0));
    let (log, recovery) = dir.open();
    assert_eq!(recovery.corruption, []);
    assert_eq!(all_records(&log).len(), 4);
}

#[test]
fn invalid_segment_size_is_rejected() {
    let mut dir = LogDir::new();
    for bytes in [0, 1000, (64 << 10) + 1, 2 << 30] {
        dir.options.segment_bytes = bytes;
        assert!(matches!(dir.try_open(), Err(OpenError::Options(_))));
    }
    assert!(dir.contents().is_empty());
}

#[test]
fn an_existing_log_keeps_its_segment_length() {
    let mut dir = stopped();
    dir.options.segment_bytes = 1 << 20;
    let (log, _) = dir.open();
    put(&log, 1, 5, &[0; 30_000]);
    assert_eq!(all_records(&log).len(), 5);
    assert_eq!(log.size().bytes % SEGMENT, 0);
    assert!(log.size().bytes < 1 << 20);
}

#[test]
fn other_files_are_left_alone() {
    let dir = stopped();
    for name in ["README", "1.seg", "9999999999999999.seg", "0000000000000001.seg.bak"] {
        fs::write(dir.dir.path().join(name), b"mine").unwrap();
    }
    let (log, recovery) = dir.open();
    assert_eq!((all_records(&log).len(), recovery.corruption.len()), (4, 0));
    assert_eq!(fs::read(dir.dir.path().join("README")).unwrap(), b"mine");
}

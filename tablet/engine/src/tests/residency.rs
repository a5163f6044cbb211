//! Tests that values outside the page cache are detected, however many are checked at once.

use rustix::fs::{FallocateFlags, fallocate};

use super::*;
use crate::rows::values::ValueFiles;

const MIB: u64 = 1 << 20;
/// The part of the segment that is removed from the page cache. It consists of whole huge pages.
const HOLE: std::ops::Range<u64> = 2 * MIB..4 * MIB;

/// Punches a hole into the only segment. Unlike an advice to drop the pages, that also works on a tmpfs.
fn punch_hole(dir: &std::path::Path) {
    let mut paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let path = paths.find(|path| path.extension().is_some_and(|it| it == "seg")).unwrap();
    let segment = stela_storage::fs::open_append(path).unwrap();
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(&segment, flags, HOLE.start, HOLE.end - HOLE.start).unwrap();
}

#[test]
fn a_missing_page_counts_only_if_a_value_is_stored_in_it() {
    let dir = tempfile::tempdir().unwrap();
    let (log, _) = open_with(dir.path(), 8 * MIB);
    let mut fixture = LogFixture { log, dir, entries: vec![], session: (0, 0) };
    let value = "v".repeat(50_000);
    for ts in 0..120 {
        fixture.put(1, 0, "key", ts, &value);
    }

    let store = fixture.store(schemaless_table());
    let rows = store.memtables[0].get(b"key").unwrap().iter_from(0);
    let mut places: Vec<u64> = rows.map(|row| row.position).collect();
    places.sort_unstable();
    let files = ValueFiles::new(&fixture.log, None, places.iter().copied());
    let are_resident = |places: &[u64]| files.are_resident(places.iter().copied());
    assert!(are_resident(&places));

    punch_hole(fixture.dir.path());
    let overlapping = places.partition_point(|place| place - places[0] + 50_000 < HOLE.start);
    let before = &places[..overlapping - 1];
    let after = &places[100..];

    assert!(!are_resident(&places));
    assert!(!are_resident(&places[..=overlapping]), "the last value ends in the hole");
    assert!(are_resident(before));
    assert!(are_resident(&[before, after].concat()));
}

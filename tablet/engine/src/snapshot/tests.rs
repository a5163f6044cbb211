//! Tests of the snapshot format: written files can be read, and nothing else is accepted.

use proptest::prelude::*;
use stela_shard::dedup::Dedup;
use stela_storage::log::Position;
use stela_types::ids::{Epoch, Offset, PartitionKey};

use super::checksummed_file::{CHECKSUM_CHUNK_BYTES, FILE_FOOTER_BYTES, foot_crc};
use super::keys::Section;
use super::write::Writer;
use super::*;
use crate::memtable::list::RowPointer;
use crate::rows::values::{IN_SNAPSHOT, verified_value};

type Index = Vec<(Vec<u8>, Vec<(u64, usize)>)>;

/// The content of a snapshot: values, and indexes with their rows.
#[derive(Clone, Debug)]
struct SnapshotContent {
    values: Vec<Vec<u8>>,
    indexes: Vec<Index>,
}

fn made() -> impl Strategy<Value = SnapshotContent> {
    let values = prop::collection::vec(prop::collection::vec(any::<u8>(), 0..3000), 1..60);
    let rows = prop::collection::vec((any::<u64>(), any::<prop::sample::Index>()), 1..6);
    let keys = prop::collection::btree_map(prop::collection::vec(any::<u8>(), 0..40), rows, 0..40);
    (values, prop::collection::vec(keys, 1..4)).prop_map(|(values, indexes)| {
        let rows = |rows: Vec<(u64, prop::sample::Index)>| {
            rows.into_iter().map(|(ts, at)| (ts, at.index(values.len()))).collect()
        };
        let index = |keys: std::collections::BTreeMap<_, _>| {
            keys.into_iter().map(|(key, r)| (key, rows(r))).collect()
        };
        let indexes = indexes.into_iter().map(index).collect();
        SnapshotContent { values, indexes }
    })
}

fn header() -> Header {
    let mut dedup = Dedup::default();
    dedup.appended(Offset(9), 5, 1);
    dedup.committed(Offset(9));
    Header {
        id: u64::MAX - 1,
        key: PartitionKey::new(7, 1),
        created_index: 3,
        offset: Offset(9),
        last_epoch: Epoch(4),
        epoch: Epoch(6),
        epochs: [(Epoch(2), Offset(1)), (Epoch(4), Offset(8))].into_iter().collect(),
        dedup: dedup.to_snapshot(),
        replay_from: Position(1 << 40),
        uncleans: 1,
        ..Default::default()
    }
}

fn write(made: &SnapshotContent, path: &Path) -> Vec<u64> {
    let mut writer = Writer::create(&Disk::real(), path, crate::format::Format::Summed).unwrap();
    let positions: Vec<u64> = made.values.iter().map(|v| writer.value(v).unwrap()).collect();
    for index in &made.indexes {
        writer.index();
        for (key, rows) in index {
            let rows = rows.iter().map(|(ts, at)| RowPointer { ts: *ts, position: positions[*at] });
            writer.key(key, rows.len(), rows).unwrap();
        }
    }
    writer.finish(header()).unwrap();
    positions
}

fn path() -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("1_9.snap");
    (dir, path)
}

/// The error when these bytes are opened as a snapshot.
fn open_error(path: &Path, bytes: &[u8]) -> String {
    stela_storage::fs::write(path, bytes).unwrap();
    let refused = Snapshot::open(&Disk::real(), path).unwrap_err();
    assert_eq!(refused.kind(), io::ErrorKind::InvalidData);
    let text = refused.to_string();
    assert!(
        text.starts_with(&format!("{} is not a complete snapshot: ", path.display())),
        "{text}"
    );
    text
}

/// Returns the value at a file offset.
fn value(snapshot: &Snapshot, position: u64) -> Option<&[u8]> {
    verified_value(snapshot.values_from(position), position | IN_SNAPSHOT).ok()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn snapshot_round_trips(content in made()) {
        let (_dir, path) = path();
        let positions = write(&content, &path);

        let snapshot = Snapshot::open(&Disk::real(), &path).unwrap();
        let stored_header = Header { values_end: 0, indexes: vec![], ..snapshot.header().clone() };
        prop_assert_eq!(stored_header, header());
        for (value, position) in content.values.iter().zip(&positions) {
            prop_assert_eq!(self::value(&snapshot, *position), Some(&value[..]));
        }

        for (at, index) in content.indexes.iter().enumerate() {
            let keys: Index = snapshot.keys(at).map(|key| {
                let (key, rows) = key.unwrap();
                let at = |position| positions.iter().position(|written| *written == position).unwrap();
                (key.to_vec(), rows.iter().map(|row| (row.ts, at(row.position))).collect())
            }).collect();
            prop_assert_eq!(&keys, index);
        }
        prop_assert_eq!(snapshot.keys(content.indexes.len()).count(), 0);
        snapshot.verify().unwrap();
    }

    /// Flips bits, zeroes pages and truncates the file at arbitrary positions.
    #[test]
    fn corruption_is_rejected_with_its_position(
        content in made(), at in any::<prop::sample::Index>(), bit in 0u8..8, more in prop::collection::vec(any::<u8>(), 1..50),
    ) {
        let (_dir, path) = path();
        write(&content, &path);
        let good = stela_storage::fs::read(&path).unwrap();
        let at = at.index(good.len());
        let mut flipped = good.clone();
        flipped[at] ^= 1 << bit;

        // The mapping keeps the old content, like the page cache after the disk loses data.
        let open = Snapshot::open(&Disk::real(), &path).unwrap();
        open.read_back(&Disk::real()).unwrap();
        stela_storage::fs::remove_file(&path).unwrap();
        prop_assert_eq!(open.read_back(&Disk::real()).unwrap_err().kind(), io::ErrorKind::NotFound);

        stela_storage::fs::write(&path, &flipped).unwrap();
        let error = open.read_back(&Disk::real()).unwrap_err();
        prop_assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        prop_assert!(error.to_string().contains("1_9.snap: "), "{}", error);

        let text = open_error(&path, &flipped);
        prop_assert!(text.contains("byte") || text.contains("format"), "{}", text);
        open_error(&path, &good[..at]);

        // One page is zeroed.
        let mut zeroed = good.clone();
        let page = at / 4096 * 4096;
        let end = (page + 4096).min(good.len());
        zeroed[page..end].fill(0);
        if zeroed != good {
            open_error(&path, &zeroed);
        }

        open_error(&path, &[&good[..], &more].concat());
        open_error(&path, &more);

        // A range in the middle is missing or duplicated.
        open_error(&path, &[&good[..at], &good[(at + 1).min(good.len())..]].concat());
        if at > 0 {
            open_error(&path, &[&good[..at], &good[at / 2..]].concat());
        }
    }

    /// Invalid content with valid checksums does not make it panic.
    #[test]
    fn garbage_with_valid_checksums_does_not_panic(
        body in prop::collection::vec(any::<u8>(), 0..600), values_end in 0u64..700, sections in prop::collection::vec((0u64..700, 0u64..700, any::<u8>(), any::<u8>()), 0..4),
    ) {
        let (_dir, path) = path();
        let indexes = sections.iter().map(|(from, to, keys, rows)| Section {
            from: *from, to: *to, keys: u64::from(*keys), rows: u64::from(*rows),
        }).collect();
        let header = Header { values_end, indexes, ..header() };
        let sealed = seal(&body, &header);
        stela_storage::fs::write(&path, &sealed).unwrap();
        if let Ok(snapshot) = Snapshot::open(&Disk::real(), &path) {
            for at in 0..4 {
                for key in snapshot.keys(at) {
                    let _ = key.map(|(_, rows)| rows.iter().filter_map(|row| value(&snapshot, row.position)).count());
                }
            }
            for position in 0..sealed.len() as u64 + 20 {
                let _ = value(&snapshot, position);
            }
            let _ = value(&snapshot, u64::MAX);
            let table = crate::fixtures::schemaless_table();
            let _ = crate::store::Store::load(std::sync::Arc::new(table), std::sync::Arc::new(snapshot));
        }
    }
}

/// A file in which every checksum is valid.
fn seal(body: &[u8], header: &Header) -> Vec<u8> {
    seal_as(SUMMED, body, header)
}

fn seal_as(format: u32, body: &[u8], header: &Header) -> Vec<u8> {
    let mut file = [&KIND.magic[..], &format.to_le_bytes(), &[0; 4], body].concat();
    let header_at = file.len() as u64;
    file.extend(serde_json::to_vec(header).unwrap());
    let sums_at = file.len() as u64;
    let sums: Vec<u8> =
        file.chunks(CHECKSUM_CHUNK_BYTES).flat_map(|c| crc32c::crc32c(c).to_le_bytes()).collect();

    let mut foot = [0; FILE_FOOTER_BYTES];
    foot[..8].copy_from_slice(&KIND.magic);
    foot[8..12].copy_from_slice(&format.to_le_bytes());
    foot[16..24].copy_from_slice(&header_at.to_le_bytes());
    foot[24..32].copy_from_slice(&sums_at.to_le_bytes());
    foot[32..36].copy_from_slice(&crc32c::crc32c(&sums).to_le_bytes());
    let crc = foot_crc(&foot);
    foot[12..16].copy_from_slice(&crc.to_le_bytes());

    [file, sums, foot.to_vec()].concat()
}

/// Returns the error for a valid header with one field changed.
fn refused_header(change: impl FnOnce(&mut serde_json::Value)) -> String {
    let (_dir, path) = path();
    let good = Header { values_end: PREAMBLE_BYTES as u64, ..header() };
    let mut json = serde_json::to_value(&good).unwrap();
    change(&mut json);

    let bytes = seal(&[], &good);
    let at = bytes.len() - FILE_FOOTER_BYTES - 4 - serde_json::to_vec(&good).unwrap().len();
    let mut file = bytes[..at].to_vec();
    file.extend(serde_json::to_vec(&json).unwrap());

    // Valid checksums ensure that only the header can cause the rejection.
    let sums_at = file.len() as u64;
    let sum = crc32c::crc32c(&file).to_le_bytes();
    let mut foot: [u8; FILE_FOOTER_BYTES] = *bytes.last_chunk().unwrap();
    foot[24..32].copy_from_slice(&sums_at.to_le_bytes());
    foot[32..36].copy_from_slice(&crc32c::crc32c(&sum).to_le_bytes());
    let crc = foot_crc(&foot);
    foot[12..16].copy_from_slice(&crc.to_le_bytes());
    open_error(&path, &[file, sum.to_vec(), foot.to_vec()].concat())
}

#[test]
fn a_header_that_contradicts_itself_is_refused() {
    for (field, value) in [
        ("offset", serde_json::json!(8)),
        ("offset", serde_json::json!(0)),
        ("last_epoch", serde_json::json!(2)),
        ("epoch", serde_json::json!(1)),
        ("epochs", serde_json::json!([[2, 1], [2, 8]])),
        ("epochs", serde_json::json!([[2, 5], [4, 5]])),
        ("epochs", serde_json::json!([[2, 1], [4, 8], [5, 20]])),
        ("values_end", serde_json::json!(3)),
        ("values_end", serde_json::json!(99)),
        ("dedup", serde_json::json!({"sessions": {}, "forgotten": 0, "committed": 7})),
        ("id", serde_json::json!("x")),
    ] {
        let text = refused_header(|json| json[field] = value.clone());
        assert!(text.contains("the header at byte 16"), "{field}: {text}");
    }
}

#[test]
fn newer_format_is_reported() {
    let (_dir, path) = path();
    let file =
        seal_as(MANIFEST + 1, &[], &Header { values_end: PREAMBLE_BYTES as u64, ..header() });
    let text = open_error(&path, &file);
    assert!(
        text.ends_with(&format!("it has format {}, newer than {MANIFEST}", MANIFEST + 1)),
        "{text}"
    );
}

/// Version 1: values without checksums of their own, and keys in the order of their bytes.
#[test]
fn the_first_format_is_read() {
    use crate::read::query::Range;
    use crate::store::Store;

    let (_dir, path) = path();
    let mut body = Vec::new();
    let sized = |body: &mut Vec<u8>, bytes: &[u8]| {
        body.extend(u32::try_from(bytes.len()).unwrap().to_le_bytes());
        body.extend_from_slice(bytes);
    };

    // The first format stores all values, followed by each key with its rows.
    let keys: Vec<String> = (0..100).map(|n| format!("k{n:03}")).collect();
    let mut positions = Vec::new();
    for key in &keys {
        positions.push((PREAMBLE_BYTES + body.len()) as u64);
        sized(&mut body, format!("value of {key}").as_bytes());
    }

    let values_end = (PREAMBLE_BYTES + body.len()) as u64;
    for (key, position) in keys.iter().zip(&positions) {
        sized(&mut body, key.as_bytes());
        body.extend(1u32.to_le_bytes());
        body.extend(7u64.to_le_bytes());
        body.extend(position.to_le_bytes());
    }

    let to = (PREAMBLE_BYTES + body.len()) as u64;
    let indexes = vec![Section { from: values_end, to, keys: 100, rows: 100 }];
    let file = seal_as(1, &body, &Header { values_end, indexes, ..header() });
    stela_storage::fs::write(&path, &file).unwrap();

    let snapshot = std::sync::Arc::new(Snapshot::open(&Disk::real(), &path).unwrap());
    let table = std::sync::Arc::new(crate::fixtures::schemaless_table());
    let store = Store::load(table, snapshot).unwrap();
    let log = crate::tests::empty_log();
    for key in &keys {
        let range = Range { bytes: 1000, ..Range::default() };
        let rows = store.scan(&log.0, 0, key.as_bytes(), range, 0).unwrap().rows;
        assert_eq!(rows, [(7, format!("value of {key}").into())]);
    }
}

#[test]
fn newest_intact_snapshot_is_chosen() {
    let dir = tempfile::tempdir().unwrap();
    let key = PartitionKey::new(7, 1);
    let partition_dir = dir.path().join(key.to_string());
    let disk = Disk::real();
    stela_storage::fs::create_dir_all(&disk, &partition_dir).unwrap();
    let content = SnapshotContent { values: vec![vec![1]], indexes: vec![] };
    let local =
        |at| files::local(&partition_dir, &Header { replay_from: Position(at), ..header() });

    for at in [7, 1 << 30, 1 << 50] {
        write(&content, &local(at));
    }
    write(&content, &files::installed(&partition_dir, 0xab));
    write(&content, &partition_dir.join("other"));
    stela_storage::fs::write(files::temp_path_for(&local(u64::MAX)), b"half").unwrap();
    stela_storage::fs::write(files::installed(&partition_dir, 0xcd), b"").unwrap();

    let find = || {
        let listed = files::list(dir.path()).unwrap();
        assert_eq!(listed.len(), 1);
        files::FoundSnapshots::open(&disk, key, &listed[&key])
    };
    let snapshots = find();
    assert_eq!(snapshots.local.as_ref().unwrap().path(), local(1 << 50));
    assert!(snapshots.local_error.is_none() && snapshots.installed[&0xab].is_ok());
    assert!(
        snapshots.installed[&0xcd]
            .as_ref()
            .is_err_and(|e| e.to_string().contains("00000000000000cd.installed"))
    );

    // If the newest snapshot is corrupt, the previous one is chosen.
    let bytes = stela_storage::fs::read(local(1 << 50)).unwrap();
    stela_storage::fs::write(local(1 << 50), &bytes[1..]).unwrap();
    let snapshots = find();
    assert_eq!(snapshots.local.as_ref().unwrap().path(), local(1 << 30));
    assert!(snapshots.local_error.unwrap().contains("is not a complete snapshot"));

    // Files with other names are ignored.
    let kept = Snapshot::open(&disk, &local(7)).unwrap();
    let (others, runs) = files::list_except(&partition_dir, Some(&kept)).unwrap();
    assert!(runs.is_empty());
    assert!(
        others.len() == 5
            && !others.contains(&local(7))
            && !others.contains(&partition_dir.join("other"))
    );

    let other = files::FoundSnapshots::open(&disk, PartitionKey::new(7, 2), &[local(7)]);
    assert!(other.local.is_none() && other.local_error.unwrap().ends_with("is of partition 7_1"));
}

//! The files of snapshots from format level 4 on: runs, manifests and their names. `stela_runs` checks the content of
//! runs.

use std::convert::Infallible;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use stela_common::fs::{self, Disk};
use stela_engine::snapshot::manifest::{self, Manifest};
use stela_engine::snapshot::{Header, IndexRuns, Layer, RunFile, RunSink, Snapshot, files};
use stela_golden::{assert_golden_round_trip, since_level};
use stela_runs::{DeadRows, DiskAccess, RowBuffer, RunWriter};
use stela_types::ids::PartitionKey;
use tempfile::tempdir;

use super::{FILE, NOW, header};

const KEY: &[u8] = b"c1";
const RUN_IDS: [u64; 3] = [u64::MAX - 3, 0xab, 7];

/// The times and values of the rows of [`KEY`], newest first.
type Rows = Vec<(u64, Vec<u8>)>;

/// The number of keys in an index, and the ID and the dead rows of each of its runs.
type ListedIndex = (u64, Vec<(u64, Vec<Range<u64>>)>);

fn rows() -> Rows {
    (0..9).map(|n| (NOW - n, format!("v{n}").into_bytes())).collect()
}

fn write_run(path: &Path, rows: &Rows) {
    let sink = RunSink::create(&Disk::real(), path, &|_| Ok(())).unwrap();
    let mut writer = RunWriter::new(sink, Vec::new(), stela_engine::format::RUNS_LEVEL).unwrap();
    writer.start_key(KEY).unwrap();
    for (time, value) in rows {
        writer.push(*time, value).unwrap();
    }
    writer.finish().unwrap().finish().unwrap();
}

fn read_run(path: &Path) -> Result<Rows, Box<dyn std::error::Error>> {
    let file = RunFile::open(&Disk::real(), path, RUN_IDS[0])?;
    let mut reader = file.run().reader(DiskAccess::Wait);
    let entry = reader.find(stela_runs::key_hash(KEY), KEY)?.ok_or("the key is missing")?;
    let mut values = RowBuffer::default();
    reader.read_rows(entry.rows.clone(), &mut values)?;
    let row = |row| Ok((reader.time_of(row)?, values.get(row).ok_or("a row is missing")?.to_vec()));
    entry.rows.map(row).collect()
}

#[test]
fn run_file_matches_the_released_format() {
    let write = |rows: &Rows| {
        let dir = tempdir().unwrap();
        let path = files::run(dir.path(), RUN_IDS[0]);
        write_run(&path, rows);
        fs::read(&path).unwrap()
    };
    let read = |bytes: &[u8]| {
        let dir = tempdir().unwrap();
        let path = files::run(dir.path(), RUN_IDS[0]);
        fs::write(&path, bytes).unwrap();
        read_run(&path)
    };
    let samples = since_level(4, |_| vec![("file".into(), rows())]);
    assert_golden_round_trip(FILE, "RunFile", samples, write, read);
}

/// The state of expiry in an index, with every field set.
const INDEX_EXPIRY: &str = r#"{
    "in_force": [{"cutoff": 70, "position": 0}, {"cutoff": 18446744073709551615, "position": 3}],
    "lifted_cutoff": 90,
    "trimmed": [{"cutoff": 50, "position": 0}],
    "pass": {"rules": [{"cutoff": 60, "position": 0}], "next_hash": 1152921504606846976},
    "has_stale_key_count": true
}"#;

fn manifest_header(level: u32) -> Header {
    let skipped_puts =
        serde_json::from_str(r#"{"since":2,"entries":[5],"rows":[[6,1,3]]}"#).unwrap();
    let manifest = Manifest { sequence: 12, indexes: Vec::new(), skipped_puts };
    let expiry = match level {
        ..5 => Vec::new(),
        _ => vec![serde_json::from_str(INDEX_EXPIRY).unwrap()],
    };
    Header { manifest: Some(manifest), expiry, ..header(level, None) }
}

/// Opens the runs of an index, which are in `dir`.
fn open_index(dir: &Path, (keys, runs): &ListedIndex) -> IndexRuns {
    let layer = |(id, ranges): &(u64, Vec<Range<u64>>)| {
        let file = RunFile::open(&Disk::real(), &files::run(dir, *id), *id).unwrap();
        let mut dead = DeadRows::default();
        for range in ranges {
            dead.insert(range.clone());
        }
        Layer { file: Arc::new(file), dead: Arc::new(dead) }
    };
    IndexRuns::new(runs.iter().map(layer).collect(), *keys)
}

fn list_index(index: &IndexRuns) -> ListedIndex {
    let runs = index.layers().iter().map(|layer| (layer.file.id(), layer.dead.ranges().collect()));
    (index.keys, runs.collect())
}

#[test]
fn manifest_matches_the_released_format() {
    let dir = tempdir().unwrap();
    let dir = dir.path();
    for id in RUN_IDS {
        write_run(&files::run(dir, id), &rows());
    }
    let path = dir.join("manifest.snap");

    let write = |(header, indexes): &(Header, Vec<ListedIndex>)| {
        let runs: Vec<IndexRuns> = indexes.iter().map(|index| open_index(dir, index)).collect();
        manifest::write(&Disk::real(), &path, header.clone(), &runs).unwrap();
        let bytes = fs::read(&path).unwrap();
        Disk::real().remove_file(&path).unwrap();
        bytes
    };
    let read = |bytes: &[u8]| {
        fs::write(&path, bytes)?;
        let snapshot = Snapshot::open(&Disk::real(), &path)?;
        Disk::real().remove_file(&path)?;
        // The writer derives these fields from the runs.
        let mut header = Header { values_end: 0, ..snapshot.header().clone() };
        header.manifest.iter_mut().for_each(|manifest| manifest.indexes.clear());
        Ok::<_, io::Error>((header, snapshot.runs().iter().map(list_index).collect()))
    };

    let [newest, oldest, other] = RUN_IDS;
    let indexes = vec![
        (1, vec![(newest, Vec::new()), (oldest, vec![0..2, 5..6])]),
        (0, Vec::new()),
        (1, vec![(other, vec![1..2, 8..9])]),
    ];
    let samples = |level| {
        vec![
            ("runs".into(), (manifest_header(level), indexes.clone())),
            ("empty".into(), (manifest_header(level), vec![(0, Vec::new())])),
        ]
    };
    assert_golden_round_trip(FILE, "Manifest", since_level(4, samples), write, read);
}

#[test]
fn file_names_match_the_released_ones() {
    let dir = Path::new("");
    let samples = |level| {
        let paths = [
            ("manifest", files::local(dir, &manifest_header(level))),
            ("run", files::run(dir, 0xab)),
            ("merging", files::merge_output(dir, 0xab)),
            ("incoming_run", files::run_of_partition(dir, PartitionKey::new(5, 7), 0xab)),
        ];
        paths.map(|(kind, path)| (kind.to_owned(), path.display().to_string())).to_vec()
    };
    let write = |name: &String| name.clone().into_bytes();
    let read = |bytes: &[u8]| Ok::<_, Infallible>(String::from_utf8_lossy(bytes).into_owned());
    assert_golden_round_trip(FILE, "FileName", since_level(4, samples), write, read);
}

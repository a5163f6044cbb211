//! Checks that the files and entries of released tablets are still read and written identically
//! (`docs/internals/compatibility.md`). Log records are covered in the log's own tests.

mod links;
mod manifests;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use serde_json::json;
use stela_common::fs::{self, Disk};
use stela_common::log::Position;
use stela_engine::entry::markers::{MarkerEntry, Markers};
use stela_engine::entry::{
    self, Content, Entry, Expected, Malformed, PutCondition, ReplaceTerms, RowSelector, SplitEntry,
    Writer, accepted_at,
};
use stela_engine::expiry::ttl::{ExpiryRule, ExpiryRules};
use stela_engine::format::Format;
use stela_engine::memtable::list::RowPointer;
use stela_engine::read::anchor::Anchor;
use stela_engine::snapshot::write::Writer as SnapshotWriter;
use stela_engine::snapshot::{Header, Snapshot};
use stela_engine::store::Store;
use stela_golden::{assert_golden_round_trip, since_level, variants};
use stela_proto::tablet as pb;
use stela_shard::dedup::{Dedup, DedupSnapshot};
use stela_standby::generation::{ClusterId, Generation, Lineage};
use stela_standby::history::Marker;
use stela_types::history::{Before, IndexBefore};
use stela_types::idempotency;
use stela_types::ids::{Epoch, Incarnation, Offset, PartitionId, PartitionKey, StreamId, TableId};
use stela_types::level::Level;
use stela_types::put_rows;
use stela_types::schema::{
    Column, ColumnType, Hidden, Index, Options, Replace, Table, TimeUnit, Ttl, TtlKind,
};
use stela_types::split::KeySpace;
use stela_types::time_unit::Retention;
use tempfile::tempdir;

use crate::directory::files::{Fences, Files, HostedTable, Identity};
use crate::directory::lost_found::{Origin, SavedName, SharedPut, TailFileName};
use crate::directory::scrub_pass::ScrubPass;

pub(crate) const FILE: &str = "tablet.txt";
pub(crate) const STREAM: StreamId = StreamId(u64::MAX - 2);
const NOW: u64 = 1_700_000_000_000;
const TTL: Ttl = Ttl { kind: TtlKind::AbsOrLat, abs: 60, lat: 3 };

/// The decoded content of an entry.
#[derive(Clone, PartialEq, Debug)]
enum Body {
    Put { summed: bool, now: u64, rows: Vec<Row> },
    PutIfAbsent { rows: Vec<Row> },
    PutIfNewest { expected: Expected, rows: Vec<Row> },
    Replace { when: PutCondition, rows: Vec<Row> },
    Merge { terms: entry::MergeTerms<'static>, rows: Vec<Row> },
    PlainDelete { parts: Vec<Part> },
    Delete { everywhere: bool, parts: Vec<Part> },
    DeleteByValue { parts: Vec<Part> },
    Expiry { parts: Vec<entry::ExpiryRange> },
    ExpiryRules(Vec<ExpiryRules>),
    Marker(MarkerEntry),
    Split(SplitEntry),
}

/// A row's dimensions and value.
type Row = (Vec<(usize, u64, Vec<u8>)>, Vec<u8>);
/// An index, and the rows to delete from it.
type Part = (usize, RowSelector<'static>);

fn write(body: &Body) -> Vec<u8> {
    let (session, seq) = (u64::MAX - 1, 300);
    let mut to = match body {
        Body::Put { summed: false, .. } => Writer::plain_put(session, seq, 100),
        Body::Put { now: 0, .. } => Writer::put(session, seq, 100),
        Body::Put { now, .. } => Writer::put_at(session, seq, 100, *now),
        Body::PutIfAbsent { .. } => Writer::put_if_absent(session, seq, 100, NOW),
        Body::PutIfNewest { expected, .. } => {
            Writer::put_if_newest(session, seq, 100, NOW, expected)
        }
        Body::Replace { when, .. } => {
            Writer::replacing(session, seq, 100, NOW, when, [TTL.into(); 4].into_iter())
        }
        Body::Merge { terms, .. } => {
            Writer::merging(session, seq, 100, NOW, terms, [TTL.into(); 4].into_iter())
        }
        Body::PlainDelete { .. } => Writer::plain_delete(session, seq),
        Body::Delete { everywhere, .. } => Writer::delete(session, seq, NOW, *everywhere),
        Body::DeleteByValue { .. } => Writer::delete_by_value(session, seq, NOW),
        Body::Expiry { .. } => Writer::expiry(NOW),
        Body::ExpiryRules(by_index) => return Writer::expiry_rules(NOW, by_index).to_vec(),
        Body::Marker(marker) => Writer::marker(NOW, marker),
        Body::Split(split) => return Writer::split(NOW, split).to_vec(),
    };
    match body {
        Body::Put { rows, .. }
        | Body::PutIfAbsent { rows }
        | Body::PutIfNewest { rows, .. }
        | Body::Replace { rows, .. }
        | Body::Merge { rows, .. } => {
            for (dimensions, value) in rows {
                to.row(dimensions.len() as u16, &TTL.into());
                for (index, ts, key) in dimensions {
                    to.dimension(*index as u16, *ts, key);
                }
                to.value(value);
            }
        }
        Body::PlainDelete { parts }
        | Body::Delete { parts, .. }
        | Body::DeleteByValue { parts } => {
            parts.iter().for_each(|(index, which)| to.deletion(*index as u16, *which, &TTL.into()));
        }
        Body::Expiry { parts } => parts.iter().for_each(|part| to.expiry_range(part)),
        Body::ExpiryRules(_) | Body::Marker(_) | Body::Split(_) => {}
    }
    to.finish().to_vec()
}

fn read(bytes: &[u8]) -> Result<Body, Malformed> {
    // Leak the bytes, because the result borrows keys from them.
    let entry = Entry::parse(Vec::leak(bytes.to_vec()))?;
    let has_request = matches!(entry.content(), Content::Rows(_) | Content::Deletes(_));
    let id = if has_request { (u64::MAX - 1, 300) } else { (0, 0) };
    assert_eq!((entry.session(), entry.seq()), id);
    Ok(match entry.content() {
        Content::Rows(found) if found.terms().is_some() => {
            let ttls: Vec<Ttl> =
                found.terms().into_iter().flat_map(ReplaceTerms::ttls).map(|it| it.ttl).collect();
            assert_eq!((accepted_at(bytes), ttls), (NOW, vec![TTL; 4]));
            let row = |row: stela_engine::entry::Row<'_>| {
                let dimension =
                    |d: stela_engine::entry::Dimension<'_>| (d.index, d.ts, d.key.to_vec());
                (row.dimensions.map(dimension).collect(), row.value.to_vec())
            };
            let rows = found.map(row).collect();
            match found.merge_terms() {
                Some(terms) => Body::Merge { terms, rows },
                None => Body::Replace { when: found.when(), rows },
            }
        }
        Content::Rows(found) => {
            let (mut summed, when) = (true, found.when());
            let row = |row: stela_engine::entry::Row<'_>| {
                summed &= row.checksummed;
                assert_eq!(row.ttl, (when != PutCondition::Always).then_some(TTL.into()));
                let dimension =
                    |d: stela_engine::entry::Dimension<'_>| (d.index, d.ts, d.key.to_vec());
                (row.dimensions.map(dimension).collect(), row.value.to_vec())
            };
            let rows = found.map(row).collect();
            match when {
                PutCondition::Always => Body::Put { summed, now: accepted_at(bytes), rows },
                PutCondition::Absent(now) => {
                    assert_eq!(now, NOW);
                    Body::PutIfAbsent { rows }
                }
                PutCondition::Newest(now, expected) => {
                    assert_eq!(now, NOW);
                    Body::PutIfNewest { expected, rows }
                }
            }
        }
        Content::Deletes(found) => {
            let (now, everywhere) = (found.now, found.everywhere);
            let by_value = found.by_value;
            let ttl = if now == 0 { Ttl::default() } else { TTL };
            let part = |part: stela_engine::entry::Delete<'static>| {
                assert_eq!(part.ttl, ttl.into());
                (part.index, part.which)
            };
            let parts = found.map(part).collect();
            match now {
                0 => Body::PlainDelete { parts },
                now => {
                    assert_eq!(now, NOW);
                    match by_value {
                        true => Body::DeleteByValue { parts },
                        false => Body::Delete { everywhere, parts },
                    }
                }
            }
        }
        Content::Expiry(found) => {
            assert_eq!(found.now, NOW);
            Body::Expiry { parts: found.collect() }
        }
        Content::ExpiryRules(rules) => {
            assert_eq!(accepted_at(bytes), NOW);
            Body::ExpiryRules(rules.by_index())
        }
        Content::Marker(marker) => {
            assert_eq!(accepted_at(bytes), NOW);
            Body::Marker(marker)
        }
        Content::Split(split) => {
            assert_eq!(accepted_at(bytes), NOW);
            Body::Split(split)
        }
    })
}

/// Returns a marker whose fields all differ.
fn marker(offset: u64, is_seal: bool) -> MarkerEntry {
    let lineage = Lineage { failovers: 2, first_primary: ClusterId(u64::MAX - 1) };
    let generation = Generation { lineage, switchovers: 300, primary: ClusterId(1 << 60) };
    let marker = Marker { generation, epoch: Epoch(4), is_seal, nonce: None };
    MarkerEntry { stream: STREAM, offset: Offset(offset), marker, uncleans: None }
}

/// Returns a marker of level 5.
fn unique_marker(offset: u64) -> MarkerEntry {
    let mut entry = marker(offset, false);
    entry.marker.nonce = std::num::NonZeroU64::new(u64::MAX - 5);
    entry
}

/// Returns a marker of level 6.
fn counted_marker(offset: u64) -> MarkerEntry {
    MarkerEntry { uncleans: Some(70_000), ..unique_marker(offset) }
}

/// Returns the markers of a partition at offset 9.
pub(crate) fn markers(level: u32) -> Markers {
    let mut markers = Markers::default();
    if level >= 4 {
        markers.push(marker(1, false));
        markers.push(marker(7, true));
    }
    if level >= 5 {
        markers.push(unique_marker(8));
    }
    if level >= 6 {
        markers.push(counted_marker(9));
    }
    markers
}

/// Returns a split entry of level 5.
fn split(split_point: Option<Offset>) -> SplitEntry {
    let parent = KeySpace { pid: PartitionId(7), modulus: 300 };
    SplitEntry { parent, offset: Offset(9), split_point }
}

/// Returns a rule by age and one by position.
fn expiry_rules() -> ExpiryRules {
    vec![ExpiryRule::by_age(NOW), ExpiryRule { cutoff: u64::MAX, position: 70_000 }].into()
}

/// Returns an expiry entry with each time unit, and with a TTL that keeps over 1,000 rows.
fn expiry_with_units() -> Body {
    use TimeUnit::{Microseconds, Milliseconds, Nanoseconds, Seconds};
    let part = |(index, unit)| {
        let ttl = Retention { ttl: Ttl { lat: 70_000, ..TTL }, unit };
        entry::ExpiryRange { index, keys: 0..=u64::MAX, ttl }
    };
    let parts = (0..).zip([Seconds, Milliseconds, Microseconds, Nanoseconds]).map(part);
    Body::Expiry { parts: parts.collect() }
}

#[test]
fn entries() {
    let (card, both) = ((0, NOW, b"c1".to_vec()), (3, 17, b"c1|\xff".to_vec()));
    let rows = || {
        vec![(vec![card.clone(), both.clone()], b"value".to_vec()), (vec![card.clone()], vec![])]
    };
    let times = |key, oldest| RowSelector::Times { key, newest: NOW, oldest };
    let ways = vec![
        ("", RowSelector::Key(b"c1")),
        ("", times(Some(b"c1"), Some(5))),
        ("open", times(Some(b"c1"), None)),
        ("everyone", times(None, Some(5))),
        ("everything", RowSelector::ALL),
        ("", RowSelector::Row { key: b"c1", ts: Some(NOW), hash: 1 << 60 }),
        ("any", RowSelector::Row { key: b"c1", ts: None, hash: 1 << 60 }),
        ("", RowSelector::Nothing),
    ];
    let row = Expected::Row { ts: NOW, hash: 1 << 60 };
    let part = |index, keys| entry::ExpiryRange { index, keys, ttl: TTL.into() };
    let terms = entry::MergeTerms {
        mode: stela_proto::tablet::MergeMode::Covered,
        replaces: true,
        layout: stela_types::point::Layout(&[0x80, 8, 0x84]),
        expected: &[7; 16],
    };
    let all = |level| {
        let mut samples = vec![
            ("", Body::Put { summed: true, now: if level >= 2 { NOW } else { 0 }, rows: rows() }),
            ("plain", Body::Put { summed: false, now: 0, rows: rows() }),
            ("", Body::PutIfAbsent { rows: rows() }),
            ("", Body::PutIfNewest { expected: row, rows: rows() }),
            ("none", Body::PutIfNewest { expected: Expected::Nothing, rows: rows() }),
            (
                "",
                Body::PlainDelete {
                    parts: vec![(0, RowSelector::Key(b"c1")), (3, RowSelector::Key(b"c2"))],
                },
            ),
            (
                "",
                Body::Delete {
                    everywhere: true,
                    parts: vec![(0, RowSelector::Key(b"c1")), (3, RowSelector::ALL)],
                },
            ),
            ("", Body::Replace { when: PutCondition::Always, rows: rows() }),
            ("absent", Body::Replace { when: PutCondition::Absent(NOW), rows: rows() }),
            (
                "none",
                Body::Replace { when: PutCondition::Newest(NOW, Expected::Nothing), rows: rows() },
            ),
            ("newest", Body::Replace { when: PutCondition::Newest(NOW, row), rows: rows() }),
            ("", Body::Expiry { parts: vec![part(0, 0..=u64::MAX), part(3, 5..=1 << 60)] }),
            ("", Body::Merge { terms, rows: rows() }),
            ("", Body::DeleteByValue { parts: vec![(0, RowSelector::Key(b"c1"))] }),
            ("", Body::ExpiryRules(vec![ExpiryRules::default(), expiry_rules()])),
            ("", Body::Marker(marker(1 << 33, false))),
            ("seal", Body::Marker(marker(1 << 33, true))),
            ("", Body::Split(split(Some(Offset(7))))),
            ("restored", Body::Split(split(None))),
        ];
        samples.extend((level >= 4).then(|| ("units", expiry_with_units())));
        samples.extend((level >= 5).then(|| ("unique", Body::Marker(unique_marker(1 << 33)))));
        samples.extend((level >= 6).then(|| ("counted", Body::Marker(counted_marker(1 << 33)))));
        samples
    };
    let which = variants!(RowSelector = Which { 1: Key Times Row; 2: Nothing; });
    let bodies = variants!(Body { 1: Put PutIfAbsent PlainDelete Delete; 2: Expiry PutIfNewest; 3: Replace; 4: DeleteByValue Marker; 5: ExpiryRules Merge Split; });
    let delete = |(name, which)| {
        (format!("Delete.{name}"), Body::Delete { everywhere: false, parts: vec![(3, which)] })
    };
    let samples = |level| {
        let deletes = which.named_samples(level, ways.clone()).into_iter().map(delete);
        bodies.named_samples(level, all(level)).into_iter().chain(deletes).collect()
    };
    assert_golden_round_trip(FILE, "Entry", samples, write, read);
}

/// Returns the sequence number of a write with a fingerprint.
fn fingerprint_seq() -> u64 {
    idempotency::seq_of(idempotency::Fingerprint::new(0xfedc_ba98).unwrap())
}

/// Returns the entries that requests produce while `level` is active. Every process that knows the level must be able
/// to read them.
fn requests_at(level: u32) -> Vec<(String, Vec<u8>)> {
    let without_schema = Store::new(Arc::new(table(1)));
    let column = Column { name: "card".into(), kind: ColumnType::Varchar, not_null: false };
    let indexes = ["card", "other"].map(|name| Index { ttl: TTL, ..Index::new(name, &["card"]) });
    let with_schema =
        Table { columns: vec![column], indexes: indexes.into(), ..Table::new("t2", 1, 1) };
    let dimension = || pb::Dimension { index: 0, key: Bytes::from_static(b"c1") };
    let row = pb::Row { time: 17, dimensions: vec![dimension()], value: b"value".to_vec().into() };
    let request = pb::PutRequest { session: 5, seq: 1, rows: vec![row], ..Default::default() };
    let put = |request, expected| {
        without_schema.encode_put(&request, expected, Format::Summed, NOW, Level(level)).unwrap()
    };
    let deletion = pb::DeleteRequest {
        session: 5,
        seq: 2,
        dimensions: vec![dimension()],
        ..Default::default()
    };
    let deleted = Store::new(Arc::new(with_schema.clone()))
        .encode_delete(&deletion, Format::Summed, NOW, Level(level))
        .unwrap();
    let mut entries = vec![
        ("put", put(request.clone(), None)),
        ("put_if_absent", put(pb::PutRequest { if_absent: true, ..request.clone() }, None)),
        ("delete", deleted),
    ];
    if level >= 2 {
        let once = pb::PutRequest { seq: 0, once: true, ..request.clone() };
        entries.push(("put_once", put(once, None)));
        entries.push(("put_if_newest", put(request.clone(), Some(&Expected::Nothing))));
    }
    if level >= 3 {
        let replacing = Store::new(Arc::new(Table { options: table(3).options, ..table(1) }));
        let entry =
            replacing.encode_put(&request, None, Format::Summed, NOW, Level(level)).unwrap();
        entries.push(("put_replacing", entry));
    }
    if level >= 4 {
        let mut in_seconds = with_schema;
        in_seconds.indexes[0].time_unit = Some(TimeUnit::Seconds);
        let once = pb::DeleteRequest { seq: 0, once: true, ..deletion };
        let entry = Store::new(Arc::new(in_seconds)).encode_delete(
            &once,
            Format::Summed,
            NOW,
            Level(level),
        );
        entries.push(("delete_once", entry.unwrap()));
    }
    if level >= 6 {
        let once = pb::PutRequest { seq: fingerprint_seq(), once: true, ..request.clone() };
        entries.push(("put_with_fingerprint", put(once, None)));

        let widened = Store::new(Arc::new(Table { added_columns: 1, ..table(1) }));
        let if_absent = pb::PutRequest { if_absent: true, ..request };
        let entry = widened.encode_put(&if_absent, None, Format::Summed, NOW, Level(level));
        entries.push(("put_if_content_absent", entry.unwrap()));
    }
    let named = |(name, entry): (&str, Bytes)| (format!("{name}.{level}"), entry.to_vec());
    entries.into_iter().map(named).collect()
}

#[test]
fn the_entries_of_requests() {
    let samples = since_level(2, |level| (1..=level).flat_map(requests_at).collect());
    assert_golden_round_trip::<_, Infallible>(FILE, "Request", samples, Clone::clone, |entry| {
        Ok(entry.to_vec())
    });
}

#[test]
fn the_packed_rows_of_a_put() {
    let dimension = |index, key| pb::Dimension { index, key: Bytes::from_static(key) };
    let dimensions = vec![dimension(0, b"c1"), dimension(300, b"c1|\xff")];
    let rows = vec![
        pb::Row { time: NOW, dimensions, value: Bytes::from_static(b"value") },
        pb::Row { time: 17, dimensions: vec![dimension(0, b"c2")], value: Bytes::new() },
    ];

    let write = |rows: &Vec<pb::Row>| put_rows::Rows::new(rows, &[]).pack().to_vec();
    let message = |row: put_rows::Row<'_>| {
        let dimensions = row
            .dimensions
            .map(|it| pb::Dimension { index: it.index, key: Bytes::copy_from_slice(it.key) });
        let value = Bytes::copy_from_slice(row.value);
        pb::Row { time: row.time, dimensions: dimensions.collect(), value }
    };
    let read =
        |bytes: &[u8]| Ok::<_, Infallible>(put_rows::Rows::new(&[], bytes).map(message).collect());
    let samples = since_level(5, |_| vec![("rows".into(), rows.clone())]);
    assert_golden_round_trip(FILE, "PackedRows", samples, write, read);
}

/// Applications keep anchors in their page tokens.
#[test]
fn the_anchor_of_a_page() {
    let read = |bytes: &[u8]| Anchor::from_bytes(bytes).ok_or("the anchor has another length");
    let anchor = read(&[1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12]).unwrap();
    let samples = since_level(6, |_| vec![("page".into(), anchor)]);
    assert_golden_round_trip(FILE, "Anchor", samples, |anchor| anchor.to_bytes(), read);
}

/// Compares the file that `write` produces, and the value that `read` parses, with the released recording.
fn file<T: PartialEq + std::fmt::Debug>(
    path: &str,
    sample: impl Fn(u32) -> T,
    write: impl Fn(&Files, &T) -> std::io::Result<()>,
    read: impl Fn(&Files) -> std::io::Result<T>,
) {
    let place = |dir: &Path| {
        fs::create_dir_all(&Disk::real(), dir.join("tables")).unwrap();
        Files::new(Disk::real(), dir.to_owned())
    };
    let written = |sample: &T| {
        let dir = tempdir().unwrap();
        write(&place(dir.path()), sample).unwrap();
        fs::read(dir.path().join(path)).unwrap()
    };
    let found = |bytes: &[u8]| {
        let dir = tempdir().unwrap();
        let files = place(dir.path());
        fs::write(dir.path().join(path), bytes).unwrap();
        read(&files)
    };
    assert_golden_round_trip(
        FILE,
        path,
        |level| vec![("file".into(), sample(level))],
        written,
        found,
    );
}

fn table(level: u32) -> Table {
    let index = Index {
        name: "card".into(),
        columns: Vec::new(),
        ts: None,
        ttl: TTL,
        deleted: false,
        added: Default::default(),
        escaped: level >= 3,
        time_unit: (level >= 4).then_some(TimeUnit::Microseconds),
    };
    let before = Before {
        until: NOW,
        name: "t0".into(),
        dropped: NOW - 1,
        columns: 0,
        indexes: vec![IndexBefore { ttl: TTL, deleted: true, filling: true }],
    };
    let replace = if level >= 3 { Replace::Time } else { Replace::Nothing };
    let mut options = Options { replace, ..Options::default() };
    if level >= 4 {
        options.min_insync_zones = 2;
        options.leader_zone = "eu-1a".parse().unwrap();
    }
    options.min_insync_majority = level >= 6;
    Table {
        tid: TableId(5),
        stream: (level >= 4).then_some(STREAM),
        ttl_changed: if level >= 5 { 1_700_000_000_009 } else { 0 },
        split: None,
        column_sources: (level >= 5)
            .then(|| {
                (
                    "card".into(),
                    stela_types::schema::ColumnSource { name: "card".into(), is_tag: true },
                )
            })
            .into_iter()
            .collect(),
        db: "db1".into(),
        name: "t1".into(),
        columns: Vec::new(),
        indexes: vec![index],
        partition_num: 8,
        replica_num: 3,
        options,
        created_index: 300,
        added_columns: 0,
        hidden: (level >= 2).then_some(Hidden::Dropped(NOW)),
        created: if level >= 3 { NOW - 1 } else { 0 },
        before: if level >= 3 { vec![before] } else { Vec::new() },
        declared_replicas: if level >= 6 { 5 } else { 0 },
    }
}

#[test]
fn the_files_beside_the_log() {
    let identity = |level| Identity {
        format: level,
        cluster: "openmldb".into(),
        endpoint: "10.0.0.1:9527".into(),
        dir_uuid: "0123456789abcdef0123456789abcdef".into(),
    };
    file("TABLET", identity, Files::create, |files| Ok(files.identity()?.unwrap()));
    let fences = |level| Fences {
        cluster_id: if level >= 4 { "fedcba9876543210".repeat(2) } else { String::new() },
        starts: vec![Incarnation(7), Incarnation(u64::MAX)],
        controller: 12,
        decision: 345,
        unclean: true,
        log_end: if level >= 3 { Position(1 << 33) } else { Position(0) },
        foreign: (level >= 3).then_some(17),
        encrypted: level >= 2,
    };
    file("fences", fences, Files::set_fences, Files::fences);
    let held =
        |level| HostedTable { table: table(level), pids: BTreeSet::from([0.into(), 7.into()]) };
    file("tables/5", held, Files::set_table, |files| {
        Ok(files.tables()?.remove(&TableId(5)).unwrap())
    });

    let name = |again| TailFileName {
        key: PartitionKey::new(5, 7),
        epoch: Epoch(4),
        first: Offset(9),
        last: Offset(1 << 33),
        suffix: again,
    };
    let names = |_| vec![("first".into(), name(0)), ("again".into(), name(2))];
    let parse =
        |bytes: &[u8]| TailFileName::parse(std::str::from_utf8(bytes).unwrap()).ok_or("no name");
    assert_golden_round_trip(
        FILE,
        "lost+found",
        names,
        |name| name.to_string().into_bytes(),
        parse,
    );
}

#[test]
fn the_origin_of_a_saved_file() {
    let skipped_puts = json!({"since": 8, "entries": [9], "rows": [[10, 1, 3]]});
    let origin = Origin {
        save_id: u64::MAX,
        saved_at: NOW,
        table: table(5),
        applied: Offset(12),
        skipped_puts: serde_json::from_value(skipped_puts).unwrap(),
        shares_no_rows: true,
        shared_put: Some(SharedPut {
            offset: Offset(8),
            key_hash: 1,
            ts: NOW,
            value_hash: u64::MAX,
        }),
    };

    let dir = tempdir().unwrap();
    let files = Files::new(Disk::real(), dir.path().to_owned());
    fs::create_dir_all(files.disk(), files.lost_and_found()).unwrap();
    let name = SavedName::parse("5_7_4_9-12").unwrap();
    let path = dir.path().join("lost+found/5_7_4_9-12.origin");
    let write = |origin: &Origin| {
        files.set_origin(&name, origin).unwrap();
        fs::read(&path).unwrap()
    };
    let read = |bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        files.origin(&name).map(Option::unwrap)
    };

    assert_eq!(read(&write(&origin)).unwrap(), origin);
    let samples = since_level(5, |_| vec![("file".into(), origin.clone())]);
    assert_golden_round_trip(FILE, "origin", samples, write, read);
}

#[test]
fn the_position_of_the_scrub() {
    let key = serde_json::to_value(PartitionKey::new(5, 7)).unwrap();
    let cursors = [
        ("log", json!({"Log": {"next": 1 << 20, "end": 1_u64 << 33}})),
        ("replica", json!({"Replica": key})),
        ("file", json!({"File": {"key": key, "id": u64::MAX, "chunk": 3}})),
        ("entries", json!({"Entries": {"key": key, "next": 9, "last": 300}})),
        ("state_files", json!("StateFiles")),
        ("finished", json!("Finished")),
    ];
    let sample = |(name, next): (&str, serde_json::Value)| {
        let pass = json!({"began_at": NOW, "next": next, "bytes": 1 << 30, "corrupt": 1});
        (name.to_owned(), serde_json::from_value::<ScrubPass>(pass).unwrap())
    };
    let samples = Vec::from(cursors.map(sample));

    let dir = tempdir().unwrap();
    let files = Files::new(Disk::real(), dir.path().to_owned());
    let write = |pass: &ScrubPass| {
        files.set_scrub_pass(pass).unwrap();
        fs::read(dir.path().join("scrub")).unwrap()
    };
    let read = |bytes: &[u8]| {
        fs::write(dir.path().join("scrub"), bytes).unwrap();
        files.scrub_pass().map(Option::unwrap)
    };
    for (_, pass) in &samples {
        assert_eq!(read(&write(pass)).unwrap(), *pass);
    }
    assert_golden_round_trip(FILE, "scrub", since_level(5, |_| samples.clone()), write, read);
}

/// Returns the deduplication state of a partition at offset 9.
fn requests(level: u32) -> DedupSnapshot {
    let mut dedup = Dedup::default();
    if level >= 6 {
        dedup.appended(Offset(7), u64::MAX - 1, fingerprint_seq());
        dedup.committed(Offset(7));
        dedup.applied(Offset(7), NOW);
    }
    if level >= 2 {
        dedup.appended(Offset(8), u64::MAX, 0);
    }
    dedup.appended(Offset(9), 5, 1);
    dedup.committed(Offset(9));
    dedup.to_snapshot()
}

/// Returns the header of a snapshot at offset 9.
fn header(level: u32, corrupt: Option<&str>) -> Header {
    Header {
        id: u64::MAX - 1,
        key: PartitionKey::new(5, 7),
        created_index: 300,
        offset: Offset(9),
        last_epoch: Epoch(4),
        epoch: Epoch(6),
        epochs: [(Epoch(2), Offset(1)), (Epoch(4), Offset(8))].into_iter().collect(),
        dedup: requests(level),
        replay_from: Position(1 << 40),
        uncleans: 1,
        corruption: corrupt.map(str::to_owned),
        markers: markers(level),
        splits: if level >= 5 { vec![split(Some(Offset(7)))] } else { Vec::new() },
        entry_times: if level >= 6 { vec![(Offset(3), 0), (Offset(9), NOW)] } else { Vec::new() },
        ..Default::default()
    }
}

/// Format, header and keys with their rows.
type Snapped = (u32, Header, Vec<(Vec<u8>, Vec<(u64, Vec<u8>)>)>);

#[test]
fn snapshots_of_partitions() {
    let keys = vec![
        (b"c1".to_vec(), vec![(NOW, b"new".to_vec()), (5, b"old".to_vec())]),
        (b"c2".to_vec(), vec![(7, Vec::new())]),
    ];
    let write = |(format, header, keys): &Snapped| {
        let dir = tempdir().unwrap();
        let path = dir.path().join("1_9.snap");
        let format = if *format == 1 { Format::Plain } else { Format::Summed };
        let mut to = SnapshotWriter::create(&Disk::real(), &path, format).unwrap();
        let mut points = Vec::new();
        for (_, rows) in keys {
            let place = |(ts, value): &(u64, Vec<u8>)| RowPointer {
                ts: *ts,
                position: to.value(value).unwrap(),
            };
            points.push(rows.iter().map(place).collect::<Vec<RowPointer>>());
        }
        to.index();
        for ((key, _), points) in keys.iter().zip(points) {
            to.key(key, points.len(), points.into_iter()).unwrap();
        }
        to.finish(header.clone()).unwrap();
        fs::read(&path).unwrap()
    };
    let read = |bytes: &[u8]| {
        let dir = tempdir().unwrap();
        let path = dir.path().join("1_9.snap");
        fs::write(&path, bytes).unwrap();
        let snapshot = Snapshot::open(&Disk::real(), &path)?;
        let value = |place| {
            let at = snapshot.values_from(place).unwrap();
            let (len, rest) = at.split_first_chunk().unwrap();
            let skip = if snapshot.format() == 1 { 0 } else { 4 };
            rest[skip..][..u32::from_le_bytes(*len) as usize].to_vec()
        };
        let key = |key: Result<(&[u8], stela_engine::snapshot::keys::Rows<'_>), _>| {
            let (key, rows) = key.unwrap();
            (key.to_vec(), rows.iter().map(|p| (p.ts, value(p.position))).collect())
        };
        let keys = snapshot.keys(0).map(key).collect();
        let header = Header { values_end: 0, indexes: Vec::new(), ..snapshot.header().clone() };
        Ok::<Snapped, std::io::Error>((snapshot.format(), header, keys))
    };
    let samples = |level| {
        vec![
            ("plain".into(), (1, header(level, None), keys.clone())),
            ("summed".into(), (2, header(level, None), keys.clone())),
            ("damaged".into(), (2, header(level, Some("a segment is gone")), keys.clone())),
        ]
    };
    assert_golden_round_trip(FILE, "Snapshot", samples, write, read);
}

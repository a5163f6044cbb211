//! Fuzz targets for a tablet's files and entry bodies.
//!
//! The targets wrap their input in valid checksums, because random input would almost never pass verification.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use prost::Message as _;
use serde_json::Value;
use stela_common::fs::{self, Disk};
use stela_common::log::{Kind, Log, NewRecord, Options, Position};
use stela_engine::entry::{self, Content, Entry, Expected, PutCondition, ReplaceTerms, Writer};
use stela_engine::format::Format;
use stela_engine::read::traverse::{FoundPage, PageRequest};
use stela_engine::rows::error::Unmetered;
use stela_engine::snapshot::checksummed_file::{self, PREAMBLE_BYTES};
use stela_engine::snapshot::{
    Header, IndexRuns, RunFile, RunSink, Snapshot, files, manifest, write,
};
use stela_engine::store::Store;
use stela_proto::tablet as pb;
use stela_query::QueryText;
use stela_query::scan::Projection;
use stela_shard::dedup::Dedup;
use stela_shard::replica::Applied;
use stela_types::ids::{Epoch, Offset, PartitionKey};
use stela_types::level::Level;
use stela_types::put_rows;
use stela_types::schema::{Column, ColumnType, Index, Table, Ttl, TtlKind};

use crate::directory::files::{Fences, Files, Identity};
use crate::directory::lost_found::{TailFile, TailFileName, TailReadOutcome};

const KEY: PartitionKey = PartitionKey::new(5, 7);

/// The first byte of a put and of a deletion in the plain format.
const PLAIN_PUT_KIND: u8 = 1;
const PLAIN_DELETE_KIND: u8 = 2;

/// A scratch directory and log shared by the fuzz targets.
pub struct FuzzHarness {
    dir: PathBuf,
    log: Log,
    table: Arc<Table>,
}

/// The rows of an index: key, time and value.
type Rows = Vec<(bytes::Bytes, u64, bytes::Bytes)>;

impl FuzzHarness {
    /// Uses an empty directory.
    ///
    /// # Panics
    /// The log cannot be created.
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        let options = Options { segment_bytes: 1 << 20, spares: 0, mark_idle: false };
        let (log, _) =
            Log::open(Disk::real(), &dir.join("log"), options, |_| {}).expect("a new log");
        fs::create_dir_all(&Disk::real(), dir.join("tables")).expect("a new directory");
        let mut table = Table::new("t", 1, 1);
        table.indexes = vec![Index::new("a", &[]), Index::new("b", &[]), Index::new("c", &[])];
        Self { dir: dir.to_owned(), log, table: Arc::new(table) }
    }

    /// Returns the path for a scratch file, after removing the file that an earlier input has left there.
    fn path(&self, name: &str) -> PathBuf {
        let path = self.dir.join(name);
        if fs::exists(&path) {
            fs::remove_file(&path).expect("files can be removed");
        }
        path
    }

    /// Opens a snapshot, loads a store from it, and copies and saves it again.
    ///
    /// The input consists of repair flags for the header, the key and row counts, the header length, the header and the
    /// body.
    ///
    /// # Panics
    /// The copies are not equal.
    pub fn snapshot(&self, input: &[u8]) {
        let path = self.path("1_9.snap");
        let raw = self.path("2_9.snap");
        fs::write(&raw, input).expect("files can be written");
        let _ = Snapshot::open(&Disk::real(), &raw);

        // Consistent bounds let the input reach the code after the checks of the header.
        let Some(SnapshotInput { repair, keys, rows, mut header, body }) = split_input(input)
        else {
            return;
        };
        let end = (PREAMBLE_BYTES + body.len()) as u64;
        if let Some(header) = header.as_object_mut().filter(|_| repair & 1 == 1) {
            let values = header.get("values_end").and_then(Value::as_u64).unwrap_or_default();
            let from = values.clamp(PREAMBLE_BYTES as u64, end);
            header.insert("values_end".into(), from.into());
            let section = serde_json::json!({"from": from, "to": end, "keys": keys, "rows": rows});
            header.insert("indexes".into(), [section].into_iter().collect());
        }

        let version = u32::from(repair >> 1 & 3);
        write_snapshot_file(&path, version, &header, body);

        let Ok(snapshot) = Snapshot::open(&Disk::real(), &path) else { return };
        snapshot.read_back(&Disk::real()).expect("it is as it was written");
        let content = snapshot.verified(0..snapshot.chunks()).expect("it is as it was written");
        let copy = self.path("3_9.snap");
        let copied =
            write::copy(&Disk::real(), &copy, snapshot.body_end(), &mut &*content, |header| header);
        if (1..=3).contains(&version) {
            copied.expect("a snapshot can be copied");
            let copy = Snapshot::open(&Disk::real(), &copy).expect("a copy is a snapshot");
            assert_eq!(copy.header(), snapshot.header());
        }

        let header = snapshot.header().clone();
        let format = snapshot.format();
        let _ = Dedup::from(&header.dedup);
        let Ok(store) = Store::load(self.table.clone(), Arc::new(snapshot)) else { return };
        let format = if format == 1 { Format::Plain } else { Format::Summed };
        if !store.has_runs() {
            self.assert_snapshot_round_trip(&store, format, Header { manifest: None, ..header });
        }
    }

    /// Opens a manifest next to an intact run with the ID 1, loads a store from it, and flushes and reloads the store.
    ///
    /// The input is as for [`snapshot`](Self::snapshot). Its body contains the dead rows.
    ///
    /// # Panics
    /// Panics if an accepted manifest has unreadable rows, or does not survive a round trip.
    pub fn manifest(&self, input: &[u8]) {
        let Some(SnapshotInput { repair, mut header, body, .. }) = split_input(input) else {
            return;
        };
        let runs = self.flush(&self.sample_store(), 1);
        if repair & 1 == 1 {
            let mut set = |pointer: &str, value: u64| {
                if let Some(field) = header.pointer_mut(pointer) {
                    *field = value.into();
                }
            };
            set("/values_end", (PREAMBLE_BYTES + body.len()) as u64);
            set("/manifest/indexes/0/runs/0/bytes", runs[0].layers()[0].file.file().bytes());
        }

        let path = self.path("5_9.snap");
        write_snapshot_file(&path, 3, &header, body);

        if let Ok(snapshot) = Snapshot::open(&Disk::real(), &path).map(Arc::new)
            && let Ok(store) = Store::load(self.table.clone(), snapshot.clone())
        {
            let rows = self.rows(&store).expect("the run is intact");
            if snapshot.header().expiry.is_empty() {
                assert_eq!(rows[0].len() as u64, store.records(), "only dead rows are skipped");
            }
            self.assert_manifest_round_trip(&store, snapshot.header().clone());
        }
        let _ = self.log.purge(self.log.end());
    }

    /// Applies an entry to an empty store and snapshots the result.
    ///
    /// # Panics
    /// Panics if the entry does not survive re-encoding, or the store differs from its snapshot.
    pub fn entry(&self, body: &[u8]) {
        let _ = entry::accepted_at(body);
        let _ = entry::without_request_id(body);
        let Ok(entry) = Entry::parse(body) else { return };

        let encoded = reencode(&entry, body);
        let decoded = Entry::parse(&encoded).expect("what was written is an entry");
        assert_same_entry(&entry, &decoded);

        let mut store = Store::new(self.table.clone());
        // Apply the entry twice, so that the second time runs against the state left by the first.
        for _ in 0..2 {
            let position = self.append(&encoded);
            let knows_indexes = store.knows_indexes_of(&decoded);
            let applied = store.apply(&self.log, position, &encoded);
            assert!(applied.is_ok_and(|applied| knows_indexes || applied == Applied::NotYet));
        }

        let header = Header {
            id: 1,
            key: KEY,
            created_index: 1,
            offset: Offset(2),
            last_epoch: Epoch(1),
            epoch: Epoch(1),
            epochs: [(Epoch(1), Offset(1))].into_iter().collect(),
            dedup: stela_shard::dedup::DedupSnapshot::empty_at(Offset(2)),
            ..Default::default()
        };
        self.assert_snapshot_round_trip(&store, Format::Summed, header.clone());
        self.assert_manifest_round_trip(&store, header);
        let _ = self.log.purge(self.log.end());
    }

    /// Returns a store with five rows in its first index.
    fn sample_store(&self) -> Store {
        let mut store = Store::new(self.table.clone());
        let mut writer = Writer::put(0, 0, 0);
        for (key, ts) in [(b"a", 1), (b"a", 7), (b"a", 7), (b"b", 0), (b"c", u64::MAX)] {
            writer.row(1, &Default::default());
            writer.dimension(0, ts, key);
            writer.value(b"v");
        }

        let body = writer.finish();
        store.apply(&self.log, self.append(&body), &body).expect("it is an entry");
        store
    }

    /// Reads the input as a request of a columnar scan, and as a reply.
    ///
    /// # Panics
    /// Panics if the client rejects a batch of the tablet, or accepts a batch whose rows it cannot read.
    fn scan_columns(&self, store: &Store, input: &[u8]) {
        let projection_of = |message: &pb::Projection| {
            Projection::from_wire(message, self.table.clone()).expect("a valid projection")
        };

        if let Ok(request) = pb::ScanColumnsRequest::decode(input)
            && let Ok(view) = store.view_scan(&request, false, 0)
            && let Some(message) = request.projection.as_deref()
        {
            let (reply, _) = view.read(&self.log, &Unmetered).expect("the values are in the log");
            projection_of(message)
                .decode_columns(reply.columns, reply.rows)
                .expect("a valid batch");
        }

        let keys = projection_of(&pb::Projection { outputs: vec![-1], ..Default::default() });
        if let Ok(reply) = pb::ScanColumnsReply::decode(input)
            && let Ok(columns) = keys.decode_columns(reply.columns, reply.rows)
        {
            let bytes: usize =
                (0..reply.rows as usize).map(|row| columns[0].bytes(row).len()).sum();
            assert_eq!(bytes, columns[0].values.len());
        }
    }

    /// Reads the input as the packed buckets of an aggregate query.
    fn unpack_buckets(input: &[u8]) {
        let column = |(name, kind): (&str, _)| Column { name: name.into(), kind, not_null: false };
        let columns = [("s", ColumnType::Varchar), ("n", ColumnType::Int)].map(column);

        let mut text = QueryText::default();
        for (name, value) in [("by", "s"), ("count", "true"), ("min", "n"), ("sum", "n")] {
            text.set(name, value).expect("a valid parameter");
        }
        let query = text.to_query(&columns, None).expect("a valid query");
        _ = query.unpack_partials(input, &columns);
    }

    /// Pages through rows, starting from an arbitrary client cursor.
    pub fn cursor(&self, input: &[u8]) {
        let Some((flags, cursor)) = input.split_first() else { return };
        let store = self.sample_store();
        self.scan_columns(&store, cursor);
        Self::unpack_buckets(cursor);

        let mut cursor = cursor.to_vec();
        let mut rows = 0;
        loop {
            let page_request = PageRequest {
                limit: usize::from(flags >> 4),
                cursor: &cursor,
                skip_key: flags & 1 != 0,
                distinct: flags & 2 != 0,
                newest: flags & 4 != 0,
            };
            let Ok(view) = store.view_page(0, page_request, 0) else { return };
            let page = view.find(&self.log).and_then(FoundPage::read);
            let page = page.expect("the values are in the log");

            rows += page.rows.len();
            assert!(rows <= 5, "no row comes twice");
            let Some(next) = page.next else { return };
            cursor = next.to_vec();
        }
    }

    /// Checks a request to write or to delete, and applies its entry.
    ///
    /// # Panics
    /// Panics if a request is accepted whose entry cannot be applied.
    pub fn request(&self, input: &[u8]) {
        let Some((flags, input)) = input.split_first() else { return };

        // The flags choose the table, the format and the level.
        let column = |name: &str, kind| Column { name: name.into(), kind, not_null: false };
        let mut table = Table::clone(&self.table);
        if flags & 1 != 0 {
            table.columns = vec![
                column("a", ColumnType::Varchar),
                column("b", ColumnType::Timestamp),
                column("c", ColumnType::Double),
            ];
            table.indexes[0].columns = vec!["a".into()];
            table.indexes[1] = Index { ts: Some("b".into()), ..Index::new("b", &["a", "c"]) };
        }
        table.indexes[2].deleted = flags & 2 != 0;
        table.indexes[0].ttl = Ttl { kind: TtlKind::Latest, abs: 0, lat: u64::from(flags >> 6) };
        let format = if flags & 4 != 0 { Format::Plain } else { Format::Summed };
        let level = if flags & 8 != 0 { Level::FIRST } else { Level::KNOWN };
        let mut store = Store::new(Arc::new(table));

        // The rest of the input is tried as a put, as packed rows and as a delete.
        let expected = (flags & 16 != 0).then_some(Expected::Nothing);
        let encode_put = |request: &pb::PutRequest| {
            let rows = put_rows::Rows::of(request).count();
            (rows, store.encode_put(request, expected.as_ref(), format, 9, level))
        };
        let put = pb::PutRequest::decode(input).map(|request| encode_put(&request));
        let packed_rows = bytes::Bytes::copy_from_slice(input);
        let packed = encode_put(&pb::PutRequest { packed_rows, ..Default::default() });
        let delete = pb::DeleteRequest::decode(input)
            .map(|request| (0, store.encode_delete(&request, format, 9, level)));

        for (rows, body) in [put, Ok(packed), delete].into_iter().flatten() {
            let Ok(body) = body else { continue };
            let entry = Entry::parse(&body).expect("an admitted request is an entry");
            if let Content::Rows(stored) = entry.content() {
                assert!(stored.count() <= rows, "no row is added");
            }
            let position = self.append(&body);
            let applied = store.apply(&self.log, position, &body).expect("an admitted request");
            assert_ne!(applied, Applied::NotYet);
        }
        let _ = self.log.purge(self.log.end());
    }

    /// Reads the small files beside the log, and the names of others.
    ///
    /// # Panics
    /// Panics if a file is accepted but does not survive a round trip.
    pub fn small(&self, input: &[u8]) {
        let files = Files::new(Disk::real(), self.dir.clone());
        for name in ["fences", "TABLET", "tables/5"] {
            fs::write(self.dir.join(name), input).expect("files can be written");
        }
        let _ = (files.fences(), files.identity(), files.tables());

        // Storing the parsed input gives it a valid checksum.
        if let Ok(fences) = serde_json::from_slice::<Fences>(input) {
            files.set_fences(&fences).expect("files can be written");
            assert_eq!(files.fences().expect("it was written"), fences);
        }
        if let Ok(identity) = serde_json::from_slice::<Identity>(input) {
            fs::remove_file(self.dir.join("TABLET")).expect("files can be removed");
            files.create(&identity).expect("files can be written");
            assert_eq!(files.identity().expect("it was written"), Some(identity));
        }

        let Ok(text) = std::str::from_utf8(input) else { return };
        if let Some(name) = TailFileName::parse(text) {
            assert_eq!(name.to_string(), text);
        }
    }

    /// Reads a file of `lost+found`.
    ///
    /// # Panics
    /// Panics if reading stops early, or if a second read counts different entries.
    pub fn tail(&self, input: &[u8]) {
        let name = TailFileName {
            key: KEY,
            epoch: Epoch(1),
            first: Offset(1),
            last: Offset(3),
            suffix: 0,
        };

        let mut records = Vec::new();
        // Each entry is prefixed with its length.
        let mut rest = input;
        let mut offset = 0;
        while let Some((len, after_len)) = rest.split_first() {
            let (body, after_body) = after_len.split_at(after_len.len().min((*len).into()));
            rest = after_body;
            offset += 1;
            let Ok(appended) = self.log.append(&[record(offset, &[body])]) else { return };
            let Ok(record) = self.log.read(appended.positions[0]) else { return };
            records.extend_from_slice(record.raw());
        }
        let _ = self.log.purge(self.log.end());

        for bytes in [input, &records] {
            fs::write(self.dir.join(name.to_string()), bytes).expect("files can be written");
            let tail = TailFile::open(&Disk::real(), &self.dir, name).expect("it was written");
            let (count, outcome) = tail.count(None);
            assert_eq!((count, &outcome), (tail.count(None).0, &tail.count(None).1));
            assert!(!matches!(outcome, TailReadOutcome::More(_)), "all of it is read");
        }
    }

    /// Appends an entry to the log and returns its position.
    fn append(&self, body: &[u8]) -> Position {
        self.log.append(&[record(1, &[body])]).expect("an entry fits").positions[0]
    }

    /// Saves a store as a snapshot, reloads it, and asserts that the rows are unchanged.
    fn assert_snapshot_round_trip(&self, store: &Store, format: Format, header: Header) {
        let Some(rows) = self.rows(store) else { return };
        let path = self.path("4_9.snap");
        let mut writer =
            write::Writer::create(&Disk::real(), &path, format).expect("files can be written");
        store.save(&self.log, &mut writer, &|| true).expect("all values can be read");
        writer.finish(header).expect("files can be written");

        let snapshot = Snapshot::open(&Disk::real(), &path).expect("it is a snapshot");
        let reloaded = Store::load(self.table.clone(), Arc::new(snapshot)).expect("it is in order");
        assert_eq!(self.rows(&reloaded), Some(rows), "the snapshot has the same rows");
    }

    /// Flushes a store to runs, whose IDs start at `first_id`.
    fn flush(&self, store: &Store, first_id: u64) -> Vec<IndexRuns> {
        let mut next_id = first_id;
        let runs = store.flush(&self.log, Level::KNOWN, 0, &mut |fill| {
            let id = next_id;
            let path = files::run(&self.dir, id);
            next_id += 1;
            if fs::exists(&path) {
                fs::remove_file(&path)?;
            }

            let mut sink = RunSink::create(&Disk::real(), &path, &|_| Ok(()))?;
            fill(&mut sink)?;
            sink.finish()?;
            RunFile::open(&Disk::real(), &path, id)
        });
        runs.expect("all values can be read")
    }

    /// Flushes a store, reloads it from a manifest, and asserts that the rows are unchanged.
    fn assert_manifest_round_trip(&self, store: &Store, header: Header) {
        let Some(rows) = self.rows(store) else { return };
        let path = self.path("6_9.snap");
        manifest::write(&Disk::real(), &path, header, &self.flush(store, 2))
            .expect("files can be written");

        let snapshot = Snapshot::open(&Disk::real(), &path).expect("it is a manifest");
        let reloaded = Store::load(self.table.clone(), Arc::new(snapshot)).expect("it is in order");
        assert_eq!(self.rows(&reloaded), Some(rows), "the runs have the same rows");
    }

    /// Returns the rows of every index, or `None` if some cannot be read.
    fn rows(&self, store: &Store) -> Option<Vec<Rows>> {
        let mut indexes = Vec::new();
        for index in 0..self.table.indexes.len() {
            let mut rows = Rows::new();
            let mut cursor = bytes::Bytes::new();
            loop {
                let page_request = PageRequest { cursor: &cursor, ..PageRequest::default() };
                let index = u32::try_from(index).ok()?;
                let view = store.view_page(index, page_request, 0).expect("the index exists");
                let page = view.find(&self.log).and_then(FoundPage::read).ok()?;
                rows.extend(page.rows.into_iter().map(|row| (row.key, row.ts, row.value)));
                let Some(next) = page.next else { break };
                assert_ne!(next, cursor, "each page goes on");
                cursor = next;
            }

            // Formats differ in the order of their keys.
            rows.sort_by(|a, b| a.0.cmp(&b.0));
            indexes.push(rows);
        }
        Some(indexes)
    }
}

fn record<'a>(offset: u64, body: &'a [&'a [u8]]) -> NewRecord<'a> {
    NewRecord {
        kind: Kind::Entry,
        partition: KEY,
        offset: Offset(offset),
        epoch: Epoch(1),
        commit_lag: 0,
        body,
    }
}

/// The parts of the input for a snapshot or a manifest.
struct SnapshotInput<'a> {
    /// Bit 0 makes the header consistent with the body, and the next two bits are the format version.
    repair: u8,
    keys: u8,
    rows: u8,
    header: Value,
    body: &'a [u8],
}

fn split_input(input: &[u8]) -> Option<SnapshotInput<'_>> {
    let ([repair, keys, rows, low, high], rest) = input.split_first_chunk()?;
    let (header, body) = rest.split_at_checked(u16::from_le_bytes([*low, *high]).into())?;
    let header = serde_json::from_slice(header).ok()?;
    Some(SnapshotInput { repair: *repair, keys: *keys, rows: *rows, header, body })
}

/// Writes a snapshot file with valid checksums around arbitrary content.
fn write_snapshot_file(path: &Path, version: u32, header: &Value, body: &[u8]) {
    let writer = checksummed_file::Writer::create(&Disk::real(), path, *b"STELASNP", version);
    let mut writer = writer.expect("files can be written");
    writer.extend(body);
    writer.finish(header).expect("files can be written");
}

fn assert_same_entry(entry: &Entry<'_>, decoded: &Entry<'_>) {
    // Expiry entries are written by the leader and belong to no session.
    if matches!(entry.content(), Content::Rows(_) | Content::Deletes(_)) {
        assert_eq!((decoded.session(), decoded.seq()), (entry.session(), entry.seq()));
    }

    match (entry.content(), decoded.content()) {
        (Content::Rows(a), Content::Rows(b)) => {
            assert_eq!(a.when(), b.when());
            let row = |row: entry::Row<'_>| {
                let dimensions: Vec<_> = row
                    .dimensions
                    .map(|dimension| (dimension.index, dimension.ts, dimension.key.to_vec()))
                    .collect();
                (dimensions, row.value.to_vec(), row.ttl, row.checksummed)
            };
            assert!(a.map(row).eq(b.map(row)));
        }
        (Content::Deletes(a), Content::Deletes(b)) => assert!(a.eq(b)),
        (Content::Expiry(a), Content::Expiry(b)) => assert!(a.eq(b)),
        (Content::ExpiryRules(a), Content::ExpiryRules(b)) => {
            assert_eq!(a.by_index(), b.by_index());
        }
        (Content::Marker(a), Content::Marker(b)) => assert_eq!(a, b),
        (Content::Split(a), Content::Split(b)) => assert_eq!(a, b),
        _ => panic!("it is of another kind"),
    }
}

/// Re-encodes a parsed entry.
fn reencode(entry: &Entry<'_>, body: &[u8]) -> bytes::Bytes {
    let session = entry.session();
    let seq = entry.seq();
    let now = entry::accepted_at(body);

    // The writer must produce the same kind of entry, which is the first byte of the body.
    let mut writer = match entry.content() {
        Content::Rows(mut rows) => match rows.when() {
            condition if rows.terms().is_some() => {
                let ttls: Vec<_> = rows.terms().into_iter().flat_map(ReplaceTerms::ttls).collect();
                match rows.merge_terms() {
                    Some(terms) => Writer::merging(session, seq, 0, now, &terms, ttls.into_iter()),
                    None => Writer::replacing(session, seq, 0, now, &condition, ttls.into_iter()),
                }
            }
            PutCondition::Absent(now) => Writer::put_if_absent(session, seq, 0, now),
            PutCondition::Newest(now, expected) => {
                let expected: Expected = expected;
                Writer::put_if_newest(session, seq, 0, now, &expected)
            }
            PutCondition::Always if rows.any(|row| !row.checksummed) => {
                Writer::plain_put(session, seq, 0)
            }
            PutCondition::Always if body[0] == PLAIN_PUT_KIND => Writer::plain_put(session, seq, 0),
            PutCondition::Always if now > 0 => Writer::put_at(session, seq, 0, now),
            PutCondition::Always => Writer::put(session, seq, 0),
        },
        Content::Deletes(_) if body[0] == PLAIN_DELETE_KIND => Writer::plain_delete(session, seq),
        Content::Deletes(deletes) if deletes.by_value => Writer::delete_by_value(session, seq, now),
        Content::Deletes(deletes) => Writer::delete(session, seq, now, deletes.everywhere),
        Content::Expiry(_) => Writer::expiry(now),
        Content::ExpiryRules(rules) => return Writer::expiry_rules(now, &rules.by_index()),
        Content::Marker(marker) => Writer::marker(now, &marker),
        Content::Split(split) => return Writer::split(now, &split),
    };

    write_content(entry, &mut writer);
    writer.finish()
}

/// Adds the rows, deletions or ranges of an entry to `writer`.
fn write_content(entry: &Entry<'_>, writer: &mut Writer) {
    match entry.content() {
        Content::Rows(rows) => {
            for row in rows {
                let count = row.dimensions.count();
                writer.row(u16::try_from(count).unwrap_or(u16::MAX), &row.ttl.unwrap_or_default());
                for dimension in row.dimensions {
                    writer.dimension(
                        u16::try_from(dimension.index).unwrap_or(u16::MAX),
                        dimension.ts,
                        dimension.key,
                    );
                }
                writer.value(row.value);
            }
        }
        Content::Deletes(deletes) => {
            for delete in deletes {
                let index = u16::try_from(delete.index).unwrap_or(u16::MAX);
                writer.deletion(index, delete.which, &delete.ttl);
            }
        }
        Content::Expiry(ranges) => {
            for range in ranges {
                writer.expiry_range(&range);
            }
        }
        Content::ExpiryRules(_) | Content::Marker(_) | Content::Split(_) => {}
    }
}

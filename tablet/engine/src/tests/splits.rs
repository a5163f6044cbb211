//! Tests of split entries and seeds.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use stela_shard::replica::ApplyError;
use stela_types::split::KeySpace;

use super::runs::create_run;
use super::*;
use crate::entry::SplitEntry;
use crate::read::traverse::PageRow;
use crate::seed::{SeedPlan, prepare_runs};
use crate::snapshot::{files, manifest, new_run_id};

const PARENT: KeySpace = KeySpace { pid: KEY.pid, modulus: 2 };

/// A partition that is about to split.
struct Parent {
    fixture: LogFixture,
    dir: tempfile::TempDir,
    store: Store,
}

fn load(path: &Path) -> Store {
    let snapshot = Snapshot::open(&Disk::real(), path).unwrap();
    Store::load(Arc::new(schemaless_table()), Arc::new(snapshot)).unwrap()
}

fn within(rows: &[PageRow], key_space: KeySpace) -> Vec<PageRow> {
    let selected: Vec<_> =
        rows.iter().filter(|row| key_space.contains(&row.key)).cloned().collect();
    assert!(!selected.is_empty() && selected.len() < rows.len());
    selected
}

impl Parent {
    /// Creates two runs and a memtable, whose keys overlap.
    fn new() -> Self {
        let store = Store::new(Arc::new(schemaless_table()));
        let mut parent =
            Self { fixture: LogFixture::new(), dir: tempfile::tempdir().unwrap(), store };
        parent.put(0..600);
        parent.flush();
        parent.put(300..900);
        parent.flush();
        parent.put(500..1000);
        parent
    }

    /// Puts a row for each of these keys that belongs to the parent.
    fn put(&mut self, keys: std::ops::Range<u32>) {
        let ts = u64::from(keys.end);
        let mut writer = entry::Writer::put(0, 0, 0);
        for key in keys.map(u32::to_le_bytes).filter(|key| PARENT.contains(key)) {
            writer.row(1, &Ttl::default().into());
            writer.dimension(0, ts, &key);
            writer.value(&entry::hash(&key).to_le_bytes());
        }

        let body = writer.finish();
        let position = self.fixture.entry(1, 0, body.clone());
        self.store.apply(&self.fixture.log, position, &body).unwrap();
    }

    /// Flushes the store, and loads it from its files.
    fn flush(&mut self) {
        let log = &self.fixture.log;
        let dir = self.dir.path();
        self.store.trim_runs(log, &|| true).unwrap();
        let runs =
            self.store.flush(log, Level::KNOWN, 0, &mut |fill| create_run(dir, new_run_id(), fill));

        let header = Header { splits: self.store.splits().to_vec(), ..self.fixture.header() };
        let path = files::local(dir, &header);
        manifest::write(&Disk::real(), &path, header, &runs.unwrap()).unwrap();
        self.store = load(&path);
    }

    /// Applies a split entry as a live replica does. Returns the number of its background reads and of its steps.
    fn split(&mut self) -> Result<(usize, usize), ApplyError> {
        let offset = self.fixture.header().offset.next();
        let body =
            entry::Writer::split(1, &SplitEntry { parent: PARENT, offset, split_point: None });
        let position = self.fixture.entry(1, 0, body.clone());

        let log = &self.fixture.log;
        let mut reads = 0;
        let mut steps = 1;
        while self.store.apply_step(log, position, &body, DiskAccess::NoWait)? == Applied::Partly {
            steps += 1;
            if let Some(read) = self.store.take_pending_read() {
                read.load();
                reads += 1;
            }
        }
        Ok((reads, steps))
    }

    /// Seeds a descendant in `dir`, and loads it from its files.
    fn seed(&self, key_space: KeySpace, base: Offset, dir: &Path) -> Store {
        let log = &self.fixture.log;
        let snapshot = self.store.snapshot().unwrap().clone();
        let mut store = Store::load(self.store.table().clone(), snapshot).unwrap();
        for (_, position, body) in &self.fixture.entries[store.base().0 as usize..] {
            store.apply(log, Position(*position), body).unwrap();
        }

        let disk = &Disk::real();
        let run_path = &|id| files::run(dir, id);
        let parent = self.fixture.header();
        let plan = SeedPlan { disk, level: Level::KNOWN, key_space, base, parent, run_path };
        let seed = store.into_seed(log, plan).unwrap();

        let path = files::installed(dir, seed.header.id);
        manifest::write(disk, &path, seed.header, &seed.runs).unwrap();
        load(&path)
    }

    /// Returns all rows of a store from a cursor on.
    fn rows(&self, store: &Store, cursor: &[u8]) -> Vec<PageRow> {
        let request = PageRequest { cursor, ..PageRequest::default() };
        let mut page = store.page(&self.fixture.log, 0, request, 0).unwrap();
        if let Some(next) = page.next {
            page.rows.extend(self.rows(store, &next));
        }
        page.rows
    }
}

#[test]
fn parent_and_child_divide_the_rows_and_continue_a_cursor() {
    let mut parent = Parent::new();
    let rows = parent.rows(&parent.store, b"");
    let cursor_after = |limit| {
        let request = PageRequest { limit, ..PageRequest::default() };
        (limit, parent.store.page(&parent.fixture.log, 0, request, 0).unwrap().next.unwrap())
    };
    let mut cursors: Vec<_> = (400..408).map(cursor_after).collect();
    cursors.push((0, Bytes::new()));

    let dir = tempfile::tempdir().unwrap();
    let child = parent.seed(PARENT.child_half(), Offset(3), dir.path());
    parent.split().unwrap();

    for (store, half) in [(&parent.store, PARENT.kept_half()), (&child, PARENT.child_half())] {
        assert_eq!(store.key_space(half.pid), half);
        assert_eq!(store.records(), within(&rows, half).len() as u64);
        for (skipped, cursor) in &cursors {
            assert_eq!(parent.rows(store, cursor), within(&rows[*skipped..], half));
        }
    }
}

#[test]
fn a_split_survives_a_flush_and_its_repetition_changes_nothing() {
    let mut parent = Parent::new();
    let mut kept = within(&parent.rows(&parent.store, b""), PARENT.kept_half());
    parent.split().unwrap();
    assert!(parent.store.has_unflushed_split());

    parent.flush();
    assert_eq!(parent.split().unwrap(), (0, 1));
    assert!(!parent.store.has_unflushed_split());
    assert_eq!(parent.store.key_space_at(KEY.pid, Offset(3)), PARENT);
    assert_eq!(parent.store.key_space_at(KEY.pid, Offset(4)), PARENT.kept_half());
    assert_eq!(parent.rows(&parent.store, b""), kept);

    kept.dedup_by(|a, b| a.key == b.key);
    assert_eq!(parent.store.keys(), kept.len() as u64);
}

#[test]
fn a_step_neither_walks_a_run_nor_an_entire_large_memtable() {
    assert_eq!(Parent::new().split().unwrap(), (2, 3));

    let mut parent = Parent::new();
    parent.put(1000..6000);
    parent.put(6000..11_000);
    let kept = within(&parent.rows(&parent.store, b""), PARENT.kept_half());
    let child = PARENT.child_half();
    prepare_runs(&parent.store.unprepared_runs(child), child).unwrap();
    assert!(parent.store.unprepared_runs(child).is_empty());

    let (reads, steps) = parent.split().unwrap();
    assert!(reads == 0 && steps > 1, "{reads} reads, {steps} steps");
    assert_eq!(parent.rows(&parent.store, b""), kept);
}

#[test]
fn a_seed_links_runs_and_copies_those_that_are_gone() {
    let parent = Parent::new();
    let grandchild = PARENT.child_half().child_half();
    Disk::real().remove_file(parent.store.runs()[0].layers()[0].file.file().path()).unwrap();

    // The second attempt finds the files of the first.
    let dir = tempfile::tempdir().unwrap();
    parent.seed(grandchild, Offset(3), dir.path());
    let seed = parent.seed(grandchild, Offset(3), dir.path());
    assert_eq!(parent.rows(&seed, b""), within(&parent.rows(&parent.store, b""), grandchild));

    let snapshot = seed.snapshot().unwrap();
    let links = snapshot.run_files().map(|run| run.file().path().metadata().unwrap().nlink());
    assert_eq!(links.collect::<Vec<_>>(), [1, 1, 2]);
    assert!(seed.disk() < snapshot.total_bytes() * 2 / 3);
    assert_eq!(seed.reclaimable_bytes(), 0);
}

#[test]
fn a_seed_omits_the_markers_after_its_base() {
    let mut parent = Parent::new();
    let mut fields = [0; entry::markers::MarkerEntry::BYTES];
    fields[8] = 4;
    let marker = entry::markers::MarkerEntry::decode(fields, None).unwrap();
    assert_eq!(marker.offset, Offset(4));
    parent.fixture.entry(1, 0, entry::Writer::marker(1, &marker).finish());

    let dir = tempfile::tempdir().unwrap();
    for (base, has_marker) in [(Offset(3), false), (Offset(4), true)] {
        let seed = parent.seed(PARENT.child_half(), base, dir.path());
        assert_eq!((seed.base(), !seed.markers().is_empty()), (base, has_marker));
    }
}

#[test]
fn loading_stops_before_a_committed_split_entry() {
    let mut parent = Parent::new();
    let records = parent.store.records();
    parent.split().unwrap();
    parent.put(0..10);

    let loaded = parent.fixture.ready();
    assert_eq!((loaded.applied, loaded.tail.len()), (Offset(3), 2));
    assert_eq!(loaded.store.records(), records);
}

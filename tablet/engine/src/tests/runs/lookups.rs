//! Tests of the shortcuts that gets and conditional puts take in runs.

use super::*;
use crate::read::view::KeyView;
use crate::rows::error::ReadFailure;
use crate::store::same_time_rows::{VALUES_PER_STEP, ValueMatch};

/// A schemaless store with one run.
struct FlushedStore {
    fixture: LogFixture,
    store: Store,
    run_dir: tempfile::TempDir,
}

fn row_of(key: &str, time: u64, value: &'static str) -> pb::Row {
    let dimensions = vec![pb::Dimension { index: 0, key: key.to_owned().into() }];
    pb::Row { time, dimensions, value: value.into() }
}

impl FlushedStore {
    fn new(ttl: Ttl, rows: Vec<pb::Row>) -> Self {
        let mut table = Table { partition_num: 1, ..schemaless_table() };
        table.indexes[0].ttl = ttl;
        let store = Store::new(Arc::new(table));
        let mut flushed =
            Self { fixture: LogFixture::new(), store, run_dir: tempfile::tempdir().unwrap() };
        flushed.put_if_absent(rows);

        let dir = flushed.run_dir.path();
        let runs = flushed
            .store
            .flush(&flushed.fixture.log, Level::KNOWN, 0, &mut |fill| create_run(dir, 1, fill));
        flushed.store.adopt_flushed_runs(runs.unwrap());
        flushed
    }

    /// Returns the positions of the rows that were skipped, which must not be all of them.
    fn put_if_absent(&mut self, rows: Vec<pb::Row>) -> Vec<u32> {
        self.put(&pb::PutRequest { rows, if_absent: true, ..Default::default() });
        self.store.take_skipped_rows().into_iter().flatten().collect()
    }

    fn put(&mut self, request: &pb::PutRequest) {
        let body = self.store.encode_put(request, None, Format::Summed, 0, Level::KNOWN).unwrap();
        let at = self.fixture.entry(1, 0, body.clone());
        assert_eq!(self.store.apply(&self.fixture.log, at, &body).unwrap(), Applied::Done);
    }
}

#[test]
fn each_view_decides_whether_a_cached_row_is_dead() {
    let rows = vec![row_of("a", 1, "old"), row_of("a", 2, "new")];
    let mut flushed = FlushedStore::new(Ttl::default(), rows);
    let before = flushed.store.view_key(0, b"a", 0).unwrap();
    flushed.store.runs[0].remove(0, 0..1);
    let after = flushed.store.view_key(0, b"a", 0).unwrap();

    let cache = RowCache::new(1 << 20);
    let log = &flushed.fixture.log;
    let newest = |view: &KeyView| view.get(log, &Get::at(0), &cache, |_| Ok(())).unwrap().1;
    for _ in 0..2 {
        assert_eq!(newest(&after), "old");
        assert_eq!(newest(&before), "new");
    }
    assert_eq!((cache.stats().misses, cache.stats().hits), (1, 2));

    let refused =
        before.get(log, &Get::at(0), &cache, |bytes| Err(ReadFailure::NeedsMemory(bytes)));
    assert!(matches!(refused, Err(ReadFailure::NeedsMemory(3))), "{refused:?}");
}

#[test]
fn a_put_if_absent_of_several_steps_needs_no_search_per_row() {
    let numbered =
        |number: u32, value| row_of(&format!("k{}", number % 3), u64::from(number) + 1, value);
    let rows = (0..900).map(|number| numbered(number, "same")).collect();
    let mut flushed = FlushedStore::new(Ttl::default(), rows);
    let is_repeated = |number: &u32| number % 7 < 5;
    let value = |number: u32| if is_repeated(&number) { "same" } else { "other" };
    VALUES_READ.set(0);

    let skipped =
        flushed.put_if_absent((0..1000).map(|number| numbered(number, value(number))).collect());

    assert_eq!(skipped, (0..900).filter(is_repeated).collect::<Vec<u32>>());
    assert_eq!(VALUES_READ.get(), 0);
}

/// A partly read group resumes at a position, so it would miss or repeat rows after later writes.
#[test]
fn an_interrupted_put_if_absent_finishes_reading_its_same_time_rows() {
    let in_run = row_of("b", 1, "flushed");
    let mut flushed = FlushedStore::new(Ttl::default(), vec![in_run.clone()]);
    for key in ["a", "b"] {
        let rows = vec![row_of(key, 1, "v"); VALUES_PER_STEP + 1];
        flushed.put(&pb::PutRequest { rows, ..Default::default() });
    }

    // Key "a" interrupts the first step. Key "b" interrupts the second, after the 256 rows that the first has searched.
    let mut rows: Vec<_> = (1..=260).map(|time| row_of("c", time, "v")).collect();
    rows[10] = row_of("a", 1, "v");
    rows.push(in_run);
    assert_eq!(flushed.put_if_absent(rows), [10, 260]);

    let groups = flushed.store.same_time_rows.as_ref().unwrap();
    let dimension = entry::Dimension { index: 0, ts: 1, key: b"b" };
    let resumes_at = groups.rows_read(&dimension, ValueMatch::Equal(b"flushed").hash_kind());
    assert_eq!(resumes_at, None);
}

#[test]
fn a_put_if_absent_sees_the_effects_of_its_earlier_rows() {
    let ttl = Ttl { kind: TtlKind::Latest, abs: 0, lat: 1 };
    let old = row_of("a", 1, "old");
    let new = row_of("a", 2, "new");
    let mut flushed = FlushedStore::new(ttl, vec![old.clone()]);

    // The new row makes the one in the run expire, so its second copy is stored.
    assert_eq!(flushed.put_if_absent(vec![old.clone(), new.clone(), new, old]), [0, 2]);
}

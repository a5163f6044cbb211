//! Tests that entries which affect many rows are applied in steps.

use super::*;

const ROWS_PER_KEY: u64 = 5000;
const SECOND_INDEX_KEYS: u64 = 7;

/// Returns a log whose segments are big enough for large entries.
fn large_log() -> LogFixture {
    let dir = tempfile::tempdir().unwrap();
    let (log, _) = open_with(dir.path(), 4 << 20);
    LogFixture { log, dir, entries: vec![], session: (0, 0) }
}

/// Returns a table with an index on each of its two columns.
fn by_two_columns() -> Table {
    let column =
        |name: &str| Column { name: name.into(), kind: ColumnType::Varchar, not_null: true };
    let index = |name: &str| schema::Index::new(name, &[name]);
    Table {
        columns: vec![column("a"), column("b")],
        indexes: vec![index("a"), index("b")],
        ..schemaless_table()
    }
}

fn row(table: &Table, a: &str, b: &str, time: u64) -> pb::Row {
    let values = [a, b].map(|text| Value::Varchar(text.into()));
    let dimension = |(index, key): (u32, &str)| pb::Dimension { index, key: key.to_owned().into() };
    pb::Row {
        time,
        dimensions: (0..).zip([a, b]).map(dimension).collect(),
        value: row::encode(&table.columns, &values).unwrap().into(),
    }
}

/// Applies an entry and returns the number of steps that it took. Calls `inspect` after each step.
fn apply_in_steps(
    scene: &LogFixture,
    store: &mut Store,
    body: &Bytes,
    at: Position,
    inspect: impl Fn(&Store),
) -> usize {
    for step in 1.. {
        let applied = store.apply_step(&scene.log, at, body, DiskAccess::Wait).unwrap();
        inspect(store);
        if applied != Applied::Partly {
            return step;
        }
    }
    unreachable!()
}

/// Appends one large put with the rows of two keys, and returns a store that has applied it.
fn populated_store(scene: &mut LogFixture, table: &Table) -> Store {
    let mut store = Store::new(Arc::new(table.clone()));
    let row = |n: u64| {
        let a = if n.is_multiple_of(2) { "even" } else { "odd" };
        let b = format!("b{}", n % SECOND_INDEX_KEYS);
        row(table, a, &b, 1 + n)
    };
    let rows = (0..2 * ROWS_PER_KEY).map(row).collect();
    let request = pb::PutRequest { rows, ..Default::default() };
    let body = store.encode_put(&request, None, Format::Summed, 0, Level::FIRST).unwrap();
    let at = scene.entry(1, 0, body.clone());
    assert!(apply_in_steps(scene, &mut store, &body, at, |_| ()) > 1);
    for key in ["even", "odd"] {
        assert_eq!(store.stored(0, key.as_bytes()), Ok(ROWS_PER_KEY));
    }
    store
}

fn rows_in_second_index(store: &Store) -> u64 {
    (0..SECOND_INDEX_KEYS).map(|b| store.stored(1, format!("b{b}").as_bytes()).unwrap_or(0)).sum()
}

fn deletion(store: &Store, request: pb::DeleteRequest) -> Bytes {
    store.encode_delete(&request, Format::Summed, 0, Level::KNOWN).unwrap()
}

#[test]
fn a_key_with_many_rows_is_deleted_from_all_indexes_step_by_step() {
    let mut scene = large_log();
    let table = by_two_columns();
    let mut store = populated_store(&mut scene, &table);

    let even = pb::Dimension { index: 0, key: Bytes::from_static(b"even") };
    let body = deletion(&store, pb::DeleteRequest { dimensions: vec![even], ..Default::default() });
    let at = scene.entry(1, 0, body.clone());
    let all_or_none = |store: &Store| {
        let remaining_rows = store.stored(0, b"even").unwrap_or(0);
        assert!([0, ROWS_PER_KEY].contains(&remaining_rows), "{remaining_rows}");
    };

    // Apply one step, and then restart the entry from the beginning.
    assert_eq!(store.apply_step(&scene.log, at, &body, DiskAccess::Wait), Ok(Applied::Partly));
    assert!(store.is_partly_applied() && rows_in_second_index(&store) < 2 * ROWS_PER_KEY);
    store.progress = None;
    assert!(apply_in_steps(&scene, &mut store, &body, at, all_or_none) > 1);

    assert!(!store.is_partly_applied());
    assert_eq!(store.stored(0, b"even").unwrap_or(0), 0);
    assert_eq!(
        (store.stored(0, b"odd"), rows_in_second_index(&store)),
        (Ok(ROWS_PER_KEY), ROWS_PER_KEY)
    );
}

/// Regression test: a step searched over 200 keys, and so delayed the puts to other tables of the shard.
#[test]
fn a_step_of_a_deletion_searches_few_keys_of_another_index() {
    let mut scene = large_log();
    let mut store = Store::new(Arc::new(by_two_columns()));
    put_same_time_rows(&mut scene, &mut store, 0..1000);
    let key = pb::Dimension { index: 0, key: Bytes::from_static(b"a") };
    let body = deletion(&store, pb::DeleteRequest { dimensions: vec![key], ..Default::default() });
    let at = scene.entry(1, 0, body.clone());
    let remaining = std::cell::Cell::new(1000);
    apply_in_steps(&scene, &mut store, &body, at, |store| {
        let removed = remaining.replace(store.rows_in(1)) - store.rows_in(1);
        assert!(removed <= 16, "one step removed the rows of {removed} keys");
    });
    assert_eq!(remaining.get(), 0);
}

/// Regression test: the deletion scanned all rows with the same timestamp for each row that it deleted.
#[test]
fn deleting_rows_with_equal_timestamps_is_not_quadratic() {
    let mut scene = large_log();
    let table = by_two_columns();
    let mut store = Store::new(Arc::new(table.clone()));

    const ROWS: u64 = 10_000;
    let rows: Vec<pb::Row> = (0..ROWS).map(|n| row(&table, "a", &format!("b{n}"), 1)).collect();
    let named = |row: &pb::Row| pb::DeletedRow {
        index: 0,
        key: Bytes::from_static(b"a"),
        ts: Some(1),
        value: row.value.clone(),
    };
    let named = rows.iter().skip(1).map(named).collect();

    let request = pb::PutRequest { rows, ..Default::default() };
    let body = store.encode_put(&request, None, Format::Summed, 0, Level::FIRST).unwrap();
    let at = scene.entry(1, 0, body.clone());
    store.apply(&scene.log, at, &body).unwrap();

    let body = deletion(&store, pb::DeleteRequest { rows: named, ..Default::default() });
    let at = scene.entry(1, 0, body.clone());
    let started = std::time::Instant::now();
    apply_in_steps(&scene, &mut store, &body, at, |_| ());
    assert!(started.elapsed() < std::time::Duration::from_secs(5), "{:?}", started.elapsed());
    assert_eq!((store.stored(0, b"a"), store.stored(1, b"b0")), (Ok(1), Ok(1)));
}

/// Applies a put-if-absent of rows with the key `a`, the time 1 and these numbers. Returns the number of steps.
fn put_same_time_rows(
    scene: &mut LogFixture,
    store: &mut Store,
    numbers: impl Iterator<Item = u64>,
) -> usize {
    let rows = numbers.map(|n| row(store.table(), "a", &format!("b{n}"), 1)).collect();
    let request = pb::PutRequest { rows, if_absent: true, ..Default::default() };
    let body = store.encode_put(&request, None, Format::Summed, 0, Level::KNOWN).unwrap();
    let at = scene.entry(1, 0, body.clone());
    apply_in_steps(scene, store, &body, at, |_| ())
}

/// Regression test: each row was compared with all others of its timestamp, which blocked the tablet for minutes.
#[test]
fn a_put_if_absent_reads_the_rows_with_its_timestamp_once() {
    let mut scene = large_log();
    let mut store = Store::new(Arc::new(by_two_columns()));
    // A step reads at most 8,192 stored values, so few steps mean few reads.
    assert_eq!(put_same_time_rows(&mut scene, &mut store, (0..9000).chain(0..1000)), 5);
    assert_eq!(store.take_skipped_rows().pop(), Some(9000..10_000));
    store.same_time_rows = None;
    assert_eq!(put_same_time_rows(&mut scene, &mut store, 8000..10_000), 3);
    assert_eq!(store.take_skipped_rows().pop(), Some(0..1000));
    assert_eq!(store.stored(0, b"a"), Ok(10_000));
}

#[test]
fn reads_wait_while_a_short_put_searches_for_duplicates() {
    let mut scene = large_log();
    let table = by_two_columns();
    let mut store = Store::new(Arc::new(table.clone()));
    put_same_time_rows(&mut scene, &mut store, 0..5000);
    store.same_time_rows = None;
    let rows = vec![row(&table, "other", "b", 1), row(&table, "a", "b", 1)];
    let request = pb::PutRequest { rows, if_absent: true, ..Default::default() };
    let body = store.encode_put(&request, None, Format::Summed, 0, Level::KNOWN).unwrap();
    let at = scene.entry(1, 0, body.clone());
    let is_atomic =
        |store: &Store| assert_eq!(store.is_put_interrupted(), store.is_partly_applied());
    assert_eq!(apply_in_steps(&scene, &mut store, &body, at, is_atomic), 2);
}

#[test]
fn a_row_that_expires_during_a_put_if_absent_is_stored_again() {
    let mut table = by_two_columns();
    table.indexes[0].ttl = Ttl { kind: TtlKind::Latest, abs: 0, lat: 20 };
    let mut scene = large_log();
    let mut store = Store::new(Arc::new(table));
    put_same_time_rows(&mut scene, &mut store, (0..30).chain([25, 0]));
    assert_eq!(store.take_skipped_rows().pop(), Some(30..31));
}

#[test]
fn a_range_of_time_is_deleted_from_many_keys_step_by_step() {
    let mut scene = large_log();
    let table = by_two_columns();
    let mut store = Store::new(Arc::new(table.clone()));

    const KEYS: u64 = 3000;
    let row = |n: u64| row(&table, &format!("a{}", n % KEYS), "b", 1 + n / KEYS);
    let request = pb::PutRequest { rows: (0..2 * KEYS).map(row).collect(), ..Default::default() };
    let body = store.encode_put(&request, None, Format::Summed, 0, Level::FIRST).unwrap();
    let at = scene.entry(1, 0, body.clone());
    store.apply(&scene.log, at, &body).unwrap();

    // Delete the newer of the two rows of each key.
    let newer = pb::DeleteRequest { ts: Some(2), end_ts: Some(1), ..Default::default() };
    let body = deletion(&store, newer);
    let at = scene.entry(1, 0, body.clone());
    assert!(apply_in_steps(&scene, &mut store, &body, at, |_| ()) > 1);

    assert_eq!((store.keys(), store.records(), store.stored(1, b"b")), (KEYS, KEYS, Ok(KEYS)));
    let old = store.find_range(&scene.log, 0, b"a17", Range::default(), 0);
    let times: Vec<u64> = old.unwrap().read().unwrap().rows.iter().map(|(ts, _)| *ts).collect();
    assert_eq!(times, [1]);
}

/// Regression test: every step validated the whole entry, and then skipped the finished items.
#[test]
fn the_steps_of_a_long_entry_decode_each_item_only_a_few_times() {
    const ITEMS: usize = 30_000;
    let mut scene = large_log();
    let table = by_two_columns();
    let mut store = Store::new(Arc::new(table.clone()));
    let rows: Vec<pb::Row> = (0..ITEMS).map(|n| row(&table, &format!("a{n}"), "b", 1)).collect();
    let named = |row: &pb::Row| pb::DeletedRow {
        index: 0,
        key: row.dimensions[0].key.clone(),
        ts: Some(1),
        value: row.value.clone(),
    };
    let delete = pb::DeleteRequest { rows: rows.iter().map(named).collect(), ..Default::default() };
    let put = pb::PutRequest { rows, ..Default::default() };
    let put = store.encode_put(&put, None, Format::Summed, 0, Level::KNOWN).unwrap();

    for (body, rows_left) in [(put, ITEMS as u64), (deletion(&store, delete), 0)] {
        let at = scene.entry(1, 0, body.clone());
        ITEMS_READ.set(0);

        assert!(apply_in_steps(&scene, &mut store, &body, at, |_| ()) > 10);

        assert!(ITEMS_READ.get() < 12 * ITEMS, "{}", ITEMS_READ.get());
        assert_eq!(store.rows_in(0), rows_left);
    }
}

/// Regression test: one step read every value of the key, under the lock of the shard.
#[test]
fn rows_without_a_timestamp_are_searched_step_by_step() {
    const ROWS: u64 = 40_000;
    let mut scene = large_log();
    let table = by_two_columns();
    let mut store = Store::new(Arc::new(table.clone()));
    let row = |n: u64| row(&table, "a", &format!("b{}", n % 4), 1 + n);
    let put = pb::PutRequest { rows: (0..ROWS).map(row).collect(), ..Default::default() };
    let body = store.encode_put(&put, None, Format::Summed, 0, Level::KNOWN).unwrap();
    let at = scene.entry(1, 0, body.clone());
    apply_in_steps(&scene, &mut store, &body, at, |_| ());

    let named = pb::DeletedRow { index: 0, key: "a".into(), ts: None, value: row(0).value };
    let body = deletion(&store, pb::DeleteRequest { rows: vec![named], ..Default::default() });
    let at = scene.entry(1, 0, body.clone());
    VALUES_READ.set(0);
    apply_in_steps(&scene, &mut store, &body, at, |_| {
        assert!(VALUES_READ.replace(0) < ROWS as usize / 2);
    });

    assert_eq!(store.stored(0, b"a"), Ok(ROWS / 4 * 3));
}

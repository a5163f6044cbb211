//! Tests of tables with `replace=time`.

use stela_types::schema::{Added, Replace};

use super::*;

/// Returns a table of sensor readings, indexed by sensor, by city and, if `added` is set, by number.
fn readings(latest: u64, added: bool) -> Table {
    let column = |name: &str, kind| Column { name: name.into(), kind, not_null: true };
    let index = |name: &str, lat| {
        let ttl = Ttl { kind: TtlKind::Latest, abs: 0, lat };
        schema::Index { ttl, ..schema::Index::new(name, &[name]) }
    };
    let mut indexes = vec![index("sensor", 0), index("city", latest)];
    if added {
        let added = Added { version: 1, filling: true };
        indexes.push(schema::Index { added, ..index("n", 0) });
    }
    Table {
        columns: vec![
            column("sensor", ColumnType::Varchar),
            column("city", ColumnType::Varchar),
            column("n", ColumnType::BigInt),
        ],
        indexes,
        partition_num: 1,
        options: schema::Options { replace: Replace::Time, ..schema::Options::default() },
        ..schemaless_table()
    }
}

/// Builds a reading with its keys for the given indexes.
fn reading(
    table: &Table,
    (sensor, city, n): (&str, &str, i64),
    time: u64,
    index_numbers: &[u32],
) -> pb::Row {
    let values = [Value::Varchar(sensor.into()), Value::Varchar(city.into()), Value::BigInt(n)];
    let dimension = |index: &u32| {
        let key = table.key(&table.indexes[*index as usize], &values);
        pb::Dimension { index: *index, key }
    };
    let value = row::encode(&table.columns, &values).unwrap().into();
    pb::Row { time, dimensions: index_numbers.iter().map(dimension).collect(), value }
}

struct Readings {
    scene: LogFixture,
    table: Table,
    store: Store,
}

impl Readings {
    fn new(table: Table) -> Self {
        Self { scene: LogFixture::new(), store: Store::new(Arc::new(table.clone())), table }
    }

    fn apply_put(&mut self, request: &pb::PutRequest) -> Applied {
        let body = self.store.encode_put(request, None, Format::Summed, 0, Level::KNOWN).unwrap();
        let at = self.scene.entry(1, 0, body.clone());
        self.store.apply(&self.scene.log, at, &body).unwrap()
    }

    fn put(&mut self, rows: &[((&str, &str, i64), u64)]) -> Applied {
        let row = |(row, time): &(_, u64)| reading(&self.table, *row, *time, &[0, 1]);
        let rows = rows.iter().map(row).collect();
        self.apply_put(&pb::PutRequest { rows, ..Default::default() })
    }

    /// Returns the timestamp and number of each row of a key, newest first.
    fn rows(&self, index: u32, key: &str) -> Vec<(u64, i64)> {
        let range = Range { bytes: 1 << 20, ..Range::default() };
        let page = self.store.scan(&self.scene.log, index, key.as_bytes(), range, 0).unwrap();
        let number = |value: &[u8]| match row::decode(&self.table.columns, value).unwrap()[2] {
            Value::BigInt(n) => n,
            _ => panic!("not a reading"),
        };
        page.rows.into_iter().map(|(ts, value)| (ts, number(&value))).collect()
    }

    /// Asserts that a store rebuilt from the log alone has the same rows.
    fn assert_replay_matches(&self) {
        let again = self.scene.store(self.table.clone());
        let mut loaded = self.scene.loaded();
        let pending = vec![PendingLoad::new(KEY, Arc::new(self.table.clone()), &mut loaded)];
        let mut store = None;
        load_group(
            pending,
            &self.scene.log,
            || true,
            |_, _, ready: LoadedStore| store = Some(ready.store),
        );
        let others = [again, store.unwrap()];
        for at in 0..u32::try_from(self.table.indexes.len()).unwrap() {
            if self.store.check_index(at).is_err() {
                continue;
            }
            let all = |store: &Store| store.traverse(&self.scene.log, at, 0, b"", 0).unwrap();
            others.iter().for_each(|other| assert_eq!(all(other), all(&self.store)));
        }
    }
}

#[test]
fn corrected_reading_replaces_the_original() {
    let mut readings = Readings::new(readings(0, false));
    readings.put(&[(("a", "Rome", 1), 5), (("b", "Rome", 2), 5), (("a", "Rome", 3), 6)]);

    // The reading of another sensor with the same city and timestamp is kept.
    readings.put(&[(("a", "Rome", 4), 5)]);
    assert_eq!(readings.rows(0, "a"), [(6, 3), (5, 4)]);
    assert_eq!(readings.rows(1, "Rome"), [(6, 3), (5, 4), (5, 2)]);

    // The correction moves the sensor to another city.
    readings.put(&[(("a", "Oslo", 5), 5)]);
    assert_eq!(readings.rows(1, "Rome"), [(6, 3), (5, 2)]);
    assert_eq!(readings.rows(1, "Oslo"), [(5, 5)]);

    // Rows of one request replace each other as well.
    readings.put(&[(("a", "Rome", 6), 5), (("a", "Oslo", 7), 5), (("c", "Oslo", 8), 5)]);
    assert_eq!(
        (readings.rows(0, "a"), readings.rows(0, "c")),
        (vec![(6, 3), (5, 7)], vec![(5, 8)])
    );
    assert_eq!(readings.rows(1, "Rome"), [(6, 3), (5, 2)]);
    assert_eq!(readings.rows(1, "Oslo"), [(5, 8), (5, 7)]);
    assert_eq!((readings.store.records(), readings.store.keys()), (4, 3));
    readings.assert_replay_matches();
}

#[test]
fn moving_a_row_to_another_key_does_not_resurrect_expired_rows() {
    let mut readings = Readings::new(readings(2, false));
    for ts in 1..=4 {
        readings.put(&[(("a", "Rome", 0), ts)]);
    }
    readings.put(&[(("a", "Oslo", 1), 4)]);
    assert_eq!(readings.rows(1, "Rome"), [(3, 0)]);
    assert_eq!(readings.rows(0, "a"), [(4, 1), (3, 0), (2, 0), (1, 0)]);
    readings.assert_replay_matches();
}

#[test]
fn many_rows_are_replaced_step_by_step() {
    let mut readings = Readings::new(readings(0, false));
    let rows: Vec<_> = (0..1000).map(|n| (("a", "Rome", n), 1 + n as u64 % 500)).collect();
    let rows = rows.iter().map(|(row, time)| reading(&readings.table, *row, *time, &[0, 1]));
    let request = pb::PutRequest { rows: rows.collect(), ..Default::default() };
    let body = readings.store.encode_put(&request, None, Format::Summed, 0, Level::KNOWN).unwrap();
    let at = readings.scene.entry(1, 0, body.clone());
    assert_eq!(
        readings.store.apply_step(&readings.scene.log, at, &body, DiskAccess::Wait),
        Ok(Applied::Partly)
    );
    assert_eq!(readings.store.apply(&readings.scene.log, at, &body), Ok(Applied::Done));
    assert_eq!(readings.rows(1, "Rome").len(), 500);
    assert_eq!(readings.rows(0, "a")[..2], [(500, 999), (499, 998)]);
    readings.assert_replay_matches();
}

#[test]
fn conditional_puts_check_the_current_row() {
    let mut readings = Readings::new(readings(0, false));
    let table = readings.table.clone();
    let row = |n| reading(&table, ("a", "Rome", n), 5, &[0, 1]);
    readings.put(&[(("a", "Rome", 4), 5)]);

    // A put that is conditional on the newest row also replaces that row.
    let newest = entry::Expected::Row { ts: 5, hash: entry::hash(&row(4).value) };
    let request = pb::PutRequest { rows: vec![row(6)], ..Default::default() };
    for (applied, n) in [(Applied::Done, 6), (Applied::Existed, 6)] {
        let body = readings
            .store
            .encode_put(&request, Some(&newest), Format::Summed, 0, Level::KNOWN)
            .unwrap();
        let at = readings.scene.entry(1, 0, body.clone());
        assert_eq!(readings.store.apply(&readings.scene.log, at, &body), Ok(applied));
        assert_eq!(readings.rows(0, "a"), [(5, n)]);
    }

    // An identical row is not stored again, but a row with a different value replaces the existing one.
    let absent = |n| pb::PutRequest { rows: vec![row(n)], if_absent: true, ..Default::default() };
    assert_eq!(readings.apply_put(&absent(6)), Applied::Existed);
    assert_eq!(readings.apply_put(&absent(7)), Applied::Done);
    assert_eq!(readings.rows(1, "Rome"), [(5, 7)]);
    readings.assert_replay_matches();
}

/// The backfill reads a row, and the row is replaced before the backfill writes it to the new index.
#[test]
fn backfill_does_not_resurrect_a_replaced_row() {
    let mut readings = Readings::new(readings(0, true));
    let table = readings.table.clone();
    let filled = |n, filling| pb::PutRequest {
        rows: vec![reading(&table, ("a", "Rome", n), 5, &[2])],
        if_absent: true,
        filling,
        ..Default::default()
    };

    // Some clients send the key for the new index separately, and it may arrive first. The leader adds that key to the
    // put with the other keys.
    assert_eq!(readings.apply_put(&filled(1, false)), Applied::Existed);
    readings.put(&[(("a", "Rome", 1), 5)]);
    assert_eq!(readings.apply_put(&filled(1, true)), Applied::Existed);

    readings.put(&[(("a", "Rome", 2), 5)]);
    for filling in [true, false] {
        assert_eq!(readings.apply_put(&filled(1, filling)), Applied::Existed);
        assert_eq!(readings.apply_put(&filled(2, filling)), Applied::Existed);
    }

    readings.table.indexes[2].added.filling = false;
    readings.store.set_table(Arc::new(readings.table.clone()));
    assert_eq!((readings.rows(2, "1"), readings.rows(2, "2")), (vec![], vec![(5, 2)]));
    readings.assert_replay_matches();
}

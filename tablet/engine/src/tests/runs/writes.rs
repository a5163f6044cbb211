//! The random writes and schema changes of a history. Values come from small sets, so that equal timestamps and
//! identical rows are common.

use stela_types::schema::Added;

use super::*;
use crate::entry::Expected;
use crate::format::RUNS_LEVEL;

const MAX_INDEXES: usize = 5;
/// The number of distinct keys in ordinary puts.
const HOT_KEYS: u32 = 5;

pub(super) fn initial_schema(kind: TableKind) -> Table {
    let column = |(name, kind): (&str, _)| Column { name: name.into(), kind, not_null: false };
    let columns = [
        ("a", ColumnType::Varchar),
        ("b", ColumnType::Varchar),
        ("t", ColumnType::Timestamp),
        ("n", ColumnType::Int),
        ("x", ColumnType::Double),
    ];
    let ts = (kind == TableKind::Plain).then(|| "t".into());
    let indexes = vec![
        schema::Index::new("a", &["a"]),
        schema::Index { ts, ..schema::Index::new("b", &["b"]) },
        schema::Index::new("ab", &["a", "b"]),
    ];
    let replace = if kind == TableKind::Replacing { Replace::Time } else { Replace::Nothing };
    let options = schema::Options { replace, ..schema::Options::default() };
    let columns = columns.map(column).into();
    Table { columns, indexes, options, partition_num: 1, ..schemaless_table() }
}

impl History<'_> {
    /// Returns a recent timestamp, or rarely 0.
    pub(super) fn time(&mut self) -> u64 {
        match self.rng.random_range(0..40) {
            0 => 0,
            1..10 => self.now - self.rng.random_range(0..16 * MINUTE_MS),
            _ => self.now - self.rng.random_range(0..16) * MINUTE_MS,
        }
    }

    /// Returns a row that was put before, usually a recent one.
    fn earlier_row(&mut self) -> pb::Row {
        let window = self.pick(&[10, 100, usize::MAX]).min(self.rows.len());
        self.rows[self.rows.len() - self.rng.random_range(1..=window)].clone()
    }

    /// Returns an index that is not deleted, and a key that was put into it.
    pub(super) fn earlier_key(&mut self) -> pb::Dimension {
        let row = self.earlier_row();
        let dimension = self.pick(&row.dimensions);
        let is_deleted = self.schema.indexes[dimension.index as usize].deleted;
        if is_deleted { row.dimensions[0].clone() } else { dimension }
    }

    fn value(&mut self, kind: ColumnType) -> Value {
        let small = self.rng.random_range(-1..3i16);
        match kind {
            _ if self.rng.random_ratio(1, 6) => Value::Null,
            ColumnType::Int => Value::Int(small.into()),
            ColumnType::Double => {
                Value::Double(f64::from(small) * self.pick(&[0.25, 0.1, 1.0 / 3.0]))
            }
            ColumnType::Float => Value::Float(f32::from(small) / 2.0),
            ColumnType::Bool => Value::Bool(small > 0),
            ColumnType::BigInt => Value::BigInt(i64::from(small) << 40),
            _ => Value::Varchar("text".repeat(self.pick(&[0, 1, 2, 100]))),
        }
    }

    /// Builds a row whose first column has one of `keys` values.
    pub(super) fn new_row(&mut self, keys: u32) -> pb::Row {
        let mut values = vec![
            Value::Varchar(format!("a{}", self.rng.random_range(0..keys))),
            Value::Varchar(format!("b{}", self.rng.random_range(0..HOT_KEYS))),
            Value::Timestamp(self.time().try_into().unwrap()),
        ];
        // Some clients do not know of the newest column yet.
        let column_count = self.schema.columns.len() - usize::from(self.rng.random_ratio(1, 8));
        for at in values.len()..column_count {
            values.push(self.value(self.schema.columns[at].kind));
        }
        let dimension = |(at, index): (usize, &schema::Index)| pb::Dimension {
            index: at as u32,
            key: self.schema.key(index, &values),
        };
        let dimensions = self.schema.live_indexes().map(dimension).collect();
        let value = row::encode(&self.schema.columns[..column_count], &values).unwrap().into();
        pb::Row { time: self.time(), dimensions, value }
    }

    /// Returns a new row, a copy of an earlier one, or such a copy with another timestamp.
    fn any_row(&mut self) -> pb::Row {
        match self.rng.random_range(0..8) {
            0..2 if !self.rows.is_empty() => self.earlier_row(),
            2 if !self.rows.is_empty() => pb::Row { time: self.time(), ..self.earlier_row() },
            _ => self.new_row(HOT_KEYS),
        }
    }

    pub(super) fn submit_put(
        &mut self,
        rows: Vec<pb::Row>,
        if_absent: bool,
        expected: Option<&Expected>,
    ) {
        self.rows.extend(rows.iter().cloned());
        let request = pb::PutRequest { rows, if_absent, ..Default::default() };
        let body = self.oracle.encode_put(&request, expected, Format::Summed, self.now, RUNS_LEVEL);
        self.apply(&body.unwrap());
    }

    pub(super) fn put(&mut self) {
        let rows = (0..self.rng.random_range(1..12)).map(|_| self.any_row()).collect();
        self.submit_put(rows, false, None);
    }

    /// Puts enough rows to span several blocks and several steps, under either few or many keys.
    pub(super) fn bulk_put(&mut self) {
        let keys = self.pick(&[1, 2, 2000]);
        let if_absent = self.rng.random_ratio(1, 4);
        let rows = (0..self.rng.random_range(300..800)).map(|_| self.new_row(keys)).collect();
        self.submit_put(rows, if_absent, None);
    }

    pub(super) fn put_if_absent(&mut self) {
        let mut rows: Vec<_> = (0..self.rng.random_range(0..4)).map(|_| self.any_row()).collect();
        rows.push(self.earlier_row());
        // A backfill sends only the key for one index.
        if self.rng.random_ratio(1, 4) {
            let mut row = self.earlier_row();
            row.dimensions = vec![self.pick(&row.dimensions)];
            let request = pb::PutRequest { rows: vec![row], if_absent: true, ..Default::default() };
            let body = self.oracle.encode_put(&request, None, Format::Summed, self.now, RUNS_LEVEL);
            self.apply(&body.unwrap());
        }
        self.submit_put(rows, true, None);
    }

    pub(super) fn put_if_newest(&mut self) {
        let row = pb::Row { time: self.now, ..self.new_row(HOT_KEYS + 2) };
        let newest = self.oracle.get(&self.fixture.log, 0, &row.dimensions[0].key, 0, self.now);
        let expected = match (newest, self.rng.random_range(0..5)) {
            (Ok((ts, _)), 0) => Expected::Row { ts, hash: entry::hash(b"another value") },
            (Ok((ts, value)), 1..4) => Expected::Row { ts, hash: entry::hash(&value) },
            _ => Expected::Nothing,
        };
        self.submit_put(vec![row], false, Some(&expected));
    }

    fn submit_delete(&mut self, request: pb::DeleteRequest) {
        let request = pb::DeleteRequest { only_there: self.rng.random_ratio(1, 4), ..request };
        self.apply(
            &self.oracle.encode_delete(&request, Format::Summed, self.now, RUNS_LEVEL).unwrap(),
        );
    }

    /// Returns a deletion of a time range, which is usually short.
    fn time_range(&mut self) -> pb::DeleteRequest {
        let ts = self.time();
        let end_ts = ts.checked_sub(self.pick(&[0, 1, MINUTE_MS, 3 * MINUTE_MS, u64::MAX]));
        pb::DeleteRequest { ts: Some(ts), end_ts, ..Default::default() }
    }

    pub(super) fn delete_keys(&mut self) {
        let dimensions = (0..self.rng.random_range(1..3)).map(|_| self.earlier_key()).collect();
        let times =
            if self.rng.random_ratio(3, 4) { self.time_range() } else { Default::default() };
        self.submit_delete(pb::DeleteRequest { dimensions, ..times });
    }

    pub(super) fn delete_rows(&mut self) {
        let mut rows = Vec::new();
        for _ in 0..self.rng.random_range(1..4) {
            let row = self.earlier_row();
            let pb::Dimension { index, key } = self.pick(&row.dimensions);
            let ts = self.rng.random_bool(0.7).then_some(row.time);
            rows.push(pb::DeletedRow { index, key, ts, value: row.value });
        }
        self.submit_delete(pb::DeleteRequest { rows, ..Default::default() });
    }

    /// Deletes a time range from all keys.
    pub(super) fn delete_times(&mut self) {
        let names: Vec<_> = self.schema.live_indexes().map(|(_, it)| it.ts.clone()).collect();
        let ts_name = self.pick(&names).unwrap_or_default();
        let times = self.time_range();
        self.submit_delete(pb::DeleteRequest { ts_name, ..times });
    }

    /// Lets one store lead a sweep, after which neither may find anything to remove.
    pub(super) fn expire(&mut self) {
        let leader = if self.rng.random() { &self.subject } else { &self.oracle };
        let ranges = expired_ranges(leader, self.now);
        if !ranges.is_empty() {
            let mut writer = entry::Writer::expiry(self.now);
            ranges.iter().for_each(|range| writer.expiry_range(range));
            self.apply(&writer.finish());
        }
        assert_eq!(expired_ranges(&self.oracle, self.now), []);
        assert_eq!(expired_ranges(&self.subject, self.now), []);
    }

    pub(super) fn change_ttl(&mut self) {
        use TtlKind::{AbsAndLat, AbsOrLat, Absolute, Latest};
        let kind = self.pick(&[Absolute, Latest, AbsAndLat, AbsOrLat]);
        let abs = if kind == Latest { 0 } else { self.pick(&[0, 3, 10, 14]) };
        let lat = if kind == Absolute { 0 } else { self.pick(&[0, 1, 5, 30, 300]) };
        let index = self.rng.random_range(0..self.schema.indexes.len());
        self.schema.indexes[index].ttl = Ttl { kind, abs, lat };
        self.publish_schema();
    }

    /// Adds a column, adds an index, or deletes an index other than the first.
    pub(super) fn change_schema(&mut self) {
        use ColumnType::{BigInt, Bool, Float, Varchar};

        let columns = self.schema.columns.len();
        let indexes = self.schema.indexes.len();
        match self.rng.random_range(0..5) {
            0..2 if indexes < MAX_INDEXES => {
                let index = self.schema.indexes[self.rng.random_range(0..indexes)].clone();
                let name = format!("i{indexes}");
                let added = Added { version: 1, filling: false };
                self.schema.indexes.push(schema::Index { name, added, deleted: false, ..index });
            }
            2 => self.schema.indexes[self.rng.random_range(1..indexes)].deleted = true,
            _ => {
                let kind = self.pick(&[Varchar, Float, Bool, BigInt]);
                self.schema.columns.push(Column {
                    name: format!("c{columns}"),
                    kind,
                    not_null: false,
                });
            }
        }
        self.publish_schema();

        let purge = self.oracle.purge_deleted_indexes_entry(self.now);
        if self.rules.is_none() {
            assert_eq!(self.subject.purge_deleted_indexes_entry(self.now), purge);
        }
        if let Some(purge) = purge.filter(|_| self.rng.random()) {
            self.apply(&purge);
        }
    }

    pub(super) fn publish_schema(&mut self) {
        let mut table = self.schema.clone();
        if self.kind == TableKind::Schemaless {
            table.columns.clear();
            table.indexes.iter_mut().for_each(|index| index.columns.clear());
        }
        self.oracle.set_table(Arc::new(table));
        self.subject.set_table(self.oracle.table().clone());
    }
}

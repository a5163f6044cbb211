//! Columnar scans, whose results must equal those of a traversal.

use rand::seq::SliceRandom as _;
use stela_query::scan::{
    ColumnBuffers, FULL_BATCH_BYTES, FieldType, MAX_KEYS_PER_REQUEST, Output, Projection,
};
use stela_query::{Condition, RowFilter};

use super::*;
use crate::read::traverse::PageRow;
use crate::rows::error::{ReadFailure, ReadMemory, Unmetered};

/// One output of one row.
#[derive(PartialEq, Debug)]
enum Scanned {
    Value(Value),
    Binary(Vec<u8>),
}

fn scanned(column: &ColumnBuffers, row: usize) -> Scanned {
    match column.kind {
        FieldType::Binary => Scanned::Binary(column.bytes(row).to_vec()),
        FieldType::Column(_) => Scanned::Value(column.value(row)),
    }
}

fn outputs_of(table: &Table, outputs: &[Output], row: &PageRow) -> Vec<Scanned> {
    let values = row::decode(&table.columns, &row.value).unwrap_or_default();
    let select = |output: &Output| match *output {
        Output::Column(position) => Scanned::Value(values[position].clone()),
        Output::Time => Scanned::Value(Value::Timestamp(row.ts.cast_signed())),
        Output::Key => Scanned::Binary(row.key.to_vec()),
        Output::Value => Scanned::Binary(row.value.to_vec()),
    };
    outputs.iter().map(select).collect()
}

impl History<'_> {
    /// Checks a scan with random outputs, keys, bounds and filter.
    pub(super) fn compare_column_scan(&mut self, context: &str) {
        let table = self.oracle.table().clone();
        let mut outputs: Vec<_> = (0..table.columns.len()).map(Output::Column).collect();
        outputs.extend([Output::Key, Output::Time]);
        outputs.extend((!table.has_schema()).then_some(Output::Value));
        outputs.retain(|_| self.rng.random_ratio(2, 3));
        outputs.shuffle(&mut self.rng);

        let filter = self.pick(&["n > 1", "x <= 0.25", "b = 'b1'", "n is null or a != 'a0'"]);
        let has_filter = table.has_schema() && self.rng.random_bool(0.5);
        let pb::Dimension { index, key } = self.earlier_key();
        let keys = vec![self.earlier_key().key, "absent".into(), key];
        let a = self.time();
        let b = self.time();
        let request = pb::ScanColumnsRequest {
            index,
            keys: self.pick(&[Vec::new(), keys]),
            start: self.pick(&[0, a.min(b)]),
            end: self.pick(&[None, Some(a.max(b))]),
            limit: self.pick(&[0, 7, 100]),
            ..Default::default()
        };
        self.compare_scan(request, &outputs, has_filter.then_some(filter), context);
    }

    pub(super) fn compare_scan(
        &self,
        mut request: pb::ScanColumnsRequest,
        outputs: &[Output],
        filter: Option<&str>,
        context: &str,
    ) {
        let table = self.oracle.table();
        let condition = filter.map(|text| Condition::parse(text, &table.columns).unwrap());
        let filter = condition.map(|condition| RowFilter::new(condition, table.clone()).unwrap());
        let projection = Projection::new(table.clone(), outputs.to_vec(), filter).unwrap();
        request.projection = Some(projection.to_wire());

        let mut rows = self.traverse(&[&self.oracle], request.index, PageRequest::default());
        rows.retain(|row| row.ts >= request.start && request.end.is_none_or(|end| row.ts < end));
        rows.retain(|row| projection.filter().is_none_or(|filter| filter.passes(&row.value)));
        if !request.keys.is_empty() {
            let all_rows = std::mem::take(&mut rows);
            for key in &request.keys {
                rows.extend(all_rows.iter().filter(|row| row.key == *key).cloned());
            }
        }
        let expected: Vec<_> = rows.iter().map(|row| outputs_of(table, outputs, row)).collect();

        let rows = self.scan_batches(&projection, request.clone());
        let first_difference = rows.iter().zip(&expected).find(|(a, b)| a != b);
        assert_eq!((first_difference, rows.len()), (None, expected.len()), "{context} {request:?}");
    }

    /// Reads a scan to its end. Every third batch comes from the oracle, which stores its rows differently.
    fn scan_batches(
        &self,
        projection: &Projection,
        mut request: pb::ScanColumnsRequest,
    ) -> Vec<Vec<Scanned>> {
        let mut rows = Vec::new();
        for store in [&self.subject, &self.subject, &self.oracle].into_iter().cycle() {
            let view = store.view_scan(&request, false, self.now).unwrap();
            let (reply, _) = view.read(&self.fixture.log, &Unmetered).unwrap();
            assert!(request.limit == 0 || reply.rows <= request.limit);

            let columns = projection.decode_columns(reply.columns, reply.rows).unwrap();
            for row in 0..reply.rows as usize {
                rows.push(columns.iter().map(|column| scanned(column, row)).collect());
            }

            request.keys.drain(..reply.finished_keys as usize);
            if request.keys.is_empty() && reply.cursor.is_empty() {
                break;
            }
            assert!(
                reply.finished_keys > 0 || reply.cursor != request.cursor,
                "a scan must advance"
            );
            request.cursor = reply.cursor;
        }
        rows
    }
}

struct LimitedMemory(usize);

impl ReadMemory for LimitedMemory {
    fn ensure(&self, bytes: usize) -> Result<(), ReadFailure> {
        if bytes <= self.0 { Ok(()) } else { Err(ReadFailure::NeedsMemory(bytes)) }
    }
}

#[test]
fn batch_is_bounded_in_size_memory_and_keys() {
    let mut fixture = LogFixture::new();
    let value = "x".repeat(FULL_BATCH_BYTES / 16);
    for time in 0..20 {
        fixture.put(1, 0, "key", time, &value);
    }
    let store = fixture.store(schemaless_table());
    let projection = Projection::new(store.table().clone(), vec![Output::Value], None).unwrap();
    let mut request =
        pb::ScanColumnsRequest { projection: Some(projection.to_wire()), ..Default::default() };

    let view = store.view_scan(&request, false, 0).unwrap();
    let read_within = |bytes| view.read(&fixture.log, &LimitedMemory(bytes));
    assert_eq!(read_within(4 * FULL_BATCH_BYTES).unwrap().0.rows, 16);
    assert!(matches!(read_within(FULL_BATCH_BYTES), Err(ReadFailure::NeedsMemory(_))));

    request.keys = vec!["key".into(); MAX_KEYS_PER_REQUEST + 1];
    assert_eq!(store.view_scan(&request, false, 0).unwrap_err().code, Code::InvalidParameter);
}

#[test]
fn a_lookup_is_charged_for_the_values_that_it_does_not_return() {
    let mut fixture = LogFixture::new();
    fixture.put(1, 0, "key", 1, &"x".repeat(100_000));
    let store = fixture.store(schemaless_table());
    let projection = Projection::new(store.table().clone(), vec![Output::Time], None).unwrap();

    let read = |limit| {
        let request = pb::ScanColumnsRequest {
            projection: Some(projection.to_wire()),
            keys: vec!["key".into()],
            limit,
            ..Default::default()
        };
        let view = store.view_scan(&request, false, 0).unwrap();
        view.read(&fixture.log, &LimitedMemory(50_000))
    };
    assert!(matches!(read(256), Err(ReadFailure::NeedsMemory(_))));
    assert!(read(257).is_ok());
    assert!(read(0).is_ok());
}

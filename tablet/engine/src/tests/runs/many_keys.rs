//! Queries over runs with so many keys that whole blocks are added to a page without visiting their keys.

use stela_query::scan::Output;
use stela_query::{Function, QueryText};

use super::*;
use crate::read::aggregate::QueryRange;

const KEYS: u32 = 20_000;

impl History<'_> {
    fn put_rows(&mut self, count: usize, keys: u32) {
        let rows: Vec<_> = (0..count).map(|_| self.new_row(keys)).collect();
        rows.chunks(500).for_each(|rows| self.submit_put(rows.to_vec(), false, None));
    }

    /// Compares queries whose pages end at the limit on rows, and at the limit on the size of a reply.
    fn compare_table_queries(&self, context: &str) {
        for (aggregates, by, concurrent_writes) in
            [(1, "b", true), (1, "b", false), (8, "a", false)]
        {
            let mut text = QueryText::default();
            text.by.push(by.into());
            text.aggregates.push((Function::Count, None));
            let functions = [Function::Sum, Function::Avg, Function::Min, Function::Max];
            let of_columns = ["n", "x"].iter().flat_map(|column| {
                functions.iter().map(|function| (*function, Some(column.to_string())))
            });
            text.aggregates.extend(of_columns.take(aggregates));
            let query = text.to_query(&self.schema.columns, None).unwrap();
            let range = QueryRange { concurrent_writes, ..QueryRange::default() };
            self.compare_query(0, &query, range, context);
        }
    }
}

#[test]
fn skipped_keys_are_aggregated_exactly_once() {
    let mut coverage = Coverage::default();
    let mut history = History::new(TableKind::Plain, 1, &mut coverage);
    history.schema.indexes[0].ttl = Ttl::default();
    history.publish_schema();

    history.put_rows(24_000, KEYS);
    history.put_rows(1000, 2);
    history.flush();
    history.compare_table_queries("one run");

    history.put_rows(6, 2 * KEYS);
    history.flush();
    history.put_rows(6, 2 * KEYS);
    (0..6).for_each(|_| history.delete_rows());
    history.compare_table_queries("a few keys in a second run and the memtable, and dead rows");

    let request = pb::ScanColumnsRequest { limit: 3000, ..Default::default() };
    history.compare_scan(
        request,
        &[Output::Key, Output::Column(3)],
        None,
        "batches end among skipped keys",
    );
}

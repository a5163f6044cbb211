//! Tests that the cost of a write does not grow with the rows that share its key and timestamp.

use stela_types::schema::Replace;

use super::runs::create_run;
use super::*;

/// The number of rows with the same shop and day, and the number of them that are written again, one per entry.
const PRODUCTS: i64 = 10_000;
const WRITES: i64 = 200;
const DAY: u64 = 5;
const BY_PRODUCT: u32 = 0;
const BY_SHOP: u32 = 1;

/// The prices of one shop on one day, indexed by product and by shop.
struct Prices {
    fixture: LogFixture,
    store: Store,
    _run_dir: tempfile::TempDir,
}

impl Prices {
    /// Stores the price 0 for every product. If `is_flushed`, the rows are then in runs.
    fn new(replace: Replace, is_flushed: bool) -> Self {
        let column = |name: &str, kind| Column { name: name.into(), kind, not_null: true };
        let table = Table {
            columns: vec![
                column("product", ColumnType::BigInt),
                column("shop", ColumnType::Varchar),
                column("price", ColumnType::BigInt),
            ],
            indexes: ["product", "shop"].map(|name| schema::Index::new(name, &[name])).into(),
            partition_num: 1,
            options: schema::Options { replace, ..schema::Options::default() },
            ..schemaless_table()
        };
        let dir = tempfile::tempdir().unwrap();
        let (log, _) = open_with(dir.path(), 4 << 20);
        let run_dir = tempfile::tempdir().unwrap();
        let run_path = run_dir.path().to_owned();
        let mut prices = Self {
            fixture: LogFixture { log, dir, entries: vec![], session: (0, 0) },
            store: Store::new(Arc::new(table)),
            _run_dir: run_dir,
        };

        let rows = (0..PRODUCTS).map(|product| prices.row(product, 0)).collect();
        prices.put(rows, false);
        if is_flushed {
            let runs = prices.store.flush(&prices.fixture.log, Level::KNOWN, 0, &mut |fill| {
                create_run(&run_path, rand::random(), fill)
            });
            prices.store.adopt_flushed_runs(runs.unwrap());
        }
        prices
    }

    fn row(&self, product: i64, price: i64) -> pb::Row {
        let table = self.store.table();
        let values = [Value::BigInt(product), Value::Varchar("shop".into()), Value::BigInt(price)];
        let dimension = |index: u32| {
            let key = table.key(&table.indexes[index as usize], &values);
            pb::Dimension { index, key }
        };
        let value = row::encode(&table.columns, &values).unwrap().into();
        pb::Row { time: DAY, dimensions: [BY_PRODUCT, BY_SHOP].map(dimension).into(), value }
    }

    /// Returns a row with only its key for the second index, as a backfill sends it.
    fn row_by_shop(&self, product: i64, price: i64) -> pb::Row {
        let mut row = self.row(product, price);
        row.dimensions.remove(0);
        row
    }

    fn apply(&mut self, body: &Bytes) -> Applied {
        let at = self.fixture.entry(1, 0, body.clone());
        self.store.apply(&self.fixture.log, at, body).unwrap()
    }

    fn put(&mut self, rows: Vec<pb::Row>, if_absent: bool) -> Applied {
        let request = pb::PutRequest { rows, if_absent, ..Default::default() };
        let body = self.store.encode_put(&request, None, Format::Summed, 0, Level::KNOWN).unwrap();
        self.apply(&body)
    }

    fn delete(&mut self, request: &pb::DeleteRequest) {
        let body = self.store.encode_delete(request, Format::Summed, 0, Level::KNOWN).unwrap();
        self.apply(&body);
    }

    /// Returns the product and the price of each row of the shop, the latest insert first.
    fn of_shop(&self) -> Vec<(i64, i64)> {
        let range = Range { bytes: 1 << 30, ..Range::default() };
        let page = self.store.scan(&self.fixture.log, BY_SHOP, b"shop", range, 0).unwrap();
        let columns = &self.store.table().columns;
        let decode = |value: &[u8]| match row::decode(columns, value).unwrap()[..] {
            [Value::BigInt(product), _, Value::BigInt(price)] => (product, price),
            _ => panic!("the row is not a price"),
        };
        page.rows.iter().map(|(_, value)| decode(value)).collect()
    }
}

/// Calls `write` for the oldest products, and asserts that it reads the shop's rows at most once and at most
/// `reads_per_write` values for each product. The shop must then have `expected` in place of these products.
#[track_caller]
fn check(
    replace: Replace,
    reads_per_write: i64,
    write: impl Fn(&mut Prices, i64),
    expected: impl Fn(Vec<(i64, i64)>) -> Vec<(i64, i64)>,
) {
    for is_flushed in [false, true] {
        let mut prices = Prices::new(replace, is_flushed);
        VALUES_READ.set(0);

        (0..WRITES).for_each(|product| write(&mut prices, product));

        let values_read = i64::try_from(VALUES_READ.get()).unwrap();
        // The first write reads the shop's rows in three steps, and repeats its own reads in each.
        let expected_reads = PRODUCTS + (WRITES + 2) * reads_per_write;
        assert!(values_read <= expected_reads, "{values_read} values");
        let others = (WRITES..PRODUCTS).rev().map(|product| (product, 0)).collect();
        assert!(prices.of_shop() == expected(others), "flushed: {is_flushed}");
    }
}

/// Returns the written products with a price, the latest insert first.
fn written(price: i64) -> Vec<(i64, i64)> {
    (0..WRITES).rev().map(|product| (product, price)).collect()
}

#[test]
fn a_replacement_does_not_read_the_other_rows() {
    let replace_twice = |prices: &mut Prices, product| {
        prices.put(vec![prices.row(product, 1)], false);
        prices.put(vec![prices.row(product, 2)], false);
    };
    check(Replace::Time, 2, replace_twice, |others| [written(2), others].concat());
}

#[test]
fn a_backfill_of_replacing_rows_does_not_read_the_other_rows() {
    let backfill = |prices: &mut Prices, product| {
        prices.put(vec![prices.row_by_shop(product, 0)], false);
    };
    check(Replace::Time, 2, backfill, |others| [written(0), others].concat());
}

#[test]
fn a_put_if_absent_does_not_read_the_other_rows() {
    let put_thrice = |prices: &mut Prices, product| {
        let mut put = |price| prices.put(vec![prices.row_by_shop(product, price)], true);
        assert_eq!([put(0), put(1), put(1)], [Applied::Existed, Applied::Done, Applied::Existed]);
    };
    check(Replace::Nothing, 2, put_thrice, |others| [written(1), others, written(0)].concat());
}

#[test]
fn a_deletion_of_one_row_does_not_read_the_other_rows() {
    let delete = |prices: &mut Prices, product| {
        let value = prices.row(product, 0).value;
        let row = pb::DeletedRow { index: BY_SHOP, key: "shop".into(), ts: Some(DAY), value };
        prices.delete(&pb::DeleteRequest { rows: vec![row], ..Default::default() });
    };
    check(Replace::Nothing, 0, delete, |others| others);
}

/// The search for a secondary entry begins with a scan, which is limited to 1,024 rows.
#[test]
fn a_deletion_of_a_key_reads_a_bounded_number_of_other_rows() {
    let delete = |prices: &mut Prices, product| {
        let dimensions = vec![prices.row(product, 0).dimensions.remove(0)];
        prices.delete(&pb::DeleteRequest { dimensions, ..Default::default() });
    };
    check(Replace::Nothing, 1025, delete, |others| others);
}

#[test]
fn a_deleted_row_is_absent_although_its_value_is_still_indexed() {
    for is_flushed in [false, true] {
        let mut prices = Prices::new(Replace::Nothing, is_flushed);
        assert_eq!(prices.put(vec![prices.row_by_shop(7, 0)], true), Applied::Existed);
        assert!(prices.store.flushable_bytes() > prices.store.memtable_bytes());

        let dimensions = vec![prices.row(7, 0).dimensions.remove(0)];
        prices.delete(&pb::DeleteRequest { dimensions, ..Default::default() });

        assert_eq!(prices.put(vec![prices.row_by_shop(7, 0)], true), Applied::Done);
    }
}

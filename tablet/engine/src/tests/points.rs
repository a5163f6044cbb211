//! Tests of puts that replace the versions of points.

use pb::MergeMode;
use stela_types::point;

use super::*;

/// A point of the only series and timestamp: its nanoseconds and two fields. The number 0 stands for null.
type Point = [i32; 3];

fn table() -> Table {
    let column = |name: &str| Column { name: name.into(), kind: ColumnType::Int, not_null: false };
    Table {
        columns: [point::SERIES_COLUMN, point::NANOS_COLUMN, "a", "b"].map(column).into(),
        indexes: vec![schema::Index::new("series", &[point::SERIES_COLUMN])],
        ..schemaless_table()
    }
}

fn encode([nanos, a, b]: Point) -> Vec<u8> {
    let values =
        [1, nanos, a, b].map(|number| if number == 0 { Value::Null } else { Value::Int(number) });
    row::encode(&table().columns, &values).unwrap()
}

struct Series {
    fixture: LogFixture,
    store: Store,
}

impl Series {
    fn new() -> Self {
        Self { fixture: LogFixture::new(), store: Store::new(Arc::new(table())) }
    }

    /// Applies a put, which is a plain one without a mode. Returns its result and the positions of the skipped rows.
    fn put(
        &mut self,
        mode: Option<MergeMode>,
        points: &[Point],
        expected: &[Point],
    ) -> (Applied, Vec<u32>) {
        let dimensions = vec![pb::Dimension { index: 0, key: "1".into() }];
        let row = |point: &Point| pb::Row {
            time: 5,
            dimensions: dimensions.clone(),
            value: encode(*point).into(),
        };
        let merge = mode.map(|mode| {
            Box::new(pb::Merge {
                mode: mode.into(),
                layout: point::layout_of(&table()).unwrap().into(),
                expected: expected.iter().map(|old| point::version(&encode(*old))).collect(),
            })
        });
        let request =
            pb::PutRequest { rows: points.iter().map(row).collect(), merge, ..Default::default() };

        let body = self.store.encode_put(&request, None, Format::Summed, 0, Level::KNOWN).unwrap();
        let at = self.fixture.entry(1, 0, body.clone());
        let applied = self.store.apply(&self.fixture.log, at, &body).unwrap();
        (applied, self.store.take_skipped_rows().into_iter().flatten().collect())
    }

    /// Asserts the rows in the order of their writes, also after a replay of the log.
    fn assert_rows(&self, points: &[Point]) {
        for store in [&self.store, &self.fixture.store(table())] {
            let range = Range { bytes: 1 << 20, ..Range::default() };
            let rows = store.scan(&self.fixture.log, 0, b"1", range, 0).unwrap().rows;
            let values: Vec<_> = rows.into_iter().rev().map(|(_, value)| value.to_vec()).collect();
            assert_eq!(values, points.iter().copied().map(encode).collect::<Vec<_>>());
        }
    }
}

#[test]
fn row_replaces_only_the_version_that_its_mode_allows() {
    // Many points of one timestamp are found through a hash index.
    for count in [1, 500] {
        let mut series = Series::new();
        let others: Vec<Point> = (1..=count).map(|nanos| [nanos, 1, 0]).collect();
        assert_eq!(series.put(Some(MergeMode::Covered), &others, &[]), (Applied::Done, vec![]));

        for (mode, new, expected, result) in [
            (MergeMode::Covered, [0, 1, 0], None, [0, 1, 0]),
            (MergeMode::Covered, [0, 2, 0], None, [0, 2, 0]),
            (MergeMode::Covered, [0, 0, 7], None, [0, 2, 0]),
            (MergeMode::Expected, [0, 1, 7], Some([0, 1, 0]), [0, 2, 0]),
            (MergeMode::Expected, [0, 2, 7], None, [0, 2, 0]),
            (MergeMode::Expected, [0, 2, 7], Some([0, 2, 0]), [0, 2, 7]),
            (MergeMode::Any, [0, 3, 0], None, [0, 3, 0]),
        ] {
            let skipped = if new == result { vec![] } else { vec![0] };
            assert_eq!(
                series.put(Some(mode), &[new], expected.as_slice()),
                (Applied::Done, skipped)
            );
            series.assert_rows(&[&others[..], &[result]].concat());
        }
        assert_eq!(series.put(Some(MergeMode::Covered), &others, &[]).0, Applied::Existed);
    }
}

#[test]
fn merge_with_a_deleted_point_is_a_conflict() {
    let mut series = Series::new();
    assert_eq!(
        series.put(Some(MergeMode::Expected), &[[0, 1, 7]], &[[0, 1, 0]]),
        (Applied::Done, vec![0])
    );
}

#[test]
fn only_the_newest_of_several_rows_with_one_identity_is_replaced() {
    let mut series = Series::new();
    series.put(None, &[[0, 1, 0], [0, 2, 0]], &[]);
    assert_eq!(series.put(Some(MergeMode::Covered), &[[0, 3, 0]], &[]).1, [0]);
    series.put(Some(MergeMode::Expected), &[[0, 3, 0]], &[[0, 2, 0]]);
    series.assert_rows(&[[0, 1, 0], [0, 3, 0]]);
}

//! Checks that results match the definition of each aggregate, however the rows are divided among tablets and requests.

use super::{Aggregate, Aggregator, ColumnBatch, Function, Query, QueryResult, QueryText};
use proptest::prelude::*;
use stela_proto::tablet as pb;
use stela_types::row::{Value, encode};
use stela_types::schema::{Column, ColumnType};

fn columns() -> Vec<Column> {
    let column = |name: &str, kind| Column { name: name.into(), kind, not_null: false };
    vec![
        column("n", ColumnType::SmallInt),
        column("x", ColumnType::Double),
        column("room", ColumnType::Varchar),
    ]
}

type Row = (u64, Option<i16>, Option<f64>, Option<String>);

fn values(row: &Row) -> [Value; 3] {
    [
        row.1.map_or(Value::Null, Value::SmallInt),
        row.2.map_or(Value::Null, Value::Double),
        row.3.clone().map_or(Value::Null, Value::Varchar),
    ]
}

fn rows() -> impl Strategy<Value = Vec<Row>> {
    let row = (
        // Multiples of a second are often equal.
        prop_oneof![0..40_000u64, (0..40u64).prop_map(|seconds| seconds * 1000)],
        prop::option::weighted(0.8, any::<i16>()),
        prop::option::weighted(0.8, -1e6..1e6f64),
        prop::option::weighted(0.8, "[a-c]{0,2}"),
    );
    prop::collection::vec(row, 0..60).prop_map(|mut rows| {
        // Sort as an index does: by time descending, then by newest insert.
        rows.sort_by_key(|row| std::cmp::Reverse(row.0));
        rows
    })
}

/// Parses a query from `name=value` pairs separated by `&`.
fn text(words: &str) -> QueryText {
    let mut text = QueryText::default();
    for (word, value) in words.split('&').filter_map(|pair| pair.split_once('=')) {
        text.set(word, value).unwrap();
    }
    text
}

fn every_aggregate() -> String {
    let of_all = ["count", "min", "max", "first", "last", "distinct"]
        .map(|f| format!("{f}=n&{f}=x&{f}=room"));
    let of_numbers =
        ["sum", "avg", "median", "p0", "p12.5", "p100"].map(|f| format!("{f}=n&{f}=x"));
    format!("count=true&{}&{}", of_all.join("&"), of_numbers.join("&"))
}

/// Returns the functions of format level 4, with one result field each.
fn later_aggregates() -> String {
    let of_all =
        ["mode", "top1", "bottom1", "lag1", "lag4"].map(|f| format!("{f}=n&{f}=x&{f}=room"));
    let of_numbers =
        ["variance", "stddev", "var_pop", "stddev_pop", "delta", "increase", "rate", "twa"]
            .map(|f| format!("{f}=n&{f}=x"));
    format!("{}&{}", of_all.join("&"), of_numbers.join("&"))
}

fn percentile(mut numbers: Vec<f64>, part: f64) -> f64 {
    numbers.sort_by(f64::total_cmp);
    let rank = part * (numbers.len() - 1) as f64;
    let low = numbers[rank as usize];
    let high = numbers[rank.ceil() as usize];
    low + (high - low) * rank.fract()
}

/// Runs a query as a client does, with `batch_size` rows per request, and passes the query and the partial aggregates
/// through their wire encoding.
fn run_query(
    words: &str,
    rows: &[Row],
    batch_size: usize,
) -> Result<Vec<(u64, Vec<Value>)>, String> {
    let columns = columns();
    let text = text(words);
    let run = || {
        let query = text.to_query(&columns, None)?;
        let sent = Query::from_wire(&pb::Question::from(&query), &columns).unwrap();

        let mut answer = QueryResult::new(&query, &columns);
        for batch in rows.chunks(batch_size) {
            let mut aggregator = Aggregator::new(&sent, &columns);
            let bytes: Vec<_> =
                batch.iter().map(|row| encode(&columns, &values(row)).unwrap()).collect();
            let timed: Vec<_> =
                batch.iter().zip(&bytes).map(|(row, bytes)| (row.0, &bytes[..])).collect();
            aggregator.add(&timed).unwrap();
            let buckets = Query::encode_partials(aggregator.finish().unwrap()).unwrap();
            answer.merge(query.decode_partials(&buckets, &columns).unwrap())?;
        }

        answer.complete(&text, None, None)?;
        let mut rows = answer.rows().collect::<Result<Vec<_>, _>>()?;
        text.gap_fill(&query)?.map_or(Ok(0), |gap_fill| gap_fill.apply(&mut rows)).map(|_| rows)
    };
    run().map_err(|refusal| refusal.text)
}

/// Computes an aggregate over the rows of a bucket directly from its definition.
fn expected(aggregate: Aggregate, rows: &[&Row]) -> Value {
    let Some(at) = aggregate.column else { return Value::BigInt(rows.len() as i64) };
    if let Function::Lag(n) = aggregate.function {
        return rows.get(n as usize).map_or(Value::Null, |row| values(row)[at].clone());
    }

    let times: Vec<f64> =
        rows.iter().filter(|row| values(row)[at] != Value::Null).map(|row| row.0 as f64).collect();
    let values: Vec<Value> =
        rows.iter().map(|row| values(row)[at].clone()).filter(|v| *v != Value::Null).collect();
    let numbers: Vec<f64> = values
        .iter()
        .filter_map(|v| match v {
            Value::SmallInt(n) => Some(f64::from(*n)),
            Value::Double(x) => Some(*x),
            _ => None,
        })
        .collect();

    let sum: f64 = numbers.iter().sum();
    let order = |a: &Value, b: &Value| match (a, b) {
        (Value::SmallInt(a), Value::SmallInt(b)) => a.cmp(b),
        (Value::Double(a), Value::Double(b)) => a.total_cmp(b),
        (Value::Varchar(a), Value::Varchar(b)) => a.cmp(b),
        _ => unreachable!(),
    };
    let (count, duration) =
        (numbers.len() as f64, times.first().zip(times.last()).map_or(0.0, |(a, b)| a - b));
    let squares: f64 = numbers.iter().map(|x| (x - sum / count).powi(2)).sum();
    let increase: f64 = numbers
        .windows(2)
        .map(|pair| if pair[0] < pair[1] { pair[0] } else { pair[0] - pair[1] })
        .sum();
    let area: f64 = numbers
        .windows(2)
        .zip(times.windows(2))
        .map(|(x, t)| (x[0] + x[1]) * (t[0] - t[1]) / 2.0)
        .sum();

    let double_if = |is_defined: bool, number| is_defined.then_some(Value::Double(number));
    let result = match aggregate.function {
        Function::Count => return Value::BigInt(values.len() as i64),
        Function::Distinct => {
            let different: std::collections::BTreeSet<String> =
                values.iter().map(Value::text).collect();
            return Value::BigInt(different.len() as i64);
        }
        _ if values.is_empty() => None,
        Function::Median => Some(Value::Double(percentile(numbers, 0.5))),
        Function::Percentile(at) => Some(Value::Double(percentile(numbers, f64::from(at) / 1e6))),
        Function::Sum if at == 0 => Some(Value::BigInt(sum as i64)),
        Function::Sum => Some(Value::Double(sum)),
        Function::Avg => Some(Value::Double(sum / numbers.len() as f64)),
        Function::Min | Function::Bottom(_) => values.into_iter().min_by(order),
        Function::Max | Function::Top(_) => values.into_iter().max_by(order),
        Function::First => values.into_iter().last(),
        Function::Last | Function::Lag(_) => values.into_iter().next(),
        Function::Mode | Function::Frequent(_) => {
            let frequency = |value: &Value| values.iter().filter(|other| *other == value).count();
            values.iter().min_by(|a, b| frequency(b).cmp(&frequency(a)).then(order(a, b))).cloned()
        }
        Function::Variance => double_if(count > 1.0, squares / (count - 1.0)),
        Function::Stddev => double_if(count > 1.0, (squares / (count - 1.0)).sqrt()),
        Function::VariancePop => double_if(true, squares / count),
        Function::StddevPop => double_if(true, (squares / count).sqrt()),
        Function::Delta => double_if(count > 1.0, numbers[0] - numbers[numbers.len() - 1]),
        Function::Increase => double_if(count > 1.0, increase),
        Function::Rate => double_if(duration > 0.0, increase * 1000.0 / duration),
        Function::Twa => double_if(duration > 0.0, area / duration),
    };
    result.unwrap_or(Value::Null)
}

fn are_close(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Double(a), Value::Double(b)) => {
            (a - b).abs() <= 1e-9 * (1.0 + a.abs().max(b.abs()))
        }
        _ => a == b,
    }
}

proptest! {
    #[test]
    fn merged_partials_equal_direct_computation(
        rows in rows(), batch_size in 1usize..70, fill in any::<bool>(), grouped in any::<bool>(), window in 1..6u64,
        filtered in any::<bool>(), is_later: bool,
    ) {
        let by = if grouped { "&by=room" } else { "" };
        let condition = if filtered { "&where=n > -20000 or n is null" } else { "" };
        let options = format!("every=3s&window={}s&fill={fill}{condition}{by}", 3 * window);
        let words = format!("{}&{options}", if is_later { later_aggregates() } else { every_aggregate() });
        let actual = run_query(&words, &rows, batch_size).unwrap();

        let matching: Vec<&Row> = rows.iter().filter(|row| !filtered || row.1.is_none_or(|n| n > -20_000)).collect();
        let group = |row: &Row| grouped.then(|| (row.3.is_none(), row.3.clone()));
        let mut buckets = std::collections::BTreeSet::new();
        for row in &matching {
            let (first, last) = if fill { (matching[matching.len() - 1].0, matching[0].0) } else { (row.0, row.0) };
            buckets.extend((first / 3000..=last / 3000).map(|number| (group(row), number)));
        }
        prop_assert_eq!(actual.len(), buckets.len());

        let aggregates = text(&words).to_query(&columns(), None).unwrap().aggregates;
        for ((start, mut values), (room, number)) in actual.into_iter().zip(buckets) {
            prop_assert_eq!(start, number * 3000);
            if let Some((_, room)) = room.clone() {
                prop_assert_eq!(values.remove(0), room.map_or(Value::Null, Value::Varchar));
            }

            let numbers = number.saturating_sub(window - 1)..=number;
            let window_rows = matching.iter().filter(|row| group(row) == room && numbers.contains(&(row.0 / 3000)));
            let window_rows: Vec<&Row> = window_rows.copied().collect();
            for (value, aggregate) in values.iter().zip(&aggregates) {
                let expected = expected(*aggregate, &window_rows);
                prop_assert!(are_close(value, &expected), "{aggregate:?} at {start}: {value:?}, not {expected:?}");
            }
        }
    }

    #[test]
    fn arbitrary_wire_query_is_accepted_or_rejected(
        function in -1..16, wall_clock: Option<(i64, i32)>, column in 0..4u32, millionths in any::<u32>(), comparison in -1..12,
        numbers in prop::collection::vec(any::<Option<i16>>(), 0..40), length in any::<u32>(), unit in 0..3,
        time in any::<u64>(), shift in 0..40,
    ) {
        let scalar = |n: Option<i16>| pb::Scalar { kind: n.map(|n| pb::scalar::Kind::Whole(n.into())) };
        let is_valid = (0..=10).contains(&comparison) && !numbers.contains(&None);
        let values = numbers.into_iter().map(scalar).collect();
        let mut message = pb::Question {
            aggregates: vec![pb::Aggregate { function, column: Some(column), millionths, n: millionths % 200 }],
            condition: Some(pb::Condition { comparison, values, ..Default::default() }),
            zone: "Pacific/Apia".into(),
            ..Default::default()
        };
        prop_assert!(Query::from_wire(&message, &columns()).is_err() || is_valid);
        message.condition = None;
        message.wall_clock = wall_clock.map(|(shift_ms, shift_months)| pb::WallClock { shift_ms, shift_months });
        match unit {
            0 => message.every_ms = length.into(),
            1 => message.every_days = length,
            _ => message.every_months = length,
        }
        if let Ok(query) = Query::from_wire(&message, &columns()) {
            prop_assert!(query.every.bucket_containing(time >> shift).contains(&(time >> shift)));
        }
    }
}

/// Runs a query over these values of the column `x`.
fn aggregate_numbers(words: &str, numbers: &[f64], batch_size: usize) -> Vec<f64> {
    let rows: Vec<Row> = numbers.iter().map(|x| (1, None, Some(*x), None)).collect();
    let values = run_query(words, &rows, batch_size).unwrap().remove(0).1;
    values.iter().map(|value| value.text().parse().unwrap()).collect()
}

#[test]
fn non_finite_numbers_have_defined_results() {
    let about = |numbers: &[f64]| {
        format!("{:?}", aggregate_numbers("sum=x&min=x&max=x&median=x&distinct=x", numbers, 2))
    };
    assert_eq!(about(&[1e308, f64::NAN, -1.0]), "[NaN, -1.0, NaN, 1e308, 3.0]");
    assert_eq!(about(&[1e308, 1e308]), "[inf, 1e308, 1e308, 1e308, 1.0]");
    assert_eq!(
        about(&[f64::NAN, -f64::NAN, f64::INFINITY, 0.0, -0.0]),
        "[NaN, 0.0, NaN, inf, 3.0]"
    );
    assert_eq!(about(&[f64::NEG_INFINITY, 2.0, 4.0, 8.0]), "[-inf, -inf, 8.0, 3.0, 4.0]");
    // Compensated summation preserves the small term.
    assert_eq!(about(&[1e17, 1.0, -1e17]), "[1.0, -1e17, 1e17, 1.0, 3.0]");
}

#[test]
fn sketches_keep_their_error_however_rows_are_divided() {
    let words = "distinct=x&p0=x&p1=x&median=x&p99.9=x&p100=x";
    for (count, of_count, of_value) in
        [(2000, 0.0, 1e-12), (2001, 0.03, 1e-3), (30_000, 0.03, 1e-3)]
    {
        let mut numbers: Vec<f64> = (2..count).map(|n| f64::from(n - 500).powi(3)).collect();
        // Their sum is not finite.
        numbers.extend([f64::MAX, 1.7e308]);

        let estimates = aggregate_numbers(words, &numbers, usize::MAX);
        assert!((estimates[0] / f64::from(count) - 1.0).abs() <= of_count, "{estimates:?}");
        for (estimate, part) in estimates[1..].iter().zip([0.0, 0.01, 0.5, 0.999, 1.0]) {
            let exact = percentile(numbers.clone(), part);
            assert!(
                (estimate / exact - 1.0).abs() <= of_value + 1e-9,
                "{part} of {count}: {estimate}, not {exact}"
            );
        }

        for batch_size in [700, 4500] {
            assert_eq!(aggregate_numbers(words, &numbers, batch_size), estimates);
        }
    }
}

#[test]
fn ranked_values_are_separate_fields_that_end_with_nulls() {
    let rows = [Some(7), None, Some(9), Some(7)].map(|n| (0, n, None, None));
    let expected = [Some(9), Some(7), Some(7), None, Some(7), Some(7), Some(7), Some(9), None];
    let expected = expected.map(|n| n.map_or(Value::Null, Value::SmallInt));
    for batch_size in 1..=4 {
        assert_eq!(
            run_query("top4=n&bottom2=n&frequent3=n", &rows, batch_size),
            Ok(vec![(0, expected.to_vec())])
        );
    }
    let query = text("top2=n&lag2=n").to_query(&columns(), None).unwrap();
    assert_eq!(
        query.result_columns.iter().map(|c| &c.name).collect::<Vec<_>>(),
        ["top1_n", "top2_n", "lag2_n"]
    );
}

#[test]
fn variance_is_accurate_for_large_values_with_a_small_spread() {
    for batch_size in 1..=4 {
        assert_eq!(
            aggregate_numbers("variance=x", &[4.0, 7.0, 13.0, 16.0].map(|x| 1e12 + x), batch_size),
            [30.0]
        );
    }
}

#[test]
fn gaps_are_filled_within_each_group() {
    let rows = [(4000, 5, "b"), (3000, 10, "a"), (0, 0, "a")]
        .map(|(time, n, room)| (time, Some(n), None, Some(room.into())));
    let n = Some;
    let none = None;
    for (method, expected) in [
        ("previous", [n(0), n(0), n(0), n(10), n(10), none, none, none, none, n(5)]),
        ("linear", [n(0), n(3), n(7), n(10), none, none, none, none, none, n(5)]),
        ("-1", [0, -1, -1, 10, -1, -1, -1, -1, -1, 5].map(n)),
    ] {
        let filled = run_query(&format!("max=n&by=room&every=1s&fill={method}"), &rows, 2).unwrap();
        let filled: Vec<Value> = filled.into_iter().map(|(_, values)| values[1].clone()).collect();
        assert_eq!(filled, expected.map(|n| n.map_or(Value::Null, Value::SmallInt)), "{method}");
    }
}

#[test]
fn windows_follow_the_calendar() {
    // Noon of each day from 2026-01-01 on, across a clock change.
    let days = (0..120).rev().map(|day| (1_767_268_800_000 + day * 86_400_000, None, None, None));
    let days: Vec<Row> = days.collect();
    let counts = |words: &str| {
        let rows = run_query(&format!("count=true&zone=Europe/Vienna&{words}"), &days, 50).unwrap();
        rows.iter().map(|(_, values)| values[0].text().parse().unwrap()).collect::<Vec<u32>>()
    };
    assert_eq!(counts("every=1mo&window=2mo"), [31, 59, 59, 61]);
    assert_eq!(counts("every=1mo&window=300000y"), [31, 59, 90, 120]);
    assert_eq!(counts("every=1d&window=1w"), (1..=120).map(|day| day.min(7)).collect::<Vec<_>>());
}

#[test]
fn a_moving_day_has_23_to_25_hours() {
    // Each hour of four days around the clock changes of 2026, from midnight on.
    for (begin, hours) in [(1_774_566_000_000, 95), (1_792_706_400_000, 97)] {
        let rows: Vec<Row> =
            (0..hours).rev().map(|hour| (begin + hour * 3_600_000, None, None, None)).collect();
        for (every, most_off) in [(1, 0), (6, 1), (12, 1)] {
            let words = format!("count=true&zone=Europe/Vienna&every={every}h&window=24h");
            for (start, values) in &run_query(&words, &rows, 50).unwrap()[24 / every..] {
                let count: u32 = values[0].text().parse().unwrap();
                assert!(count.abs_diff(24) <= most_off, "{words}: {count} at {start}");
            }
        }
    }
}

#[test]
fn invalid_or_expensive_queries_are_rejected() {
    let list = |values| format!("count=true&where=n in ({})", vec!["7"; values].join(","));
    let tests = |tests| format!("count=true&where={}", vec!["n = 1"; tests].join(" or "));
    let rows = [2_000_000, 0].map(|time| (time, None, None, Some("x".repeat(1 << 20))));
    for (words, expected) in [
        ("avg=room", "avg needs a column of numbers, and room is a Varchar"),
        ("p99.9=room", "p99_9 needs a column of numbers"),
        ("p101=x", "a percentile must be from 0 to 100"),
        ("top101=x", "the number in top101 must be from 1 to 100"),
        ("lag0=x", "must be from 1 to 100"),
        ("top2=x&top1=x", "the field top1_x twice"),
        ("sum=n&every=1s&fill=0.5", "previous, linear or a constant: '0.5' is not a BigInt"),
        ("count=true&offset=1h", "need 'every'"),
        ("count=true&every=1d&offset=1mo", "is not a length of time"),
        ("count=true&every=1d&origin=noon", "is not a time such as"),
        ("count=true&every=1w&origin=26-02-03", "is not a time such as"),
        ("count=true&every=1mo&origin=2026-01-31", "day 1 to 28"),
        ("max=room&every=1s&fill=previous", "more than 64 MiB"),
        ("min=y", "there is no column 'y'"),
        ("count=true&count=true", "the field count twice"),
        ("every=1h", "must have 1 to 64 aggregates"),
        ("count=true&window=1h", "must be a multiple of 'every'"),
        ("count=true&every=1d&window=1mo", "must be a multiple of 'every'"),
        ("count=true&every=7m&window=1h", "must be a multiple of 'every'"),
        ("count=true&every=1ms&fill=true", "more than 100000 buckets"),
        ("count=true&every=1s&fill=true&by=room", "more than 64 MiB"),
        ("max=room&every=1s&fill=true&window=1h", "more than 64 MiB"),
        (&list(10_001), "10000 values in lists"),
        (&tests(101), "at most 100 comparisons"),
    ] {
        let refusal = run_query(words, &rows, 1).map(drop).unwrap_err();
        assert!(refusal.contains(expected), "{words}: {refusal}");
    }
    assert!(run_query(&list(10_000), &rows, 1).is_ok() && run_query(&tests(100), &rows, 1).is_ok());
}

/// Stores the first `width` columns of the rows in a batch.
fn to_batch(rows: &[Row], width: usize) -> ColumnBatch {
    let mut batch = ColumnBatch::default();
    batch.reset(width);
    batch.times.extend(rows.iter().map(|row| row.0));
    for (at, column) in batch.columns.iter_mut().enumerate() {
        let mut strings = std::collections::HashMap::new();
        for row in rows {
            let stored = match values(row)[at].clone() {
                Value::SmallInt(number) => Some(i64::from(number).cast_unsigned()),
                Value::Double(number) => Some(number.to_bits()),
                Value::Varchar(text) => {
                    Some(*strings.entry(text).or_insert_with_key(|text| column.add_string(text)))
                }
                _ => None,
            };
            column.values.push(stored.unwrap_or_default());
            column.nulls.push(stored.is_none());
        }
        if !column.nulls.contains(&true) {
            column.nulls.clear();
        }
    }
    batch
}

proptest! {
    #[test]
    fn columns_give_the_same_partials_as_rows(mut rows in rows(), has_nulls: bool, step in 1..70usize) {
        if !has_nulls {
            rows.retain(|row| row.1.is_some() && row.2.is_some() && row.3.is_some());
        }

        let columns = columns();
        let bytes: Vec<_> = rows.iter().map(|row| encode(&columns, &values(row)).unwrap()).collect();
        let timed: Vec<_> = rows.iter().zip(&bytes).map(|(row, bytes)| (row.0, &bytes[..])).collect();

        for grouping in ["", "every=10s", "by=room", "by=room&every=10s", "by=n", "by=n&every=10s", "by=x"] {
            let words = format!("count=true&avg=x&sum=n&max=x&first=room&last=n&stddev=x&rate=n&top2=room&lag2=x&mode=n&{grouping}");
            let query = text(&words).to_query(&columns, None).unwrap();
            let (mut by_row, mut by_column) =
                (Aggregator::new(&query, &columns), Aggregator::new(&query, &columns));
            by_row.add(&timed).unwrap();

            let mut batch = to_batch(&rows, query.column_mask().len());
            batch.is_newest_first = step % 2 == 0;
            for start in (0..rows.len()).step_by(step) {
                by_column.add_columns(&mut batch, start..rows.len().min(start + step));
            }

            let [by_row, by_column] =
                [by_row, by_column].map(|done| Query::encode_partials(done.finish().unwrap()).unwrap());
            prop_assert_eq!(by_row, by_column, "{}", words);
        }
    }
}

#[test]
fn the_state_exceeds_the_memory_limit_by_at_most_one_value() {
    const STRING_BYTES: usize = 2 << 20;
    let columns = columns();
    let rows: Vec<Row> =
        (0..4).map(|n| (9 - n, None, None, Some("x".repeat(STRING_BYTES)))).collect();
    let bytes: Vec<_> = rows.iter().map(|row| encode(&columns, &values(row)).unwrap()).collect();
    let timed: Vec<_> = rows.iter().zip(&bytes).map(|(row, bytes)| (row.0, &bytes[..])).collect();
    let lags: Vec<String> = (37..=100).map(|n| format!("lag{n}=room")).collect();
    let query = text(&lags.join("&")).to_query(&columns, None).unwrap();

    let mut by_row = Aggregator::new(&query, &columns);
    by_row.add(&timed).unwrap();
    let mut by_column = Aggregator::new(&query, &columns);
    by_column.add_columns(&mut to_batch(&rows, query.column_mask().len()), 0..rows.len());

    for aggregator in [by_row, by_column] {
        assert!(aggregator.bytes() <= super::memory::MAX_QUERY_BYTES + STRING_BYTES + 100);
        assert_eq!(aggregator.finish().unwrap_err().code, stela_types::code::Code::TooLarge);
    }
}

proptest! {
    #[test]
    fn the_state_stays_within_its_predicted_size(rows in rows(), step in 1..70usize) {
        let columns = columns();
        let bytes: Vec<_> = rows.iter().map(|row| encode(&columns, &values(row)).unwrap()).collect();
        let timed: Vec<_> = rows.iter().zip(&bytes).map(|(row, bytes)| (row.0, &bytes[..])).collect();
        for grouping in ["", "every=10s", "by=room", "by=n&by=room&every=1s"] {
            let words = format!("{}&{}&{grouping}", every_aggregate(), later_aggregates());
            let query = text(&words).to_query(&columns, None).unwrap();
            let mut aggregator = Aggregator::new(&query, &columns);
            for rows in timed.chunks(step) {
                let bound = aggregator.max_bytes_after(rows);
                aggregator.add(rows).unwrap();
                prop_assert!(aggregator.bytes() <= bound, "{}", words);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::with_cases(64)
    })]
    #[test]
    fn packed_buckets_equal_the_messages_and_corruption_causes_no_panic(
        rows in rows().prop_shuffle(),
        position: prop::sample::Index,
        byte: u8,
    ) {
        let columns = columns();
        let bytes: Vec<_> = rows.iter().map(|row| encode(&columns, &values(row)).unwrap()).collect();
        let timed: Vec<_> = rows.iter().zip(&bytes).map(|(row, bytes)| (row.0, &bytes[..])).collect();

        for grouping in ["", "every=3s", "by=room&by=n&every=10s"] {
            let words = format!("count=true&avg=x&sum=n&max=x&first=room&last=n&{grouping}");
            let query = text(&words).to_query(&columns, None).unwrap();
            let aggregator = || {
                let mut aggregator = Aggregator::new(&query, &columns);
                aggregator.add(&timed).unwrap();
                aggregator
            };

            let mut packed = aggregator().finish_packed().unwrap();
            let unpacked = query.unpack_partials(&packed, &columns).unwrap();
            prop_assert!(unpacked.bytes <= query.max_unpacked_bytes(&packed));

            let messages = Query::encode_partials(aggregator().finish().unwrap()).unwrap();
            let counted_rows: u64 = messages.iter().map(|bucket| bucket.parts[0].count).sum();
            prop_assert_eq!(counted_rows, rows.len() as u64);
            prop_assert_eq!(Query::encode_partials(unpacked).unwrap(), messages);

            let position = position.index(packed.len());
            prop_assert!(query.unpack_partials(&packed[..position], &columns).is_err());
            packed[position] = byte;
            _ = query.unpack_partials(&packed, &columns);
        }
    }
}

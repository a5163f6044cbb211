//! Replays generated events against a model of an index: each is served and stored, and training must then agree.

use std::sync::Arc;

use proptest::prelude::*;
use serde_json::{Value as Json, json};
use stela_types::row::{Value, encode};
use stela_types::schema::{Column, ColumnType, Index, Table, TimeUnit};

use super::{Entities, KeyPass, NextRead, Results};
use crate::features::{FeaturePlan, Fetch, Step, WindowPass, nan_to_null};
use crate::{Function, TimedRow};

/// The values of the columns `key`, `at`, `n` and `x`.
type Event = [Value; 4];

/// The rows of one key, and a plan with one window over them.
struct Model {
    plan: FeaturePlan,
    rows: Vec<(u64, Vec<u8>)>,
}

impl Model {
    fn new(unit: TimeUnit, window: &Json) -> Self {
        use ColumnType::{BigInt, Double, Int};
        let columns = [("key", Int), ("at", BigInt), ("n", Int), ("x", Double)]
            .map(|(name, kind)| Column { name: name.into(), kind, not_null: false });
        let index =
            Index { ts: Some("at".into()), time_unit: Some(unit), ..Index::new("key", &["key"]) };
        let table = Arc::new(Table {
            columns: columns.into(),
            indexes: vec![index],
            ..Table::new("events", 1, 1)
        });

        let definition = json!({"table": "events", "current_event": true, "windows": [window]});
        let plan =
            FeaturePlan::new(&definition.to_string().parse().unwrap(), |_| Ok(table.clone()));
        Self { plan: plan.unwrap(), rows: Vec::new() }
    }

    fn store(&mut self, event: &Event) {
        let Value::BigInt(time) = event[1] else { panic!("{event:?} has no time") };
        self.rows.push((time as u64, encode(&self.plan.input.columns, event).unwrap()));
    }

    fn scan(&self, fetch: Fetch) -> impl Iterator<Item = TimedRow<'_>> {
        let rows = self.rows.iter().rev().map(|(time, row)| (*time, &row[..]));
        rows.filter(move |(time, _)| (fetch.oldest..=fetch.newest).contains(time))
    }

    fn serve(&self, mut event: Event) -> Vec<Value> {
        let (source, Step::Windows(windows)) = &self.plan.steps[0] else {
            panic!("the plan has no window")
        };
        event.iter_mut().for_each(nan_to_null);
        let row = self.plan.event_of(&event).unwrap();

        let mut pass =
            WindowPass::new(source, windows, self.plan.time_of(&event).unwrap().unwrap());
        let (page, steps) = pass.steps_for_event(&row);
        steps.into_iter().for_each(|step| pass.run(step, &page).unwrap());
        while let Some(fetch) = pass.next_fetch() {
            let page: Vec<_> = self.scan(fetch).collect();
            pass.steps_for_page(&page).into_iter().for_each(|step| pass.run(step, &page).unwrap());
        }
        pass.finish().unwrap().into_iter().map(|(_, value)| value).collect()
    }

    /// Returns the columns of the training set, and the number of rows that were read.
    fn train(&self, events: &[Event], page_rows: usize) -> (Vec<Vec<Value>>, usize) {
        let column = |(at, column): (usize, &Column)| {
            (column.name.clone(), events.iter().map(|event| event[at].clone()).collect())
        };
        let given = self.plan.input.columns.iter().enumerate().map(column).collect();
        let entities = Entities::new(&self.plan, given).unwrap();
        let mut results = Results::new(&self.plan, &entities);

        let (source, step) = &self.plan.steps[0];
        let mut pass = KeyPass::new(source, step, &entities, &Vec::from_iter(0..events.len()));
        let mut read_rows = 0;
        while let Some(fetch) = pass.next_fetch() {
            let mut scan = self.scan(fetch).peekable();
            let mut next = NextRead::Page;
            while next == NextRead::Page {
                let page: Vec<_> = scan.by_ref().take(page_rows).collect();
                read_rows += page.len();
                next = pass.add_page(page, scan.peek().is_none(), &mut results).unwrap();
            }
        }

        let set = results.finish(&self.plan, &entities);
        assert_eq!(set.warnings, Vec::<String>::new());
        (set.columns, read_rows)
    }
}

fn agrees(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Double(one), Value::Double(other)) if one != other => {
            (one.is_nan() && other.is_nan()) || (one - other).abs() < 1e-9
        }
        _ => one == other,
    }
}

fn numbered_events(count: i32) -> Vec<Event> {
    let event = |n: i32| [Value::Null, Value::BigInt(n.into()), Value::Int(n), Value::Null];
    (0..count).map(event).collect()
}

#[test]
fn each_row_is_read_once_and_the_history_between_entities_is_skipped() {
    let window = json!({"name": "w", "range": "99s", "aggregates": ["count(*)"]});
    let mut model = Model::new(TimeUnit::Seconds, &window);
    let events = numbered_events(5000);
    events.iter().for_each(|event| model.store(event));

    assert_eq!(model.train(&events, 64).1, 5000);
    let far_apart = [events[4999].clone(), events[500].clone()];
    assert_eq!(model.train(&far_apart, 64), (vec![vec![Value::BigInt(100); 2]], 128 + 100));
}

#[test]
fn long_windows_are_exact_in_both_modes() {
    let window = json!({"name": "w", "rows": 4000, "aggregates": ["distinct(n)", "median(n)"]});
    let mut model = Model::new(TimeUnit::Seconds, &window);
    let events = numbered_events(5000);
    events.iter().for_each(|event| model.store(event));

    let expected = [Value::BigInt(4000), Value::Double(2999.5)];
    assert_eq!(model.serve(events[4999].clone()), expected);
    assert_eq!(model.train(&events[4999..], 1000).0.concat(), expected);
}

#[test]
fn entities_with_missing_or_invalid_columns_are_rejected() {
    let window = json!({"name": "w", "rows": 2, "where": "n > 0", "aggregates": ["count(*)"]});
    let model = Model::new(TimeUnit::Seconds, &window);
    for (name, values, expected) in [
        ("N", vec![Value::Null], "lack the column 'n'"),
        ("n", vec![], "column n has 0 values for 1 entities"),
        ("n", vec![Value::Bool(true)], "entity 1: column n takes"),
        ("n", vec![Value::Null], "entity 1: it needs a time"),
    ] {
        let given = [("key", vec![Value::Null]), ("at", vec![Value::Null]), (name, values)];
        let given = given.map(|(name, values)| (name.to_owned(), values));
        let error = Entities::new(&model.plan, given.into()).unwrap_err();
        assert!(error.text.contains(expected), "{error}");
    }
}

fn doubles() -> impl Strategy<Value = Value> {
    prop_oneof![
        40 => (-30..30).prop_map(|tenths| Value::Double(f64::from(tenths) / 10.0)),
        15 => Just(Value::Null),
        2 => prop::sample::select(&[f64::NAN, f64::INFINITY, f64::NEG_INFINITY][..]).prop_map(Value::Double),
    ]
}

proptest! {
    #[test]
    fn training_equals_the_replay_of_serving(
        steps in prop::collection::vec((0..3i64, prop::option::of(0..4), doubles()), 1..40),
        (range, rows) in (prop::option::of(1..12_000u32), prop::option::of(1..12u32)),
        filter in prop::option::of(Just("n != 1 or x > 0")),
        (unit, ticks) in prop::sample::select(&[(TimeUnit::Seconds, 1), (TimeUnit::Microseconds, 700_001)][..]),
        includes_current_time: bool,
        page_rows in 1..20usize,
        sampled_times in prop_oneof![Just(u128::MAX), any::<u128>()],
    ) {
        let numbered = ["p10", "top2", "bottom3", "frequent2", "lag2"].map(String::from);
        let functions = Function::ALL.iter().map(Function::to_string).chain(numbered);
        let calls = functions.flat_map(|function| [format!("{function}(n)"), format!("{function}(x)")]);
        let mut model = Model::new(unit, &json!({
            "name": "w",
            "range": range.map(|millis| format!("{millis}ms")),
            "rows": rows.or(range.is_none().then_some(100)),
            "where": filter,
            "include_current_time": includes_current_time,
            "aggregates": Vec::from_iter(calls.chain(["count(*)".into()])),
        }));

        let mut time = 0;
        let mut sample = Vec::new();
        for (step, n, x) in steps {
            time += step;
            let event = [Value::Null, Value::BigInt(time * ticks), n.map_or(Value::Null, Value::Int), x];
            if (sampled_times >> time) & 1 == 1 {
                sample.push((event.clone(), model.serve(event.clone())));
            }
            model.store(&event);
        }

        // The entities need not be in the order of their arrival.
        sample.sort_by_key(|(event, _)| event[2].text());
        let events: Vec<Event> = sample.iter().map(|(event, _)| event.clone()).collect();
        let (trained, _) = model.train(&events, page_rows);
        for (entity, (event, served)) in sample.iter().enumerate() {
            for ((served, trained), column) in served.iter().zip(&trained).zip(&model.plan.output.columns) {
                let trained = &trained[entity];
                prop_assert!(agrees(served, trained), "{} of {event:?}: {served:?}, {trained:?}", column.name);
            }
        }
    }
}

//! Checks plans, and compares a shared pass with each window's definition.

use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use serde_json::{Value as Json, json};
use stela_types::row::{Value, encode};
use stela_types::schema::{Column, ColumnType, Index, Table};

use super::*;

fn plan(definition: &Json) -> Result<FeaturePlan, String> {
    let column = |name: &str, kind| Column { name: name.into(), kind, not_null: name == "card" };
    let columns = vec![
        column("card", ColumnType::Varchar),
        column("at", ColumnType::Timestamp),
        column("n", ColumnType::BigInt),
    ];
    let indexes =
        ["card", "n"].map(|key| Index { ts: Some("at".into()), ..Index::new(key, &[key]) }).into();
    let table = Table { columns, indexes, ..Table::new("payments", 1, 1) };
    let planned = definition.to_string().parse().and_then(|definition: FeatureDefinition| {
        definition.tables()?;
        FeaturePlan::new(&definition, |name| {
            Ok(Arc::new(Table { name: name.into(), ..table.clone() }))
        })
    });
    planned.map_err(|error| error.text)
}

#[test]
fn windows_of_one_key_share_a_step_and_fields_keep_their_order() {
    let window = |name: &str, index: &str| json!({"name": name, "index": index, "rows": 5, "aggregates": ["COUNT(*)", "top2( n )"]});
    let lookups =
        json!([{"name": "owner", "table": "cards", "key": ["owner_id"], "columns": ["n"]}]);
    let plan = plan(&json!({"table": "payments", "windows": [window("a", "card"), window("b", "n"), window("c", "card")], "lookups": lookups})).unwrap();
    let names = |table: &Table| {
        table.columns.iter().map(|column| column.name.clone()).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(names(&plan.input), "card at n owner_id");
    assert_eq!(
        names(&plan.output),
        "a_count a_top1_n a_top2_n b_count b_top1_n b_top2_n c_count c_top1_n c_top2_n owner_n"
    );
    assert_eq!(plan.steps.len(), 3);
    let at =
        |time| plan.time_of(&[Value::Null, Value::Timestamp(time)]).map_err(|error| error.text);
    assert_eq!(at(1_800_000_000_000), Ok(Some(Duration::from_secs(1_800_000_000))));
    assert!(at(1_800_000_000).unwrap_err().contains("seems to be in s") && at(-1).is_err());
}

#[test]
fn the_event_has_the_time_by_which_its_windows_are_ordered() {
    let windows = json!([{"name": "w", "rows": 5, "aggregates": ["count(*)"]}]);
    let with_time = |time: &str| {
        plan(&json!({"table": "payments", "time": time, "current_event": true, "windows": windows}))
    };
    assert!(with_time("n").unwrap_err().contains("index card is ordered by at"));
    let mut entity = [Value::Null, Value::Null, Value::Null, Value::Timestamp(7)];
    with_time("when").unwrap().set_missing_time(&mut entity, Duration::from_secs(9));
    assert_eq!(entity[1], Value::Timestamp(7));
}

#[test]
fn invalid_definitions_name_the_cause() {
    for (change, copies, expected) in [
        (json!({"rows": null}), 1, "window 'w': give a 'range'"),
        (json!({"rows": 100_001}), 1, "'rows' must be from 1 to 100000"),
        (json!({"range": "1mo"}), 1, "not a fixed length of time"),
        (json!({"index": "x"}), 1, "has no index 'x': it has card, n"),
        (json!({"key": []}), 1, "one field for each of card"),
        (json!({"aggregates": ["sum"]}), 1, "is not an aggregate such as"),
        (json!({"aggregates": ["total(n)"]}), 1, "unknown aggregate function 'total'"),
        (json!({"aggregates": ["sum(*)"]}), 1, "sum needs a column"),
        (json!({"where": "m > 1"}), 1, "no column 'm'"),
        (json!({"row": 5}), 1, "unknown field `row`"),
        (json!({"rows": "5"}), 1, "windows[0].rows: invalid type"),
        (json!({"aggregates": ["sum(n)", 1]}), 1, "windows[0].aggregates[1]: invalid type"),
        (json!({"aggregates": ["sum(m)"], "where": "n > 1"}), 1, "window 'w': 'aggregates': "),
        (json!({"where": "n >"}), 1, "window 'w': 'where': "),
        (json!({"range": "soon"}), 1, "window 'w': 'range': "),
        (json!({}), 0, "1 to 64 windows and lookups"),
        (json!({}), 2, "the field w_count twice"),
        (json!({}), 65, "not 65"),
    ] {
        let mut window = json!({"name": "w", "rows": 5, "aggregates": ["count(*)"]});
        window.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
        let error =
            plan(&json!({"table": "payments", "windows": vec![window; copies]})).unwrap_err();
        assert!(error.contains(expected), "{change}: {error}");
    }
}

proptest! {
    #[test]
    fn shared_pass_equals_each_window_and_reads_no_row_twice(
        mut times in prop::collection::vec(0..30u64, 0..40), now in 0..35u64, current_event: bool, page_rows in 1..50usize,
        windows in prop::collection::vec((prop::option::of(1..40u64), prop::option::of(1..20usize), any::<bool>()), 1..6),
    ) {
        prop_assume!(windows.iter().any(|(range, rows, _)| range.is_some() || rows.is_some()));
        let windows: Vec<_> = windows.into_iter().filter(|(range, rows, _)| range.is_some() || rows.is_some()).collect();
        let definitions = windows.iter().enumerate().map(|(at, (range, rows, include))| json!({
            "name": format!("w{at}"), "range": range.map(|ms| format!("{ms}ms")), "rows": rows, "include_current_time": include,
            "where": "n != 4", "aggregates": ["sum(n)"],
        }));
        let plan = plan(&json!({"table": "payments", "current_event": current_event, "windows": definitions.collect::<Vec<_>>()})).unwrap();

        // Each row has its own bit, so a sum identifies the rows.
        times.sort_unstable_by(|a, b| b.cmp(a));
        let values = |bit: usize| [Value::Null, Value::Null, Value::BigInt(1 << bit)];
        let stored: Vec<Vec<u8>> = (0..times.len()).map(|bit| encode(&plan.input.columns, &values(bit)).unwrap()).collect();

        let [(source, Step::Windows(planned))] = &plan.steps[..] else { panic!("{:?}", plan.steps) };
        let event = plan.event_of(&values(50));
        let mut pass = WindowPass::new(source, planned, Duration::from_millis(now));
        if let Some(event) = &event {
            let (page, steps) = pass.steps_for_event(event);
            steps.into_iter().for_each(|step| pass.run(step, &page).unwrap());
        }

        let mut read = std::collections::BTreeSet::new();
        while let Some(fetch) = pass.next_fetch() {
            let mut scan = (0..times.len()).filter(|at| (fetch.oldest..=fetch.newest).contains(&times[*at])).peekable();
            while pass.wanted_rows(fetch) > 0 && scan.peek().is_some() {
                let page: Vec<usize> = scan.by_ref().take(page_rows.min(pass.wanted_rows(fetch))).collect();
                prop_assert!(page.iter().all(|at| read.insert(*at)));
                let page: Vec<_> = page.iter().map(|at| (times[*at], &stored[*at][..])).collect();
                for step in pass.steps_for_page(&page) {
                    let bound = pass.max_bytes_after(&step, &page);
                    pass.run(step, &page).unwrap();
                    prop_assert!(pass.bytes() <= bound);
                }
            }
        }

        let expected = windows.iter().map(|(range, rows, include)| {
            let is_inside = |at: &usize| times[*at] < now + u64::from(*include) && range.is_none_or(|range| times[*at] + range >= now);
            let frame = current_event.then_some(50).into_iter().chain((0..times.len()).filter(is_inside)).take(rows.unwrap_or(99));
            frame.map(|bit| 1_i64 << bit).filter(|n| *n != 4).reduce(|a, b| a + b).map_or(Value::Null, Value::BigInt)
        });
        prop_assert_eq!(pass.finish().unwrap(), expected.enumerate().collect::<Vec<_>>());
    }
}

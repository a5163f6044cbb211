//! The aggregate functions, filled gaps, bucket boundaries and filters that level 4 added.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use stela_client::{Function, QueryText, TableHandle, bind};

use super::data::{HOUR, START};

pub async fn run(meters: &TableHandle) -> Result<()> {
    functions(meters).await?;
    buckets(meters).await?;
    filters(meters).await
}

fn time(hour: i64) -> u64 {
    (START + hour * HOUR).unsigned_abs()
}

fn column(rows: &[Value], name: &str) -> Value {
    rows.iter().map(|row| row[name].clone()).collect()
}

async fn functions(meters: &TableHandle) -> Result<()> {
    // The totals of these hours are 60, 70, 0, 10 and 20.
    let mut query = meters.aggregate::<Value>("power").start(time(6)).end(time(11));
    for function in [
        Function::Variance,
        Function::Stddev,
        Function::VariancePop,
        Function::StddevPop,
        Function::Delta,
        Function::Increase,
        Function::Rate,
        Function::Twa,
        Function::Top(2),
        Function::Bottom(1),
        Function::Lag(1),
    ] {
        query = query.of(function, "total");
    }
    let found = query.of(Function::Mode, "site").of(Function::Frequent(2), "price").await?;

    let expected = [
        ("variance_total", 970.0),
        ("stddev_total", 970f64.sqrt()),
        ("var_pop_total", 776.0),
        ("stddev_pop_total", 776f64.sqrt()),
        ("delta_total", -40.0),
        ("increase_total", 30.0),
        ("rate_total", 30.0 / 14_400.0),
        ("twa_total", 30.0),
        ("top1_total", 70.0),
        ("top2_total", 60.0),
        ("bottom1_total", 0.0),
        ("lag1_total", 10.0),
        ("frequent1_price", 0.0),
        ("frequent2_price", 0.25),
    ];
    for (name, value) in expected {
        let is_close = found[0][name].as_f64().is_some_and(|found| (found - value).abs() < 1e-9);
        ensure!(is_close, "{name} must be {value}: {found:?}");
    }
    ensure!(found[0]["mode_site"] == "lisbon", "{found:?}");
    Ok(())
}

async fn buckets(meters: &TableHandle) -> Result<()> {
    let counts = || meters.aggregate::<Value>("power").count().every("6h");
    let on_wall_clock = counts().zone("+02:00").wall_clock().await?;
    ensure!(column(&on_wall_clock, "count") == json!([4, 6, 6]), "{on_wall_clock:?}");
    let from_origin = counts().origin("2100-01-01T01:00:00Z").await?;
    ensure!(column(&from_origin, "count") == json!([1, 6, 6, 3]), "{from_origin:?}");
    let moved = counts().offset("2h").await?;
    ensure!(column(&moved, "count") == json!([2, 6, 6, 2]), "{moved:?}");

    let mut text = QueryText::default();
    text.set("max", "total")?;
    text.set("every", "1h")?;
    for (method, expected) in [("previous", 10), ("linear", 20), ("-1", -1)] {
        let query = meters.aggregate::<Value>("power").with_query(text.clone());
        let filled =
            query.start(time(1)).end(time(4)).filter("total != 20").fill_with(method).await?;
        ensure!(column(&filled, "max_total") == json!([10, expected, 30]), "{method}: {filled:?}");
    }
    Ok(())
}

async fn filters(meters: &TableHandle) -> Result<()> {
    let filter = bind("site = ? and not (total between ? and ?)", &[&"lisbon", &10, &60])?;
    let count = meters.count("power").filter(filter).await?;
    ensure!(count == 4, "the filter passes {count} rows");
    Ok(())
}

//! Aggregate queries: every function, buckets, windows and groups.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use stela_client::{Function, ReadFrom, TableHandle};

use super::{HOUR, START};

pub async fn run(readings: &TableHandle) -> Result<()> {
    functions(readings).await?;
    buckets(readings).await?;
    groups(readings).await
}

fn column(rows: &[Value], name: &str) -> Value {
    rows.iter().map(|row| row[name].clone()).collect()
}

async fn functions(readings: &TableHandle) -> Result<()> {
    let query = readings.aggregate::<Value>("roof").index("by_sensor").read_from(ReadFrom::Any);
    let query = query.count().sum("celsius").avg("celsius").min("celsius").max("celsius");
    let query = query.first("celsius").last("celsius").distinct("celsius").median("celsius");
    let mut query = query.percentile(100.0, "celsius");
    for function in [
        Function::Variance,
        Function::Stddev,
        Function::VariancePop,
        Function::StddevPop,
        Function::Delta,
        Function::Increase,
        Function::Rate,
        Function::Twa,
        Function::Top(3),
        Function::Bottom(1),
        Function::Mode,
        Function::Frequent(1),
        Function::Lag(1),
    ] {
        query = query.of(function, "celsius");
    }

    let found = query.await?;
    ensure!(found[0]["count"] == 4, "{found:?}");
    for (name, expected) in [
        ("sum", 12.0),
        ("avg", 3.0),
        ("min", 1.0),
        ("max", 6.0),
        ("first", 1.0),
        ("last", 6.0),
        ("distinct", 4.0),
        ("median", 2.5),
        ("p100", 6.0),
        ("variance", 14.0 / 3.0),
        ("stddev", (14.0f64 / 3.0).sqrt()),
        ("var_pop", 3.5),
        ("stddev_pop", 3.5f64.sqrt()),
        ("delta", 5.0),
        ("increase", 5.0),
        ("rate", 5.0 / 14_400.0),
        ("twa", 3.25),
        ("top3", 2.0),
        ("bottom1", 1.0),
        ("mode", 1.0),
        ("frequent1", 1.0),
        ("lag1", 3.0),
    ] {
        let value = found[0][format!("{name}_celsius")].as_f64();
        let is_close = value.is_some_and(|value| (value - expected).abs() < 1e-9);
        ensure!(is_close, "{name} must be {expected}: {found:?}");
    }
    Ok(())
}

async fn buckets(readings: &TableHandle) -> Result<()> {
    let sums = |every: &str| readings.aggregate::<Value>("roof").sum("celsius").every(every);
    let hours = |start, end| sums("1h").start(START + start * HOUR).end(START + end * HOUR);
    for (name, query, expected) in [
        ("fill", hours(2, 5).fill(), json!([3.0, null, 6.0])),
        ("linear", hours(2, 5).fill_with("linear"), json!([3.0, 4.5, 6.0])),
        ("window", hours(0, 3).window("2h"), json!([1.0, 3.0, 5.0])),
        ("filter", sums("1d").filter("celsius > 1"), json!([11.0])),
        ("zone", sums("3h").zone("+02:00").wall_clock(), json!([1.0, 5.0, 6.0])),
        ("origin", sums("6h").origin("2100-01-01T01:00:00Z"), json!([1.0, 11.0])),
        ("offset", sums("6h").offset("2h"), json!([3.0, 9.0])),
    ] {
        let found = query.await?;
        ensure!(column(&found, "sum_celsius") == expected, "{name}: {found:?}");
    }

    let query = readings.aggregate::<Value>("roof").start(START + 4 * HOUR).every("1h");
    let found = query.of(Function::Increase, "celsius").lookback("1d").await?;
    ensure!(column(&found, "increase_celsius") == json!([3.0]), "{found:?}");
    Ok(())
}

async fn groups(readings: &TableHandle) -> Result<()> {
    let expected = [
        json!({"sensor": "hall", "max_celsius": 30.0, "time": START}),
        json!({"sensor": "roof", "max_celsius": 6.0, "time": START}),
    ];
    for query in [readings.aggregate_keys::<Value>(["roof", "hall"]), readings.aggregate_all()] {
        let found = query.by("sensor").every("1d").max("celsius").await?;
        ensure!(found == expected, "{found:?}");
    }
    Ok(())
}

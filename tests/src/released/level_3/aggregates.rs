//! Aggregate queries: every function, buckets, windows and groups.

use anyhow::{Result, ensure};
use serde::Deserialize;
use serde_json::{Value, json};
use stela_client::{AggregateRows, Function, QuestionText, ReadFrom, TableHandle};

use super::data::{HOUR_MS, ROOF, START};

#[derive(PartialEq, Debug, Deserialize)]
struct Bucket {
    time: u64,
    sum_value: Option<f64>,
}

pub async fn run(samples: &TableHandle) -> Result<()> {
    functions(samples).await?;
    buckets(samples).await?;
    groups(samples).await
}

async fn functions(samples: &TableHandle) -> Result<()> {
    let query: AggregateRows<'_, Value> = samples.aggregate(ROOF).read_from(ReadFrom::Leader);
    let query = query.count().sum("value").avg("value").min("value").max("value");
    let query = query.first("value").last("value").distinct("value").median("value");
    let found = query.percentile(100.0, "value").of(Function::Count, "room").await?;
    let expected = json!({
        "count": 4, "sum_value": 12.0, "avg_value": 3.0, "min_value": 1.0, "max_value": 6.0,
        "first_value": 1.0, "last_value": 6.0, "distinct_value": 4, "median_value": 2.5,
        "p100_value": 6.0, "count_room": 4, "time": 0,
    });
    ensure!(found == [expected], "the aggregates are {found:?}");
    ensure!(samples.aggregate::<Value>(ROOF).sum("no_such_column").await.is_err());
    Ok(())
}

async fn buckets(samples: &TableHandle) -> Result<()> {
    let at = |hour: u64| START + hour * HOUR_MS;
    let bucket = |hour, sum_value| Bucket { time: at(hour), sum_value };
    let sums = || samples.aggregate::<Bucket>(ROOF).sum("value");
    let filled = sums().every("1h").start(at(2)).end(at(5)).fill().await?;
    ensure!(filled == [bucket(2, Some(3.0)), bucket(3, None), bucket(4, Some(6.0))], "{filled:?}");
    let bounded = sums().every("1h").after(at(0)).until(at(1)).await?;
    ensure!(bounded == [bucket(1, Some(2.0))], "{bounded:?}");
    let moving = sums().every("1h").window("2h").start(at(0)).end(at(3)).await?;
    let expected = [bucket(0, Some(1.0)), bucket(1, Some(3.0)), bucket(2, Some(5.0))];
    ensure!(moving == expected, "{moving:?}");
    // A day in Tokyo begins nine hours before the day in UTC.
    let days = sums().every("1d").zone("Asia/Tokyo").filter("value > 1").await?;
    ensure!(days == [Bucket { time: START - 9 * HOUR_MS, sum_value: Some(11.0) }], "{days:?}");
    Ok(())
}

async fn groups(samples: &TableHandle) -> Result<()> {
    let expected = [
        json!({"room": "hall", "max_value": 10.0, "time": 0}),
        json!({"room": "roof", "max_value": 6.0, "time": 0}),
    ];
    let keys = samples.aggregate_keys::<Value>([ROOF, ("lisbon", "hall")]);
    let by_keys = keys.by("room").max("value").await?;
    ensure!(by_keys == expected, "{by_keys:?}");
    let site = samples.aggregate::<Value>("lisbon").index("by_site");
    ensure!(site.by("room").max("value").await? == expected);

    ensure!(QuestionText::takes("max") && !QuestionText::takes("colour"));
    let mut text = QuestionText::default();
    text.set("by", "room")?;
    text.set("max", "value")?;
    let all = samples.aggregate_all::<Value>().asking(text).filter("site = 'lisbon'");
    let (table, rows) = all.with_columns().await?;
    ensure!(rows == expected, "{rows:?}");
    ensure!(table.columns.iter().any(|column| column.name == "max_value"));
    Ok(())
}

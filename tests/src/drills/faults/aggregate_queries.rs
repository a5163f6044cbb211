//! Runs aggregate queries through the Rust client and over HTTP while tablets are killed in turn. The queries cover one
//! key or the entire table, with and without time buckets, time ranges and filters.
//!
//! Pass: each result matches a reference computation over the stored rows.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Map, Value as Json, json};
use stela_client::{Client, ColumnType, Function, NewTable, TableHandle};

use crate::cluster::{Cluster, Role, Setup};
use crate::drills::{Outcome, Plan};
use crate::released::http;
use crate::workload::{DB, await_fully_replicated};

const TABLE: &str = "readings";
const ROWS: usize = 30_000;
/// There are few sensors, so that each has more rows than a tablet scans in one request with many aggregates.
const SENSORS: usize = 3;
const DEFAULT_DURATION_SECS: u64 = 60;
/// The number of queries between two kills.
const QUERIES_PER_ROUND: usize = 50;
const REPLICATION_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);
const FIRST_TIMESTAMP_MS: u64 = 1_766_000_000_000;
const MINUTE_MS: u64 = 60_000;
/// The bucket widths that queries use, in query syntax and in milliseconds.
const BUCKET_WIDTHS: [(&str, u64); 4] =
    [("30s", MINUTE_MS / 2), ("1m", MINUTE_MS), ("7m", 7 * MINUTE_MS), ("1h", 60 * MINUTE_MS)];

/// The aggregate functions whose results are exact for any number of rows.
const FUNCTIONS: [Function; 7] = [
    Function::Count,
    Function::Sum,
    Function::Min,
    Function::Max,
    Function::Avg,
    Function::First,
    Function::Last,
];

struct Row {
    sensor: usize,
    time: u64,
    /// A multiple of 0.25, so that floating-point sums do not depend on the order of addition.
    celsius: Option<f64>,
    door: Option<i64>,
}

/// An aggregate query with its optional key, time range, bucket width and filter.
struct AggregateQuery {
    sensor: Option<usize>,
    range: Option<(u64, u64)>,
    bucket_width: Option<(&'static str, u64)>,
    aggregates: Vec<(Function, Option<&'static str>)>,
    warmer_than: Option<f64>,
}

fn random_rows(random: &mut StdRng) -> Vec<Row> {
    let row = |_| Row {
        sensor: random.random_range(0..SENSORS),
        // The range is small enough that several rows share a timestamp.
        time: FIRST_TIMESTAMP_MS + random.random_range(0..2 * 60 * 60) * 1000,
        celsius: random.random_bool(0.9).then(|| f64::from(random.random_range(-400..400)) / 4.0),
        door: random.random_bool(0.5).then(|| random.random_range(-9..9)),
    };
    let mut rows: Vec<Row> = (0..ROWS).map(row).collect();
    // The sort is stable, and rows with the same timestamp are later inserted in this order.
    rows.sort_by_key(|row| row.time);
    rows
}

fn random_query(random: &mut StdRng) -> AggregateQuery {
    let mut aggregates = vec![(Function::Count, None)];
    for column in ["celsius", "door"] {
        let functions = FUNCTIONS.into_iter().filter(|_| random.random_bool(0.5));
        aggregates.extend(functions.map(|function| (function, Some(column))));
    }

    let start = FIRST_TIMESTAMP_MS + random.random_range(0..100 * MINUTE_MS);
    AggregateQuery {
        sensor: random.random_bool(0.7).then(|| random.random_range(0..SENSORS)),
        range: random
            .random_bool(0.5)
            .then(|| (start, start + random.random_range(1..50 * MINUTE_MS))),
        bucket_width: random
            .random_bool(0.7)
            .then(|| BUCKET_WIDTHS[random.random_range(0..BUCKET_WIDTHS.len())]),
        aggregates,
        warmer_than: random.random_bool(0.3).then(|| f64::from(random.random_range(-50..50))),
    }
}

impl AggregateQuery {
    /// Computes the expected result directly from the definition of each aggregate.
    fn expected(&self, rows: &[Row]) -> Vec<Map<String, Json>> {
        let is_selected = |row: &&Row| {
            self.sensor.is_none_or(|sensor| row.sensor == sensor)
                && self.range.is_none_or(|(start, end)| (start..end).contains(&row.time))
                && self
                    .warmer_than
                    .is_none_or(|threshold| row.celsius.is_some_and(|celsius| celsius > threshold))
        };

        // A query without buckets returns one row even if it selects nothing.
        let mut buckets: BTreeMap<u64, Vec<&Row>> = BTreeMap::new();
        let range_start = self.range.map_or(0, |(start, _)| start);
        if self.bucket_width.is_none() {
            buckets.insert(range_start, Vec::new());
        }
        for row in rows.iter().filter(is_selected) {
            let start =
                self.bucket_width.map_or(range_start, |(_, length)| row.time / length * length);
            buckets.entry(start).or_default().push(row);
        }

        let answer = |(start, rows): (u64, Vec<&Row>)| {
            let mut fields = Map::new();
            for (function, column) in &self.aggregates {
                let name = match column {
                    Some(column) => format!("{function}_{column}"),
                    None => function.to_string(),
                };
                fields.insert(name, compute(*function, *column, &rows));
            }
            fields.insert("time".to_owned(), json!(start));
            fields
        };
        buckets.into_iter().map(answer).collect()
    }

    async fn run_with_client(&self, table: &TableHandle) -> Result<Vec<Map<String, Json>>> {
        let mut query = match self.sensor {
            Some(sensor) => table.aggregate(format!("s{sensor}")),
            None => table.aggregate_all(),
        };
        if let Some((start, end)) = self.range {
            query = query.start(start).end(end);
        }
        if let Some((length, _)) = self.bucket_width {
            query = query.every(length);
        }
        if let Some(threshold) = self.warmer_than {
            query = query.filter(format!("celsius > {threshold}"));
        }

        for (function, column) in &self.aggregates {
            query = match column {
                Some(column) => query.of(*function, *column),
                None => query.count(),
            };
        }
        Ok(query.await?)
    }

    async fn run_over_http(&self, endpoint: &str) -> Result<Vec<Map<String, Json>>> {
        let mut parameters = Vec::new();
        parameters.extend(self.sensor.map(|sensor| format!("sensor=s{sensor}")));
        parameters.extend(self.range.map(|(start, end)| format!("start={start}&end={end}")));
        parameters.extend(self.bucket_width.map(|(length, _)| format!("every={length}")));
        parameters.extend(self.warmer_than.map(|threshold| format!("where=celsius%3E{threshold}")));
        parameters.extend(
            self.aggregates
                .iter()
                .map(|(function, column)| format!("{function}={}", column.unwrap_or("true"))),
        );

        let path = format!("/dbs/{DB}/tables/{TABLE}/rows?{}", parameters.join("&"));
        let (status, answer) = http::call(endpoint, "GET", &path, "").await?;
        ensure!(status == 200, "GET {path}: {status} {answer}");
        let mut answer: Map<String, Json> = serde_json::from_str(&answer)?;
        Ok(serde_json::from_value(answer.remove("rows").context("no rows")?)?)
    }
}

/// Computes one aggregate over `rows`, which must be sorted by time.
fn compute(function: Function, column: Option<&str>, rows: &[&Row]) -> Json {
    let Some(column) = column else { return json!(rows.len()) };
    let is_integer = column == "door";
    let value = |row: &&Row| if is_integer { row.door.map(|n| n as f64) } else { row.celsius };
    let values: Vec<f64> = rows.iter().filter_map(value).collect();
    let sum: f64 = values.iter().sum();

    let aggregate = match function {
        Function::Count => return json!(values.len()),
        _ if values.is_empty() => return Json::Null,
        Function::Avg => return json!(sum / values.len() as f64),
        Function::Sum => sum,
        Function::Min => values.iter().copied().fold(f64::INFINITY, f64::min),
        Function::Max => values.iter().copied().fold(f64::NEG_INFINITY, f64::max),
        Function::First => values[0],
        Function::Last => values[values.len() - 1],
        other => unreachable!("{other} is not used by this drill"),
    };
    if is_integer { json!(aggregate as i64) } else { json!(aggregate) }
}

async fn create(client: &Client) -> Result<std::sync::Arc<TableHandle>> {
    client.create_db(DB).await?;
    let new = NewTable::new(TABLE)
        .in_db(DB)
        .partitions(3)
        .column("sensor", ColumnType::Varchar)
        .column("at", ColumnType::Timestamp)
        .column("celsius", ColumnType::Double)
        .column("door", ColumnType::BigInt)
        .index("by_sensor", &["sensor"], Some("at"));
    client.create_table(new).await?;
    Ok(client.table(DB, TABLE).await?)
}

/// Returns whether `actual` is the expected result of `query`. Prints the first difference if it is not.
fn check_result(
    query: &AggregateQuery,
    expected: &[Map<String, Json>],
    actual: &[Map<String, Json>],
    interface: &str,
) -> bool {
    // If rows of several keys share a timestamp, any of them may count as the first or the last.
    let differ = |(name, value): (&String, &Json), other: &Map<String, Json>| {
        let is_ambiguous =
            query.sensor.is_none() && (name.starts_with("first_") || name.starts_with("last_"));
        !is_ambiguous && other.get(name) != Some(value)
    };
    let is_mismatch = actual.len() != expected.len()
        || expected
            .iter()
            .zip(actual)
            .any(|(a, b)| a.len() != b.len() || a.iter().any(|field| differ(field, b)));

    if is_mismatch {
        let sample = expected.iter().zip(actual).find(|(a, b)| a != b);
        println!(
            "incorrect result via {interface}: got {} rows, expected {}; first difference: {sample:#?}",
            actual.len(),
            expected.len()
        );
    }
    !is_mismatch
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut cluster = Cluster::start(&Setup::default()).await?;
    let client = cluster.client().await?;
    let table = create(&client).await?;
    await_fully_replicated(&client, REPLICATION_TIMEOUT).await?;

    let mut random = StdRng::seed_from_u64(plan.seed);
    let rows = random_rows(&mut random);
    for batch in rows.chunks(1000) {
        let batch = batch.iter().map(|row| {
            json!({
                "sensor": format!("s{}", row.sensor), "at": row.time, "celsius": row.celsius, "door": row.door,
            })
        });
        table.put_all(&batch.collect::<Vec<_>>()).await?;
    }

    let started = Instant::now();
    let mut rounds = 0;
    let mut queries_run = 0;
    while plan.should_continue(rounds, started.elapsed(), DEFAULT_DURATION_SECS) {
        let tablets = cluster.servers_with_role(Role::Tablet);
        let killed = tablets[rounds % tablets.len()];
        let endpoint =
            cluster.servers[cluster.servers_with_role(Role::Nameserver)[0]].endpoint.clone();
        for query_number in 0..QUERIES_PER_ROUND {
            if query_number == QUERIES_PER_ROUND / 3 {
                cluster.kill(killed)?;
            }

            let query = random_query(&mut random);
            let expected = query.expected(&rows);
            let answers =
                [query.run_with_client(&table).await?, query.run_over_http(&endpoint).await?];
            for (answer, interface) in answers.into_iter().zip(["a program", "HTTP"]) {
                if !check_result(&query, &expected, &answer, interface) {
                    return Ok(Outcome::Fail);
                }
            }
            queries_run += 1;
        }

        cluster.launch(killed)?;
        await_fully_replicated(&client, REPLICATION_TIMEOUT).await?;
        rounds += 1;
    }

    println!("{queries_run} questions about {ROWS} rows were answered right, in two ways each");
    Ok(Outcome::Pass)
}

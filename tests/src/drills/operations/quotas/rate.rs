//! Checks the write rate quota.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::try_join_all;
use stela_client::{Client, Code, TableHandle, WriteError};
use stela_types::quota::retry_after;
use tokio_util::sync::CancellationToken;

use super::WAIT_TIMEOUT;
use crate::cluster::{Cluster, Role};
use crate::drills::http::HttpClient;
use crate::drills::promise::Promise;
use crate::truthfulness::observe;
use crate::wait::until_ok;
use crate::workload::key_per_partition;

pub const BYTES_PER_SECOND: u64 = 256 << 10;
/// The rows are large, so that even unoptimized servers could store many times the quota.
const VALUE: &[u8] = &[b'v'; 4 << 10];
const WRITERS_PER_PARTITION: usize = 2;
const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(3);
/// The allowed deviation from the quota, as a fraction of it.
const TOLERANCE: f64 = 0.3;
/// The highest allowed multiple of the quota on a busy machine. Tablets that did not share the quota would reach 3.
const MAX_UNTIMED_RATIO: f64 = 2.0;

/// Returns the pass criterion for a measured rate in bytes per second.
pub fn promise(phase: &str, rate: f64, is_timed: bool) -> Promise {
    let allowed = if is_timed {
        1.0 - TOLERANCE..=1.0 + TOLERANCE
    } else {
        f64::MIN_POSITIVE..=MAX_UNTIMED_RATIO
    };
    let ratio = rate / BYTES_PER_SECOND as f64;
    Promise::new(
        format!("{phase}, the write rate is near its quota ({ratio:.2} times)"),
        allowed.contains(&ratio),
    )
}

/// Writes to every tablet as fast as the quota allows, and returns the total rate in bytes per second. Each `round`
/// uses its own keys.
pub async fn measure(
    cluster: &Cluster,
    client: &Client,
    table: &TableHandle,
    round: usize,
) -> Result<f64> {
    let tablets = cluster.servers_with_role(Role::Tablet).into_iter();
    let tablets: Vec<&str> =
        tablets.map(|tablet| cluster.servers[tablet].endpoint.as_str()).collect();
    spread_leaders(client, table, &tablets).await?;

    let acked = Cell::new(0);
    let stop = CancellationToken::new();
    let keys =
        (0..WRITERS_PER_PARTITION).flat_map(|n| key_per_partition(table, &format!("{round}-{n}")));
    let writers = try_join_all(keys.map(|key| write(client, table, key, &acked, &stop)));

    let measurement = async {
        // Once a tablet rejects requests, it has used up the burst that it allows.
        let http = HttpClient::new(tablets.first().context("no tablet")?);
        let keys = key_per_partition(table, "http");
        try_join_all(keys.iter().map(|key| await_too_many_requests(&http, table, key))).await?;

        let started = Instant::now();
        let acked_before = acked.get();
        tokio::time::sleep(MEASUREMENT_INTERVAL).await;
        stop.cancel();
        anyhow::Ok(
            ((acked.get() - acked_before) * VALUE.len()) as f64 / started.elapsed().as_secs_f64(),
        )
    };
    Ok(tokio::try_join!(writers, measurement)?.1)
}

/// Makes each tablet lead one partition, since a restart may have left the leaders on fewer tablets.
async fn spread_leaders(client: &Client, table: &TableHandle, tablets: &[&str]) -> Result<()> {
    let admin = client.admin();
    for (pid, tablet) in (0..).zip(tablets) {
        until_ok(&format!("{tablet} leads partition {pid}"), WAIT_TIMEOUT, async || {
            if admin.leads(table.tid(), pid, tablet).await? {
                return Ok(());
            }
            admin.change_leader(table.db(), table.name(), pid, tablet).await?;
            bail!("the leader has not changed yet")
        })
        .await?;
    }
    Ok(())
}

/// Writes to a key until `stop`, and waits as long as each rejection asks. Then checks that the key has exactly the
/// acknowledged rows.
async fn write(
    client: &Client,
    table: &TableHandle,
    key: String,
    acked: &Cell<usize>,
    stop: &CancellationToken,
) -> Result<()> {
    let mut rows = 0;
    for time in (1..).take_while(|_| !stop.is_cancelled()) {
        let pid = table.partition_of(key.as_bytes());
        let put = client.put(table, vec![table.plain(key.clone(), VALUE, time)]);
        match observe(table, Some(pid), put).await {
            Ok(_) => {
                rows += 1;
                acked.set(acked.get() + 1);
            }
            Err(WriteError::Refused(error)) => match retry_after(&error) {
                Some(delay) => tokio::time::sleep(delay).await,
                None => bail!("a put to {key} was rejected with {error:?}"),
            },
            Err(error) => bail!("a put to {key} failed: {error}"),
        }
    }

    let stored = table.count(key.as_str()).await?;
    ensure!(stored == rows, "{key} has {stored} rows, but {rows} were acknowledged");
    Ok(())
}

/// Posts rows until the response is status 429, and checks that response.
async fn await_too_many_requests(http: &HttpClient, table: &TableHandle, key: &str) -> Result<()> {
    let row = serde_json::json!({"key": key, "value": String::from_utf8_lossy(VALUE)}).to_string();
    let response = until_ok("HTTP requests get status 429", WAIT_TIMEOUT, async || {
        let response = http.post_rows(table, row.clone()).await?;
        ensure!(response.status() == 429, "the response is {response:?}");
        Ok(response)
    })
    .await?;

    let header = response.headers().get("retry-after");
    let seconds = header.and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    ensure!(seconds >= Some(1), "Retry-After must be a positive number of seconds: {response:?}");

    let body: serde_json::Value = serde_json::from_str(response.body())?;
    let names_database = body["msg"].as_str().is_some_and(|text| text.contains(table.db()));
    ensure!(
        body["code"] == Code::RateLimited as i32 && names_database,
        "status 429 has the body {body}"
    );
    Ok(())
}

//! Writes points in InfluxDB's line protocol over HTTP, and reads them with the client.

use anyhow::{Result, ensure};
use serde::Deserialize;
use stela_client::Client;

use super::DB;
use crate::released::http::call;

const FIRST_POINTS: &str = "cpu,zone=a,host=web1 usage=12.5,procs=311i,up=true,state=\"ok\" 4102444800\n\
                            cpu,zone=a,host=web1 usage=13 4102444801";
const SERIES: &str = "cpu,host=web1,zone=a";
/// The credentials of the user that the program of level 2 creates.
const LOGIN: &str = "u=ann&p=a%20password%20of%20the%20release";

#[derive(PartialEq, Debug, Deserialize)]
struct Point {
    time: u64,
    usage: f64,
    procs: Option<i64>,
    load: Option<f64>,
}

async fn write(endpoint: &str, path: &str, lines: &str) -> Result<()> {
    let (status, body) = call(endpoint, "POST", path, lines).await?;
    ensure!(status == 204, "{path} returned {status}: {body}");
    Ok(())
}

/// Writes points, which creates their table.
pub async fn write_first_points(endpoint: &str) -> Result<()> {
    write(endpoint, &format!("/write?db={DB}&precision=s"), FIRST_POINTS).await
}

/// Repeats the points that the release stored, which must be skipped, and writes one with a new field.
pub async fn run(client: &Client, endpoint: &str) -> Result<()> {
    write(endpoint, &format!("/write?db={DB}&precision=s&{LOGIN}"), FIRST_POINTS).await?;
    let point = format!("{SERIES} usage=14,load=0.5 4102444802000000000");
    write(endpoint, &format!("/write?db={DB}&{LOGIN}"), &point).await?;

    let cpu = client.table(DB, "cpu").await?;
    cpu.refresh().await?;
    let found: Vec<Point> = cpu.scan(SERIES).await?;
    let expected = [
        Point { time: 4_102_444_802_000, usage: 14.0, procs: None, load: Some(0.5) },
        Point { time: 4_102_444_801_000, usage: 13.0, procs: None, load: None },
        Point { time: 4_102_444_800_000, usage: 12.5, procs: Some(311), load: None },
    ];
    ensure!(found == expected, "the points are {found:?}");
    Ok(())
}

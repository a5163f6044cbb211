//! Writes lines of InfluxDB's line protocol that merge into one point, and reads them with the client.

use anyhow::{Result, ensure};
use serde::Deserialize;
use stela_client::Client;

use super::DB;
use crate::released::http::call;

/// Two lines of one point, and a point that is 7 ns later. A tag and a field are both named `status`.
const FIRST_LINES: &str = "clock,status=ok status=0i 4102444800000000000\n\
                           clock,status=ok drift=0.5 4102444800000000000\n\
                           clock,status=ok status=1i 4102444800000000007";
const SERIES: &str = "clock,status=ok";
/// The credentials of the user that the program of level 2 creates.
const LOGIN: &str = "u=ann&p=a%20password%20of%20the%20release";

#[derive(PartialEq, Debug, Deserialize)]
struct Point {
    #[serde(rename = "_nanos")]
    nanos: Option<i32>,
    status: String,
    status_field: i64,
    drift: Option<f64>,
}

async fn write(endpoint: &str, path: &str, lines: &str) -> Result<()> {
    let (status, body) = call(endpoint, "POST", path, lines).await?;
    ensure!(status == 204, "{path} returned {status}: {body}");
    Ok(())
}

/// Writes points, which creates their table.
pub async fn write_first_lines(endpoint: &str) -> Result<()> {
    write(endpoint, &format!("/write?db={DB}"), FIRST_LINES).await
}

/// Merges a line into a point that the release stored.
pub async fn run(client: &Client, endpoint: &str) -> Result<()> {
    let line = format!("{SERIES} status=2i 4102444800000000000");
    write(endpoint, &format!("/write?db={DB}&{LOGIN}"), &line).await?;

    let clock = client.table(DB, "clock").await?;
    let mut found: Vec<Point> = clock.scan(SERIES).await?;
    found.sort_by_key(|point| point.nanos);
    let expected = [
        Point { nanos: None, status: "ok".into(), status_field: 2, drift: Some(0.5) },
        Point { nanos: Some(7), status: "ok".into(), status_field: 1, drift: None },
    ];
    ensure!(found == expected, "the points are {found:?}");
    Ok(())
}

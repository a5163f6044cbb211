//! Points in InfluxDB's line protocol, which are written over HTTP and read with the client.

use anyhow::{Result, ensure};
use serde::Deserialize;
use stela_client::Client;

use super::{level_4, level_5};
use crate::released::http::call;

const CPU_LINES: &str = "cpu,zone=a,host=web1 usage=12.5,procs=311i,up=true,state=\"ok\" 4102444800\n\
                         cpu,zone=a,host=web1 usage=13 4102444801";
const CPU_SERIES: &str = "cpu,host=web1,zone=a";
/// Two lines of one point, and a point that is 7 ns later. A tag and a field are both named `status`.
const CLOCK_LINES: &str = "clock,status=ok status=0i 4102444800000000000\n\
                           clock,status=ok drift=0.5 4102444800000000000\n\
                           clock,status=ok status=1i 4102444800000000007";
const CLOCK_SERIES: &str = "clock,status=ok";
/// The credentials of the user that level 2 stores.
const LOGIN: &str = "u=ann&p=a%20password%20of%20the%20release";

#[derive(PartialEq, Debug, Deserialize)]
struct Cpu {
    time: u64,
    usage: f64,
    procs: Option<i64>,
    load: Option<f64>,
}

#[derive(PartialEq, Debug, Deserialize)]
struct Clock {
    #[serde(rename = "_nanos")]
    nanos: Option<i32>,
    status: String,
    status_field: i64,
    drift: Option<f64>,
}

async fn write(endpoint: &str, db: &str, parameters: &str, lines: &str) -> Result<()> {
    let path = format!("/write?db={db}&{parameters}");
    let (status, body) = call(endpoint, "POST", &path, lines).await?;
    ensure!(status == 204, "{path} returned {status}: {body}");
    Ok(())
}

/// Writes points, which creates their table.
pub async fn write_level_4(endpoint: &str) -> Result<()> {
    write(endpoint, level_4::DB, "precision=s", CPU_LINES).await
}

/// Repeats the stored points, which must be skipped, and writes one with a new field.
pub async fn change_level_4(client: &Client, endpoint: &str) -> Result<()> {
    write(endpoint, level_4::DB, &format!("precision=s&{LOGIN}"), CPU_LINES).await?;
    let point = format!("{CPU_SERIES} usage=14,load=0.5 4102444802000000000");
    write(endpoint, level_4::DB, LOGIN, &point).await?;

    let cpu = client.table(level_4::DB, "cpu").await?;
    cpu.refresh().await?;
    let found: Vec<Cpu> = cpu.scan(CPU_SERIES).await?;
    let expected = [
        Cpu { time: 4_102_444_802_000, usage: 14.0, procs: None, load: Some(0.5) },
        Cpu { time: 4_102_444_801_000, usage: 13.0, procs: None, load: None },
        Cpu { time: 4_102_444_800_000, usage: 12.5, procs: Some(311), load: None },
    ];
    ensure!(found == expected, "the points are {found:?}");
    Ok(())
}

/// Writes lines that merge into one point, which creates their table.
pub async fn write_level_5(endpoint: &str) -> Result<()> {
    write(endpoint, level_5::DB, "precision=ns", CLOCK_LINES).await
}

/// Merges a line into a stored point.
pub async fn change_level_5(client: &Client, endpoint: &str) -> Result<()> {
    let line = format!("{CLOCK_SERIES} status=2i 4102444800000000000");
    write(endpoint, level_5::DB, LOGIN, &line).await?;

    let clock = client.table(level_5::DB, "clock").await?;
    let mut found: Vec<Clock> = clock.scan(CLOCK_SERIES).await?;
    found.sort_by_key(|point| point.nanos);
    let expected = [
        Clock { nanos: None, status: "ok".into(), status_field: 2, drift: Some(0.5) },
        Clock { nanos: Some(7), status: "ok".into(), status_field: 1, drift: None },
    ];
    ensure!(found == expected, "the points are {found:?}");
    Ok(())
}

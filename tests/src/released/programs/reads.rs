//! Reads by key, pages, filters, reads of a whole table, and reads from followers.

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use stela_client::{Client, ReadFrom, TableHandle, bind};

use super::{HOUR, Reading, START, reading};

pub async fn run(client: &Client, readings: &TableHandle) -> Result<()> {
    by_key(readings).await?;
    pages(readings).await?;
    whole_table(readings).await?;
    by_column(readings).await?;
    by_partition(client, readings).await?;
    from_followers(client, readings).await
}

fn degrees(rows: &[Reading]) -> Vec<f64> {
    rows.iter().map(|row| row.celsius).collect()
}

async fn by_key(readings: &TableHandle) -> Result<()> {
    ensure!(readings.get("roof").index("by_sensor").await? == Some(reading("roof", 4, 6.0)));
    let several: Vec<Option<Reading>> = readings.get_all(["hall", "cellar"]).await?;
    ensure!(several == [Some(reading("hall", 0, 30.0)), None], "{several:?}");

    let (start, end) = (START + HOUR, START + 4 * HOUR);
    ensure!(degrees(&readings.scan("roof").start(start).end(end).await?) == [3.0, 2.0]);
    ensure!(degrees(&readings.scan("roof").after(start).await?) == [6.0, 3.0]);
    ensure!(readings.count("roof").start(start).end(end).await? == 2);

    let filter = bind("sensor = ? and celsius > ?", &[&"roof", &2])?;
    ensure!(degrees(&readings.scan("roof").filter(filter).await?) == [6.0, 3.0]);
    ensure!(readings.count("roof").filter("celsius < 2").await? == 1);
    Ok(())
}

async fn pages(readings: &TableHandle) -> Result<()> {
    let oldest_first = || readings.scan::<Reading>("roof").oldest_first();
    let page = oldest_first().limit(3).page().await?;
    ensure!(degrees(&page.rows) == [1.0, 2.0, 3.0], "{page:?}");
    let next = page.next.context("the first page names no next one")?;
    ensure!(degrees(&oldest_first().from_page(&next)?.await?) == [6.0]);

    let streamed: Vec<Reading> = oldest_first().stream().try_collect().await?;
    ensure!(degrees(&streamed) == [1.0, 2.0, 3.0, 6.0], "{streamed:?}");
    Ok(())
}

async fn whole_table(readings: &TableHandle) -> Result<()> {
    let all: Vec<Reading> = readings.rows().try_collect().await?;
    let newest: Vec<Reading> = readings.newest().try_collect().await?;
    ensure!((all.len(), newest.len()) == (5, 2), "{all:?}, {newest:?}");

    let warm: Vec<Reading> = readings.rows_where("celsius > 20").try_collect().await?;
    let cold: Vec<Reading> = readings.newest_where("celsius < 20").try_collect().await?;
    ensure!(degrees(&warm) == [30.0] && degrees(&cold) == [6.0], "{warm:?}, {cold:?}");
    Ok(())
}

async fn by_column(readings: &TableHandle) -> Result<()> {
    let scan = readings.scan_columns().select(["sensor", "celsius"]).keys(["roof"]);
    let mut scan = scan.start(START + HOUR).end(START + 4 * HOUR).filter("celsius > 2").await?;
    let batch = scan.try_next().await?.context("the scan has no batch")?;
    ensure!(batch.rows == 1 && format!("{:?}", batch.columns[0].value(0)).contains("roof"));

    let scan = readings.scan_columns().select(["celsius"]).await?;
    ensure!(scan.arrow_schema().field(0).name() == "celsius");
    let batches: Vec<_> = scan.into_arrow().try_collect().await?;
    ensure!(batches.iter().map(|batch| batch.num_rows()).sum::<usize>() == 5);
    Ok(())
}

async fn by_partition(client: &Client, readings: &TableHandle) -> Result<()> {
    let scan = readings.scan_columns().partitions(0..readings.schema().partition_num).await?;
    let batches: Vec<_> = scan.try_collect().await?;
    ensure!(batches.iter().map(|batch| batch.rows).sum::<usize>() == 5);

    let partition = readings.partition_of(b"hall");
    let page = client.traverse(readings, partition, 0, 100, Default::default()).await?;
    ensure!(page.rows.iter().any(|(key, ..)| key == "hall"), "the partition lacks its key");
    Ok(())
}

async fn from_followers(client: &Client, readings: &TableHandle) -> Result<()> {
    client.set_zone("eu-west-1a")?;
    ensure!(readings.count("hall").read_from(ReadFrom::Any).await? == 1);
    ensure!(readings.staleness().await?.is_some_and(|age| age.is_zero()));

    let porch = reading("porch", 0, 12.0);
    let token = readings.put(&porch).await?.parts[0];
    ensure!(readings.get("porch").read_from(ReadFrom::After(token)).await? == Some(porch));
    readings.delete("porch").await?;
    Ok(())
}

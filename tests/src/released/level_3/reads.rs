//! Reads with filters, half-open ranges, pages, and keys that are given by their columns.

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use stela_client::{GivenKey, Key, NewRow, TableHandle};

use super::data::{HOUR_MS, ROOF, START, Sample};

pub async fn run(samples: &TableHandle) -> Result<()> {
    ranges(samples).await?;
    filters(samples).await?;
    keys(samples).await?;
    replace_and_watch(samples).await
}

fn values(rows: &[Sample]) -> Vec<f64> {
    rows.iter().map(|row| row.value).collect()
}

async fn ranges(samples: &TableHandle) -> Result<()> {
    let (start, end) = (START + HOUR_MS, START + 4 * HOUR_MS);
    ensure!(values(&samples.scan(ROOF).start(start).end(end).await?) == [3.0, 2.0]);
    ensure!(samples.count(ROOF).start(start).end(end).await? == 2);
    ensure!(samples.get(ROOF).end(end).await? == Some(Sample::roof(2, 3.0)));
    let oldest_first = || samples.scan::<Sample>(ROOF).oldest_first();
    let page = oldest_first().limit(3).page().await?;
    ensure!(values(&page.rows) == [1.0, 2.0, 3.0], "{page:?}");
    let next = page.next.context("the first page names no next one")?;
    ensure!(values(&oldest_first().from_page(&next)?.await?) == [6.0]);
    Ok(())
}

async fn filters(samples: &TableHandle) -> Result<()> {
    let scan = samples.scan(ROOF).filter("value > 1").filter("value not in (3)");
    ensure!(values(&scan.await?) == [6.0, 2.0]);
    ensure!(samples.count(ROOF).filter("value <= 2 or room is null").await? == 2);
    let rows: Vec<Sample> = samples.rows_where("room like 'ha%'").try_collect().await?;
    ensure!(values(&rows) == [10.0], "{rows:?}");
    let newest: Vec<Sample> = samples.newest_where("value < 10").try_collect().await?;
    ensure!(values(&newest) == [6.0], "{newest:?}");
    ensure!(samples.count(ROOF).filter("value >").await.is_err());
    Ok(())
}

async fn keys(samples: &TableHandle) -> Result<()> {
    let (index, key) = samples.key_of(&[("room", "b|c"), ("site", "a")])?;
    ensure!(index == "by_room" && key == ("a", "b|c").given());
    ensure!(matches!(&key, GivenKey::Columns(columns) if columns.len() == 2));
    ensure!(values(&samples.scan(key).index(&index).await?) == [21.0]);
    ensure!(values(&samples.scan(GivenKey::Stored(r"a\|b|c".into())).await?) == [20.0]);
    let empty = samples.scan(GivenKey::Text("".into())).index("by_site");
    ensure!(values(&empty.await?) == [25.0]);
    Ok(())
}

/// A row that the release stored is replaced in every index, and a watch returns only rows that pass its filter.
async fn replace_and_watch(samples: &TableHandle) -> Result<()> {
    let mut watch = samples.watch().key(ROOF).filter("value > 50").await?;
    samples.put(&Sample::roof(0, 7.0)).await?;
    samples.put(&Sample::roof(1, 70.0)).await?;
    let new: NewRow<Sample> = watch.next().await.context("the watch has ended")??;
    ensure!(new.row == Sample::roof(1, 70.0), "{new:?}");
    ensure!(values(&samples.scan(ROOF).await?) == [6.0, 3.0, 70.0, 7.0]);
    ensure!(samples.count(ROOF.0).index("by_site").await? == 5);
    Ok(())
}

//! Idempotent and conditional writes, watches, deletions and errors.

use anyhow::{Context as _, Result, bail, ensure};
use stela_client::{Code, TableHandle, WriteError, retry_after};

use super::{HOUR, Reading, START, reading};

pub async fn run(readings: &TableHandle) -> Result<()> {
    retry(readings).await?;
    compare_and_set(readings).await?;
    watch(readings).await?;
    delete(readings).await
}

async fn retry(readings: &TableHandle) -> Result<()> {
    let rows = [reading("cellar", 0, 9.0), reading("cellar", 1, 9.5)];
    for (added, skipped) in [(2, 0), (0, 2)] {
        let report = readings.put_all(&rows).once("batch-17").with_report().await?;
        let counts = report.counts.context("the report has no counts")?;
        let found = (counts.added, counts.replaced, counts.skipped, counts.expired);
        ensure!(found == (added, 0, skipped, 0), "{counts:?}");
    }
    readings.put_all(&rows).if_absent().await?;
    ensure!(readings.count("cellar").await? == 2, "a retry has stored rows again");

    match readings.put(&reading("cellar", 2, 10.0)).once("batch-17").await {
        Err(WriteError::Refused(refusal)) => {
            ensure!(refusal.code == Code::IdempotencyKeyReused, "{refusal}");
            ensure!(!matches!(refusal.code, Code::QuotaExceeded | Code::RateLimited));
            ensure!(retry_after(&refusal).is_none(), "{refusal}");
            Ok(())
        }
        Err(error @ WriteError::Unknown(_)) => Err(error.into()),
        other => bail!("reusing an idempotency key returns {other:?}"),
    }
}

async fn compare_and_set(readings: &TableHandle) -> Result<()> {
    let (first, second) = (reading("boiler", 0, 55.0), reading("boiler", 1, 60.0));
    ensure!(readings.put_if_newest(None, &first).await?);
    ensure!(readings.put_if_newest(Some(&first), &second).await?);
    ensure!(!readings.put_if_newest(Some(&first), &second).await?, "a row is replaced twice");
    Ok(())
}

async fn watch(readings: &TableHandle) -> Result<()> {
    let rows = [reading("attic", 0, 17.0), reading("attic", 1, 18.0), reading("attic", 2, 19.0)];
    let warm = || readings.watch::<Reading>().key("attic").filter("celsius > 17");
    let mut watch = warm().await?;
    readings.put_all(&rows).await?;
    let first = watch.next().await.context("the watch has ended")??;
    ensure!(first.row == rows[1], "{first:?}");

    let mut resumed = warm().after(first.token.to_string().parse()?).await?;
    let second = resumed.next().await.context("the watch has ended")??;
    ensure!(second.row == rows[2], "{second:?}");
    Ok(())
}

async fn delete(readings: &TableHandle) -> Result<()> {
    readings.delete("attic").start(START).end(START + HOUR).once("cleanup-1").await?;
    ensure!(readings.count("attic").await? == 2);
    readings.delete("attic").including_expired().await?;
    ensure!(readings.count("attic").await? == 0);
    Ok(())
}

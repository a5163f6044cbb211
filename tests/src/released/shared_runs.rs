//! Two backups that share runs, from level 4 on. The second has a manifest of its own, which lists dead rows in the runs
//! that the first uploaded.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use stela_client::{Client, NewTable};
use stela_common::fs::{self, Disk};

use super::WAIT_TIMEOUT;
use super::commands::Runner;
use super::stored::flush;
use super::stored::level_4::{self, DB, METERS, Reading};
use crate::cluster::{Cluster, Setup};
use crate::wait::until_ok;

/// The backup location, relative to the directory of the recorded files.
const LOCATION: &str = "shared-runs";
/// A table whose rows push those of the other table out of the log.
const FILLER: &str = "filler";

/// Writes both backups into `dir`, using a cluster of its own.
pub async fn record(dir: &Path) -> Result<()> {
    let mut setup = Setup { nameservers: 1, tablets: 1, ..Setup::default() };
    setup.tablet.flags.push("--log_keep_mb=1".into());
    setup.tablet.environment.push((crate::SHORT_SEGMENTS_VARIABLE.into(), "1".into()));
    let cluster = Cluster::start(&setup).await?;
    let client = cluster.client().await?;
    let nameservers = cluster.nameservers().to_owned();
    let stela = Runner { nameservers, token: None, dir: dir.to_owned() };
    let back_up = format!("backup create --to {LOCATION} --table {DB}/{METERS}");

    fs::create_dir_all(&Disk::real(), dir.join(LOCATION))?;
    level_4::create(&client).await?;
    level_4::write_run(&client).await?;
    stela.succeed(&back_up).await?;
    let first = backup_folders(dir)?;

    // An incremental backup has a snapshot only after the tablet has discarded the log since the previous backup.
    level_4::write_dead_rows(&client).await?;
    client.create_table(NewTable::new(FILLER).in_db(DB).partitions(1)).await?;
    until_ok("the second backup has a snapshot", WAIT_TIMEOUT, async || {
        for folder in backup_folders(dir)?.into_iter().filter(|folder| !first.contains(folder)) {
            fs::remove_dir_all(folder)?;
        }
        fill_log(&client).await?;
        stela.succeed(&back_up).await?;
        ensure_runs_are_shared(dir)
    })
    .await
}

async fn fill_log(client: &Client) -> Result<()> {
    let filler = client.table(DB, FILLER).await?;
    for time in 1..=8 {
        client.put(&filler, vec![filler.plain("key", vec![b'x'; 512 << 10], time)]).await?;
    }
    flush(client, DB, FILLER, 0).await
}

/// Returns the folders of the backups, oldest first.
fn backup_folders(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut backups = Vec::new();
    for folder in fs::read_dir(dir.join(LOCATION))? {
        if fs::exists(folder.join("backup.json")) {
            backups.push((read_manifest(&folder)?["time"].as_u64(), folder));
        }
    }
    backups.sort();
    Ok(backups.into_iter().map(|(_, folder)| folder).collect())
}

fn read_manifest(folder: &Path) -> Result<Value> {
    let mut envelope: Value = serde_json::from_slice(&fs::read(folder.join("backup.json"))?)?;
    Ok(envelope["backup"].take())
}

/// Checks that the newest snapshot is in the second backup's folder, and that its runs are not.
fn ensure_runs_are_shared(dir: &Path) -> Result<()> {
    let backup = read_manifest(backup_folders(dir)?.get(1).context("there is no second backup")?)?;
    let name = backup["name"].as_str().context("the backup has no name")?;
    let is_own = |chunk: &Value| chunk["path"].as_str().is_some_and(|path| path.starts_with(name));

    let chunks = backup["tables"][0]["partitions"][0]["pieces"].as_array();
    let snapshot = chunks.into_iter().flatten().rfind(|chunk| chunk["rows"] == true);
    let snapshot =
        snapshot.filter(|it| is_own(it)).context("the backup has no snapshot of its own")?;
    let runs = snapshot["runs"].as_array().context("the snapshot has no runs")?;
    ensure!(!runs.iter().any(is_own), "the backup has uploaded runs again: {runs:?}");
    Ok(())
}

/// Deletes the first backup, and restores the second into a cluster that has its database.
pub async fn restore(stela: &Runner, client: &Client) -> Result<()> {
    const RESTORED: &str = "from_shared_runs";
    ensure_runs_are_shared(&stela.dir)?;
    let first = read_manifest(&backup_folders(&stela.dir)?[0])?;
    let first = first["name"].as_str().context("the backup has no name")?;
    stela.succeed(&format!("backup delete {first} --from {LOCATION} --yes")).await?;
    stela.succeed(&format!("backup verify --from {LOCATION}")).await?;
    let tables = format!("--table {DB}/{METERS} --as {DB}/{RESTORED}");
    stela.succeed(&format!("restore --from {LOCATION} {tables} --insecure")).await?;

    let restored = client.table(DB, RESTORED).await?;
    for (meter, hours) in [("power", 0..16), ("gas", 3..16)] {
        let expected: Vec<Reading> = hours.rev().map(|hour| Reading::new(meter, hour)).collect();
        let found: Vec<Reading> = restored.scan(meter).await?;
        ensure!(found == expected, "the restored rows of {meter} are {found:?}");
    }
    Ok(())
}

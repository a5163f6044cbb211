//! Backs up a table twice, each time with a snapshot. The older backup is then deleted, and the newer one is restored.
//!
//! Pass: the second backup refers to the runs of the first and uploads only new ones, a full backup refers to no
//! earlier file, and the restored table has every row. The tablet does not take the empty replica of a restore for lost
//! data.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rand::{Rng as _, SeedableRng as _};
use serde_json::Value;
use stela_client::{Client, ReadFrom, TableHandle};
use stela_common::fs;
use stela_engine::format::RUNS_LEVEL;
use stela_proto::nameserver::TableName;

use super::backup::run_checked;
use super::backup_location::Location;
use crate::cluster::{Cluster, ExtraSettings, Setup};
use crate::drills::promise::Promise;
use crate::drills::{Outcome, Plan, verdict};
use crate::workload::{DB, await_fully_replicated, create_table, fill};

const TABLE: &str = "archive";
const RESTORED_TABLE: &str = "restored";
/// A table that is not backed up. Its rows push those of [`TABLE`] out of the tablet's log.
const FILLER_TABLE: &str = "filler";
const ROW_BYTES: usize = 10_000;
const ROWS_PER_REQUEST: usize = 50;
/// The rows of two runs that stay separate. The first is too large for a flush to merge it, and the second adds too
/// little to it for the merge of an idle index.
const FIRST_ROWS: Range<u64> = 0..400;
const SECOND_ROWS: Range<u64> = 400..440;
const FILLER_ROWS: Range<u64> = 0..400;
/// A part of the warning that a tablet logs if it was started with the wrong directory.
const WRONG_DIRECTORY_WARNING: &str = "has no entries of partitions";
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A complete backup of [`TABLE`].
struct SavedBackup {
    name: String,
    /// The path of each run of the newest snapshot, by run ID.
    runs: BTreeMap<u64, String>,
}

impl SavedBackup {
    fn read(folder: &Path) -> Result<Self> {
        let envelope: Value = serde_json::from_slice(&fs::read(folder.join("backup.json"))?)?;
        let backup = &envelope["backup"];
        let chunks = backup["tables"][0]["partitions"][0]["pieces"].as_array();
        let snapshot = chunks.into_iter().flatten().rfind(|chunk| chunk["rows"] == true);
        let runs = snapshot.and_then(|snapshot| snapshot["runs"].as_array());
        let runs = runs.context("the backup has no runs")?.iter();
        let runs = runs.map(|run| Some((run["run"].as_u64()?, run["path"].as_str()?.to_owned())));
        Ok(Self {
            name: backup["name"].as_str().context("the backup has no name")?.to_owned(),
            runs: runs.collect::<Option<_>>().context("a run has no ID or no path")?,
        })
    }

    /// Counts the runs whose files are in this backup's own folder.
    fn uploaded_runs(&self) -> usize {
        self.runs.values().filter(|path| path.starts_with(&self.name)).count()
    }
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let flags = vec!["--log_keep_mb=1".to_owned()];
    let tablet = ExtraSettings { flags, ..ExtraSettings::default() };
    let setup = Setup { nameservers: 1, tablets: 1, tablet, ..Setup::default() };
    let cluster = Cluster::start(&setup).await?;
    let promises = Box::pin(back_up_and_restore(&cluster)).await;
    Ok(verdict::conclude(plan, cluster, promises))
}

async fn back_up_and_restore(cluster: &Cluster) -> Result<Vec<Promise>> {
    let home = tempfile::tempdir()?;
    let location = Location::directory(home.path())?;
    let client = cluster.client().await?;
    await_runs_level(&client).await?;
    let table = create_table(&client, TABLE, 1, 1).await?;
    let filler = create_table(&client, FILLER_TABLE, 1, 1).await?;
    await_fully_replicated(&client, WAIT_TIMEOUT).await?;

    write_and_flush(&client, &table, FIRST_ROWS).await?;
    let first = back_up(cluster, &location, &[]).await?;
    write_and_flush(&client, &table, SECOND_ROWS).await?;

    // An incremental backup has a snapshot only after the tablet has discarded the log since the previous backup.
    let started = Instant::now();
    let second = loop {
        write_and_flush(&client, &filler, FILLER_ROWS).await?;
        let attempt = back_up(cluster, &location, &[]).await?;
        if attempt.runs != first.runs {
            break attempt;
        }
        delete(&location, &attempt).await?;
        ensure!(started.elapsed() < WAIT_TIMEOUT, "the tablet does not discard its log");
    };

    let shares_runs = first.runs.iter().all(|(id, path)| second.runs.get(id) == Some(path));
    let run_files = count_run_files(&location)?;
    let full = back_up(cluster, &location, &["--full"]).await?;

    // The second backup must survive the deletion of the first, whose runs it refers to.
    delete(&location, &full).await?;
    delete(&location, &first).await?;

    let nameservers = cluster.nameservers();
    let url = location.url.as_str();
    run_checked("", &location, &["backup", "verify", "--from", url]).await?;
    let args = ["backup", "verify", &second.name, "--restore", "--from", url];
    run_checked(nameservers, &location, &args).await?;

    let source = format!("{DB}/{TABLE}");
    let target = format!("{DB}/{RESTORED_TABLE}");
    let args = ["restore", "--from", url, "--table", &source, "--as", &target];
    run_checked(nameservers, &location, &args).await?;
    await_fully_replicated(&client, WAIT_TIMEOUT).await?;

    let restored = client.table(DB, RESTORED_TABLE).await?;
    let mut lost = 0;
    for n in FIRST_ROWS.chain(SECOND_ROWS) {
        let row = client.get(&restored, 0, key(n).as_bytes(), 0, ReadFrom::Leader).await?;
        lost += usize::from(row.is_none_or(|(_, stored)| stored != value(n)));
    }
    let warnings = cluster.log_lines_containing(WRONG_DIRECTORY_WARNING);

    Ok(vec![
        Promise::new("the second backup refers to the runs of the first", shares_runs),
        Promise::new("each run is stored once", run_files == second.runs.len()),
        Promise::new("a full backup uploads every run", full.uploaded_runs() == full.runs.len()),
        Promise::new(format!("every row is restored ({lost} are missing or changed)"), lost == 0),
        Promise::new("the restore causes no warning of a wrong directory", warnings.is_empty()),
    ])
}

async fn await_runs_level(client: &Client) -> Result<()> {
    let started = Instant::now();
    loop {
        let replies = client.admin().show_level().await;
        if replies
            .iter()
            .any(|(_, reply)| reply.as_ref().is_ok_and(|reply| reply.level >= RUNS_LEVEL.0))
        {
            return Ok(());
        }
        ensure!(started.elapsed() < WAIT_TIMEOUT, "the format level stays below {RUNS_LEVEL}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn key(n: u64) -> String {
    format!("key-{n}")
}

/// Returns the value of row `n`, which is incompressible.
fn value(n: u64) -> Vec<u8> {
    let mut value = vec![0; ROW_BYTES];
    rand::rngs::StdRng::seed_from_u64(n).fill_bytes(&mut value);
    value
}

/// Writes rows, and waits until the tablet has made a snapshot of them.
async fn write_and_flush(client: &Client, table: &TableHandle, rows: Range<u64>) -> Result<()> {
    let rows = rows.map(|n| table.plain(key(n), value(n), 1));
    fill(client, table, rows, ROWS_PER_REQUEST).await?;
    let name = TableName { db: DB.into(), name: table.schema().name.clone(), tid: 0 };
    client.admin().make_snapshot(name, 0).await?;

    let started = Instant::now();
    while client.admin().show_op_status("", "", None).await?.ops.iter().any(|op| op.end_time == 0) {
        ensure!(started.elapsed() < WAIT_TIMEOUT, "timed out waiting for a snapshot");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn back_up(cluster: &Cluster, location: &Location, options: &[&str]) -> Result<SavedBackup> {
    let earlier = complete_backups(location)?;
    let table = format!("{DB}/{TABLE}");
    let args = ["backup", "create", "--to", &location.url, "--table", &table];
    run_checked(cluster.nameservers(), location, &[&args[..], options].concat()).await?;
    let folder = complete_backups(location)?.into_iter().find(|folder| !earlier.contains(folder));
    SavedBackup::read(&folder.context("there is no new backup")?)
}

async fn delete(location: &Location, backup: &SavedBackup) -> Result<()> {
    let args = ["backup", "delete", &backup.name, "--yes", "--from", &location.url];
    run_checked("", location, &args).await.map(drop)
}

fn complete_backups(location: &Location) -> Result<Vec<PathBuf>> {
    let mut folders = fs::read_dir(&location.url)?;
    folders.retain(|folder| fs::exists(folder.join("backup.json")));
    Ok(folders)
}

fn count_run_files(location: &Location) -> Result<usize> {
    let mut count = 0;
    for folder in complete_backups(location)? {
        let files = fs::read_dir(folder)?;
        count += files.iter().filter(|file| file.to_string_lossy().ends_with(".run.zst")).count();
    }
    Ok(count)
}

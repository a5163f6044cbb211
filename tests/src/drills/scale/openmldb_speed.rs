//! Imports a table of four partitions from OpenMLDB's files, and then imports the same rows from Parquet for
//! comparison.
//!
//! Pass: both tables have all rows. The OpenMLDB import, including its verification of them, is at least half as fast
//! as the Parquet import and uses less than 1 GiB of memory.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::TryStreamExt as _;
use stela_client::{ColumnType, NewTable, TableHandle};
use stela_common::fs;
use stela_openmldb::rows::Value;
use stela_openmldb::survey::{Column, DataType, Index, Ttl};
use stela_stand_in::write::{Writer, table};
use stela_types::route::partition_of;
use tokio::process::Command;

use crate::cluster::{Cluster, stela};
use crate::drills::{Outcome, Plan};

const PARTITIONS: u32 = 4;
const KEYS: u64 = 100_000;
const FIRST_TIMESTAMP_MS: u64 = 1_700_000_000_000;
const MAX_MEMORY_KIB: u64 = 1 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let cluster = Cluster::start(&plan.measuring_setup()).await?;
    let dir = cluster.root().join("openmldb");
    let file = cluster.root().join("rows.parquet");
    let rows = plan.sizes.imported;
    write_openmldb_files(&dir, rows)?;
    let (openmldb_time, peak_kib) = measure(&cluster, "openmldb import --replicas=3", &dir).await?;

    // Exporting the imported table yields a Parquet file with the same rows.
    measure(&cluster, "export --db=db --table=moved --to", &file).await?;
    let parquet_table = NewTable::new("again")
        .partitions(PARTITIONS)
        .replicas(3)
        .column("card", ColumnType::Varchar)
        .column("at", ColumnType::Timestamp)
        .column("amount", ColumnType::Double)
        .index("by_card", &["card"], Some("at"));
    cluster.client().await?.create_table(parquet_table).await?;
    let (parquet_time, _) = measure(&cluster, "import --table=again", &file).await?;

    let client = cluster.client().await?;
    for (db, name) in [("db", "moved"), ("", "again")] {
        let stored = count_rows(&*client.table(db, name).await?).await?;
        ensure!(stored == rows, "the table {name} has {stored} of {rows} rows");
    }

    let ratio = parquet_time.as_secs_f64() / openmldb_time.as_secs_f64();
    println!(
        "{rows} rows from OpenMLDB: {openmldb_time:.1?} and {} MiB; from Parquet: {parquet_time:.1?}; \
         ratio of the rates: {ratio:.2}",
        peak_kib >> 10
    );
    Ok(if peak_kib < MAX_MEMORY_KIB && (ratio >= 0.5 || !plan.enforce_time_limits) {
        Outcome::Pass
    } else {
        Outcome::Fail
    })
}

async fn count_rows(table: &TableHandle) -> Result<u64> {
    let batches = table.scan_columns().select(["at"]).await?;
    Ok(batches.try_fold(0, async |rows, batch| Ok(rows + batch.rows as u64)).await?)
}

fn write_openmldb_files(dir: &Path, rows: u64) -> Result<()> {
    let columns =
        [("card", DataType::Text), ("at", DataType::Timestamp), ("amount", DataType::Double)]
            .map(|(name, kind)| Column { name: name.into(), kind, not_null: false });
    let index = Index {
        name: "by_card".into(),
        columns: vec!["card".into()],
        time: Some("at".into()),
        ttl: Ttl::default(),
        dropped: false,
    };
    let table = table(7, "moved", columns.into(), vec![index], PARTITIONS);

    let writers = (0..PARTITIONS).map(|pid| Writer::new(dir, &table, pid));
    let mut writers = writers.collect::<Result<Vec<_>, _>>()?;
    for number in 0..rows {
        let card = format!("card{}", number % KEYS);
        let time = FIRST_TIMESTAMP_MS + number;
        let writer = &mut writers[partition_of(card.as_bytes(), PARTITIONS).0 as usize];
        let timestamp = Value::Timestamp(time.cast_signed());
        writer.put(
            time,
            &[Value::Text(card.into()), timestamp, Value::Double(number as f64 / 100.0)],
        )?;
    }
    Ok(writers.into_iter().try_for_each(Writer::finish)?)
}

/// Runs `stela` with `args` followed by `path`. Returns the elapsed time and the peak memory in KiB.
async fn measure(cluster: &Cluster, args: &str, path: &Path) -> Result<(Duration, u64)> {
    let mut command = Command::from(stela()?);
    command.args(args.split(' ')).arg(path).args(["--nameservers", cluster.nameservers()]);
    let started = Instant::now();
    let mut running = command.kill_on_drop(true).spawn()?;

    // The kernel reports the peak memory only while the process runs, so it must be polled.
    let status_path = format!("/proc/{}/status", running.id().unwrap_or(0));
    let mut peak_kib = 0;
    loop {
        let text = fs::read_to_string(&status_path).unwrap_or_default();
        let kib = text.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1);
        peak_kib = kib.map_or(Ok(peak_kib), str::parse)?;

        if let Some(status) = running.try_wait()? {
            ensure!(status.success(), "stela {args} exited with {status}");
            return Ok((started.elapsed(), peak_kib));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

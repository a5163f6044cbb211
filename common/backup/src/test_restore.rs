//! Test restores: verifies a backup by restoring it, one partition at a time, into hidden tables.
//!
//! Each partition becomes a hidden table with one replica. The tablet checks that it has enough memory and disk space,
//! restores the partition and reads every row back. The table is removed before the next partition starts.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use stela_client::Client;
use stela_common::clock::wall_ms;
use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::schema::{Options, Table};

use crate::create::BackupProgress;
use crate::location::{BackupLocation, Error};
use crate::manifest::{Backup, TableBackup};
use crate::records::LastVerifiedBackup;
use crate::restore::{RestoringTable, check_level, create_hidden_table};
use crate::source::{self, TABLE_HISTORY_LEVEL};
use crate::tablets::{TabletConnections, is_retryable, should_retry};

/// How long to retry while a tablet is unreachable.
const TABLET_RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The result of a test restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TestRestoreSummary {
    /// The number of partitions restored.
    pub partitions: usize,
    /// The total number of rows in these partitions.
    pub rows: u64,
}

/// Test-restores all tables of a backup. If it is a cluster-wide backup of this cluster, the success is recorded in the
/// cluster's settings.
///
/// # Errors
/// Fails if a chunk is missing or corrupt, or a tablet lacks memory or disk space.
pub fn verify_by_restoring<'a>(
    client: &'a Client,
    location: &'a BackupLocation,
    backup: &'a Backup,
    progress: &'a (dyn Fn(BackupProgress) + Sync),
) -> BoxFuture<'a, Result<TestRestoreSummary, Error>> {
    Box::pin(restore_all_partitions(client, location, backup, progress))
}

async fn restore_all_partitions(
    client: &Client,
    location: &BackupLocation,
    backup: &Backup,
    progress: &(dyn Fn(BackupProgress) + Sync),
) -> Result<TestRestoreSummary, Error> {
    let level = source::format_level(client).await?;
    backup.visible_tables().try_for_each(|saved| check_level(saved, backup.level, level))?;

    let tablets = TabletConnections::for_client(client);
    let partitions = backup.visible_tables().map(|saved| saved.partitions.len()).sum();
    let bytes = AtomicU64::new(0);
    let mut summary = TestRestoreSummary::default();
    for saved in backup.visible_tables() {
        for (pid, partition) in saved.partitions.iter().enumerate() {
            let table = saved.table.full_name();
            let failed = |reason: &dyn std::fmt::Display| {
                let name = &backup.name;
                let text = format!(
                    "partition {pid} of table {table} in backup {name} is not restored: {reason}"
                );
                Error::Rejected(text)
            };
            let chunks = partition
                .required_chunks(None)
                .ok_or_else(|| failed(&"a part of it is missing"))?;

            let pending = create_hidden_table(client, scratch_table(saved, pid)).await?;
            let on_read = |new_bytes| {
                let bytes = bytes.fetch_add(new_bytes, Ordering::Relaxed) + new_bytes;
                progress(BackupProgress { done: summary.partitions, partitions, bytes });
            };
            let request = pb::RestoreRequest {
                tid: pending.tid,
                pid: 0,
                source_pid: u32::try_from(pid).unwrap_or(u32::MAX),
                initial_partition_num: saved.table.split.map_or(0, |split| split.initial),
                created_index: pending.created_index,
                pieces: chunks.iter().map(Into::into).collect(),
                rehearsal: true,
                memory: partition.memory,
                ..Default::default()
            };
            let rows = restore_partition(&tablets, location, &pending, &request, &on_read).await;
            // If this request fails, the cluster removes the hidden table later.
            let _ = client.admin().give_up_restore(pending.tid).await;

            let rows = rows.map_err(|refusal| failed(&refusal.text))?;
            if let Some(expected) = partition.rows.filter(|expected| *expected != rows) {
                return Err(failed(&format!("it has {rows} rows instead of {expected}")));
            }
            summary.partitions += 1;
            summary.rows += rows;
        }
    }

    let is_own = source::identity(client).await.as_ref() == Some(&backup.id);
    if is_own
        && backup.of.is_empty()
        && level >= TABLE_HISTORY_LEVEL
        && let Some(time) = backup.complete_until()
    {
        LastVerifiedBackup { time, at: wall_ms() }.record(client).await;
    }
    Ok(summary)
}

/// Returns a table with one replica that consists of one partition of `saved`.
fn scratch_table(saved: &TableBackup, pid: usize) -> TableBackup {
    let table = Table {
        // A second attempt replaces the first one.
        name: format!("rehearsal-{}-{pid}", saved.table.tid),
        db: String::new(),
        partition_num: 1,
        split: None,
        replica_num: 1,
        declared_replicas: 1,
        options: Options::default(),
        ..saved.table.clone()
    };
    TableBackup { table, partitions: vec![saved.partitions[pid].clone()], complete_until: None }
}

/// Restores one partition and returns its row count.
async fn restore_partition(
    tablets: &TabletConnections,
    location: &BackupLocation,
    pending: &RestoringTable,
    request: &pb::RestoreRequest,
    progress: &(dyn Fn(u64) + Sync),
) -> Result<u64, Refusal> {
    let endpoint = pending.replicas.first().and_then(|replicas| replicas.first());
    let endpoint = endpoint.ok_or_else(|| Refusal::new(Code::TooFewTablets, "it has no tablet"))?;

    let mut since = Instant::now();
    loop {
        let attempt_start = Instant::now();
        match tablets.restore(endpoint, location, request.clone(), progress).await {
            Ok(reply) => return Ok(reply.rows),
            // The tablet may not know the new table yet.
            Err(refusal)
                if is_retryable(&refusal)
                    && should_retry(&mut since, attempt_start, TABLET_RETRY_TIMEOUT) =>
            {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(refusal) => return Err(refusal),
        }
    }
}

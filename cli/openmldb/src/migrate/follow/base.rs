//! Imports the base data from which following starts: either copies of data directories, or snapshots sent by the
//! leaders.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::PartitionId;
use crate::push::call::Error;
use crate::push::tables::{PartitionInfo, TableInfo};
use anyhow::{Context as _, Result};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use stela_client::{Refusal, WriteError};
use stela_common::fs;

use super::super::checkpoints::MigrationState;
use super::super::import::TableImport;
use super::super::name;
use super::round::FollowSession;

const MAX_CONCURRENT_FETCHES: usize = 4;
const FETCH_ATTEMPTS: u32 = 5;
const FETCH_RETRY_DELAY: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Imports the tables in the directories, except those that were imported before.
pub(super) async fn import(follow: &mut FollowSession<'_>) -> Result<()> {
    let mut source = follow.args.source.clone();
    if let Some(dir) = follow.fetch.clone() {
        follow.retain_source_logs().await?;
        if fetch(follow, &dir).await? {
            source.dir.push(dir);
        }
    }
    if source.dir.is_empty() {
        return Ok(());
    }

    // A table that is missing from these directories is detected later, when it is followed.
    let (tables, _) = source.tables()?;
    follow.retain_source_logs().await?;
    for table in tables {
        if table.unsupported.is_some() || follow.skipped_tables.contains(&table.tid) {
            continue;
        }

        let table_name = name(&table);
        let tid = table.tid;
        let partitions = table.partitions;
        let import = TableImport {
            args: follow.args,
            client: follow.client,
            checkpoints: follow.checkpoints,
            table: Arc::new(table),
            final_state: MigrationState::Follows,
        };
        let imported = async {
            let defined = import.define().await?;
            let state = import.state(&defined).await?;
            if !matches!(state, Some(MigrationState::Follows | MigrationState::Complete)) {
                import.import(&defined).await?;
            }
            anyhow::Ok(())
        };

        // An error from the Stela cluster is passed to the caller. Any other error abandons only this table.
        match Box::pin(imported).await {
            Ok(()) => {}
            Err(error)
                if error.chain().any(|cause| cause.is::<Refusal>() || cause.is::<WriteError>()) =>
            {
                return Err(error.context(table_name));
            }
            Err(error) => {
                follow.abandon_table(tid, &table_name, &format!("{error:#}")).await;
                continue;
            }
        }

        // The fetched snapshots are no longer needed.
        if let Some(dir) = &follow.fetch {
            for pid in 0..partitions {
                fs::remove_dir_all(dir.join(format!("{tid}_{pid}")))?;
            }
        }
    }
    Ok(())
}

/// Fetches the snapshots of all tables that are not imported yet, and returns whether there are any. Snapshots fetched
/// before an interruption are kept, because their import may have started.
async fn fetch(follow: &mut FollowSession<'_>, dir: &Path) -> Result<bool> {
    let infos = follow.tables().await?;
    let mut has_snapshots = false;
    for info in &infos {
        let import = follow.table_import(info);
        if !follow.will_follow(info).await? {
            continue;
        }
        let state = import.state(&import.define().await?).await?;
        if matches!(state, Some(MigrationState::Follows | MigrationState::Complete)) {
            continue;
        }

        let fetches = info.partitions.iter().map(async |partition| {
            fetch_partition(follow, info, partition, dir).await.with_context(|| {
                format!("{}: partition {} cannot be fetched", name(&import.table), partition.pid)
            })
        });
        stream::iter(fetches).buffer_unordered(MAX_CONCURRENT_FETCHES).try_collect::<()>().await?;
        has_snapshots = true;
    }
    Ok(has_snapshots)
}

/// Fetches the snapshot of a partition, with retries. Its directory gets its final name only once it is complete.
async fn fetch_partition(
    follow: &FollowSession<'_>,
    info: &TableInfo,
    partition: &PartitionInfo,
    dir: &Path,
) -> Result<()> {
    let pid = partition.pid;
    let final_dir = dir.join(format!("{}_{pid}", info.tid));
    if fs::exists(&final_dir) {
        return Ok(());
    }

    let temp_dir = dir.join(format!("{}_{pid}.part", info.tid));
    stela_terminal::eprint_status(&format!(
        "{}: fetching the snapshot of partition {pid}",
        name(&info.table())
    ));

    let mut partition = partition.clone();
    let mut attempts = 0;
    loop {
        if fs::exists(&temp_dir) {
            fs::remove_dir_all(&temp_dir)?;
        }
        let term = partition.terms.iter().map(|term| term.term).max().unwrap_or(0);
        follow.checkpoints.set_fetched_in(info.tid, pid, term).await?;
        let fetched = fetch_from_leader(follow, info, &partition, &temp_dir).await;

        attempts += 1;
        match fetched {
            Ok(()) => return Ok(fs::Disk::real().rename(&temp_dir, &final_dir)?),
            Err(error) if attempts == FETCH_ATTEMPTS || matches!(error, Error::NotStored(_)) => {
                return Err(error.into());
            }
            // The leader may have restarted, or have been replaced.
            Err(_) => tokio::time::sleep(FETCH_RETRY_DELAY).await,
        }

        let tables = follow.tables().await.unwrap_or_default();
        let mut partitions = tables
            .into_iter()
            .filter(|table| table.tid == info.tid)
            .flat_map(|table| table.partitions);
        if let Some(current) = partitions.find(|partition| partition.pid == pid) {
            partition = current;
        }
    }
}

/// Makes one attempt to fetch a snapshot into `dir`, and reports periodically that it is still waiting.
async fn fetch_from_leader(
    follow: &FollowSession<'_>,
    info: &TableInfo,
    partition: &PartitionInfo,
    dir: &Path,
) -> Result<(), Error> {
    let pid = partition.pid;
    let leader = follow.from.tablet(partition.leader().ok_or(Error::NotLeader)?);
    let fetch =
        follow.store.fetch.snapshot(PartitionId::new(info.tid, pid), &leader, follow.listen, dir);

    let mut fetch = std::pin::pin!(fetch);
    loop {
        if let Ok(result) = tokio::time::timeout(PROGRESS_INTERVAL, &mut fetch).await {
            return result;
        }
        stela_terminal::eprint_status(&format!(
            "{}: waiting for the snapshot of partition {pid}: its leader is loading it, or is still sending",
            name(&info.table())
        ));
    }
}

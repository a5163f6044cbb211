//! The rows with which following begins: from copies of directories, or from snapshots that the leaders send.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use stela_common::fs;
use stela_openmldb::push::call::Tablet;
use stela_openmldb::push::tables::{PartitionInfo, TableInfo};

use super::super::import::One;
use super::super::marks::State;
use super::super::name;
use super::round::Follow;

/// The snapshots that come at a time.
const AT_ONCE: usize = 4;

/// Imports the tables in the directories, except those that were imported before.
pub(super) async fn import(follow: &mut Follow<'_>) -> Result<()> {
    let mut source = follow.args.source.clone();
    if let Some(dir) = follow.fetch.clone() {
        follow.hold().await;
        if fetch(follow, &dir).await? {
            source.dir.push(dir);
        }
    }
    if source.dir.is_empty() {
        return Ok(());
    }
    // A table that these directories lack is noticed when it is followed.
    let (tables, _) = source.tables()?;
    follow.hold().await;
    for table in tables {
        if table.unsupported.is_some() {
            continue;
        }
        let (before, tid, partitions) = (name(&table), table.tid, table.partitions);
        let (args, client, marks) = (follow.args, follow.client, follow.marks);
        let one = One { args, client, marks, table: Arc::new(table), then: State::Follows };
        let defined = one.define().await.with_context(|| before.clone())?;
        if !matches!(one.state(&defined).await?, Some(State::Follows | State::Complete)) {
            one.import(&defined).await.with_context(|| before)?;
        }
        if let Some(dir) = &follow.fetch {
            for pid in 0..partitions {
                fs::remove_dir_all(dir.join(format!("{tid}_{pid}")))?;
            }
        }
    }
    Ok(())
}

/// Gets the snapshots of all tables that are not there yet. Returns whether there are any. What was fetched before an
/// interruption is kept, since its import may have begun.
async fn fetch(follow: &mut Follow<'_>, dir: &Path) -> Result<bool> {
    let infos = follow.from.tables().await.map_err(|why| anyhow!(why))?;
    let mut found = false;
    for info in infos.iter().filter(|info| follow.wants(info)) {
        let one = follow.one(info);
        if one.table.unsupported.is_some() {
            continue;
        }
        let state = one.state(&one.define().await?).await?;
        if matches!(state, Some(State::Follows | State::Complete)) {
            continue;
        }
        let fetched = info.partitions.iter().map(async |partition| {
            fetch_one(follow, info, partition, dir).await.with_context(|| {
                format!("{}: partition {} cannot be fetched", name(&one.table), partition.pid)
            })
        });
        stream::iter(fetched).buffer_unordered(AT_ONCE).try_collect::<()>().await?;
        found = true;
    }
    Ok(found)
}

async fn fetch_one(
    follow: &Follow<'_>,
    info: &TableInfo,
    partition: &PartitionInfo,
    dir: &Path,
) -> Result<()> {
    let pid = partition.pid;
    let whole = dir.join(format!("{}_{pid}", info.tid));
    if fs::exists(&whole) {
        return Ok(());
    }
    let part = dir.join(format!("{}_{pid}.part", info.tid));
    if fs::exists(&part) {
        fs::remove_dir_all(&part)?;
    }
    let leader = Tablet::new(partition.leader().context("it has no leader")?);
    crate::tell(&format!("{}: fetches the snapshot of partition {pid}", name(&info.table())));
    let fetch = &follow.store.fetch;
    fetch.snapshot((info.tid, pid), &leader, follow.listen, &part).await?;
    fs::Disk::real().rename(&part, &whole)?;
    Ok(())
}

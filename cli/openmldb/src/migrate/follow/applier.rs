//! Applies the log entries of one OpenMLDB partition in order.
//!
//! Invariants:
//! * Everything that the [`PartitionProgress`] records is stored, and nothing beyond its checkpoint is acknowledged,
//!   because the leader may delete acknowledged entries from its binlog.
//! * Rows are stored in batches. Each batch has a request id and a checkpoint of its end, so a retry forms the same
//!   batch and is stored only once.
//! * A delete starts only after all earlier rows are stored, and is checkpointed before any later row is stored. A
//!   retried delete therefore cannot remove a later row.

use crate::changes::{Change, DeleteRange};
use crate::entry::Entry;
use anyhow::{Result, anyhow, bail};
use parking_lot::Mutex;
use stela_client::{Client, TableHandle};
use stela_common::clock::wall_ms;

use crate::rows::RowError;

use super::super::checkpoints::CheckpointStore;
use super::super::compare::Tally;
use super::super::partition_import::{self, ConvertedRow};
use super::super::put::put_once;
use super::super::strings::FallbackEncoding;
use super::delete;
use super::progress::{BatchEnd, PartitionProgress, PendingDelete};
use super::source::SourceTable;
use super::status::PartitionStatus;

/// The state of a followed partition.
#[derive(Default)]
pub(super) struct FollowedPartition {
    pub(super) pid: u32,
    /// The timestamp of the last checkpoint, and the current progress.
    checkpoint: tokio::sync::Mutex<(u64, PartitionProgress)>,
    /// Held shared while entries are stored, and exclusively while the rows are compared.
    compare_lock: tokio::sync::RwLock<()>,
    pub(super) status: Mutex<PartitionStatus>,
}

impl FollowedPartition {
    pub(super) fn new(pid: u32) -> Self {
        Self { pid, ..Self::default() }
    }

    /// Loads the progress from the last checkpoint. `tid` is the table's id in OpenMLDB.
    pub(super) async fn resume(
        &self,
        marks: &CheckpointStore,
        to: &TableHandle,
        tid: u32,
    ) -> Result<()> {
        let found = marks.newest::<PartitionProgress>(&progress_key(to, self.pid)).await?;
        let (time, mut progress) = match found {
            Some(found) => found,
            None => match marks.import_checkpoint(to.tid(), self.pid).await? {
                Some(mark) => {
                    let after = PartitionProgress::after_import(&mark);
                    (
                        0,
                        after.ok_or_else(|| {
                            anyhow!("the checkpoint of its import cannot be read")
                        })?,
                    )
                }
                None => {
                    (0, PartitionProgress { empty_at: Some(0), ..PartitionProgress::default() })
                }
            },
        };
        if progress.tid != 0 && progress.tid != tid {
            bail!("it was dropped in OpenMLDB and created again: drop it in Stela, too");
        }
        progress.tid = tid;
        // If a snapshot's last entry is unknown, divergence is detected from the elections since it was fetched.
        let fetched_in = marks.fetched_in(tid, self.pid).await?;
        {
            let mut seen = self.status.lock();
            (seen.progress, seen.fetched_in) = (progress.clone(), fetched_in);
        }
        *self.checkpoint.lock().await = (time, progress);
        Ok(())
    }

    /// Stores entries that follow the last stored one. On an error, the leader must resend them.
    pub(super) async fn store(
        &self,
        to: WriteContext<'_>,
        source: &SourceTable,
        mut entries: Vec<Entry>,
    ) -> Result<()> {
        // Fail instead of waiting, because a waiting request could race with its own retry.
        let Ok(_changing) = self.compare_lock.try_read() else {
            bail!("its rows are being compared")
        };
        let mut checkpoint = self.checkpoint.lock().await;
        self.status.lock().admit_entries()?;
        if let Some(batch) = checkpoint.1.batch {
            let Some(end) = entries.iter().position(|entry| entry.log_index == batch.last) else {
                // Re-register the receiver, which makes the leader send as many entries as it can in one request.
                self.status.lock().needs_reregistration = true;
                bail!("the entries up to {} must arrive in one request, as before", batch.last);
            };
            if batch.fingerprint.is_some_and(|stored| stored != entries[end].fingerprint()) {
                self.status.lock().replaced = Some(batch.last);
                bail!("entry {} is not the one that was received before", batch.last);
            }
            let later = entries.split_off(end + 1);
            self.apply_entries(to, source, &mut checkpoint, entries).await?;
            entries = later;
        }
        self.apply_entries(to, source, &mut checkpoint, entries).await
    }

    async fn apply_entries(
        &self,
        to: WriteContext<'_>,
        source: &SourceTable,
        checkpoint: &mut (u64, PartitionProgress),
        entries: Vec<Entry>,
    ) -> Result<()> {
        // `done` is the progress already stored, and `next` the progress once the pending rows are stored.
        let mut done = PartitionProgress { batch: None, ..checkpoint.1.clone() };
        let (mut next, mut rows) = (done.clone(), Vec::new());
        for entry in entries {
            let (index, term) = (entry.log_index, entry.term);
            let at = BatchEnd { last: index, term, fingerprint: Some(entry.fingerprint()) };
            match source.changes.decode_entry(&entry) {
                Ok(Change::Nothing) => {}
                Ok(Change::Put(row)) => {
                    next.put = next.put.max(row.inserted_at);
                    match partition_import::convert_row(&source.table, to.table, &row, to.encoding)
                    {
                        Ok(converted) => rows.push((at, converted)),
                        Err(error) => self.skip_entry(to, &mut next, index, &error.to_string()),
                    }
                }
                Ok(Change::Delete(range)) => {
                    self.store_batch(to, checkpoint, (&done, &mut next), std::mem::take(&mut rows))
                        .await?;
                    self.apply_delete((to, source), checkpoint, &mut next, index, &range).await?;
                }
                Err(RowError::Version(version)) => {
                    self.store_batch(to, checkpoint, (&done, &mut next), rows).await?;
                    self.write_checkpoint(to, checkpoint, &next).await?;
                    bail!("entry {index} has version {version} of the columns, which is new");
                }
                Err(error) => self.skip_entry(to, &mut next, index, &error.to_string()),
            }
            (next.last, next.term, next.fingerprint) = (index, term, at.fingerprint);
            if rows.is_empty() {
                if next.rows == 0 {
                    next.empty_at = Some(index);
                }
                done = next.clone();
            }
        }
        self.store_batch(to, checkpoint, (&done, &mut next), rows).await?;
        self.write_checkpoint(to, checkpoint, &next).await
    }

    /// Blocks new entries while the guard is held. The leader retains them and resends them.
    pub(super) async fn pause_writes(&self) -> tokio::sync::RwLockWriteGuard<'_, ()> {
        self.compare_lock.write().await
    }

    /// Stores rows as one batch and adds them to `next`, which the caller checkpoints afterwards.
    async fn store_batch(
        &self,
        to: WriteContext<'_>,
        checkpoint: &mut (u64, PartitionProgress),
        (done, next): (&PartitionProgress, &mut PartitionProgress),
        rows: Vec<(BatchEnd, ConvertedRow)>,
    ) -> Result<()> {
        let Some((end, _)) = rows.last() else { return Ok(()) };
        let end = match checkpoint.1.batch {
            Some(pending) if pending.last > done.last => pending,
            _ => {
                let pending = PartitionProgress { batch: Some(*end), ..done.clone() };
                self.write_checkpoint(to, checkpoint, &pending).await?;
                *end
            }
        };
        let id = format!("openmldb {} {} up to {}", to.table.tid(), self.pid, end.last);
        let (entries, rows): (Vec<_>, Vec<_>) =
            rows.into_iter().map(|(at, given)| ((at.last, given.sum), given.row)).unzip();
        let rejected = put_once(to.client, to.table, rows, &id).await?;
        next.rows += (entries.len() - rejected.len()) as u64;
        next.sum = entries.iter().fold(next.sum, |all, (_, sum)| all.wrapping_add(*sum));
        for (at, reason) in rejected {
            let (entry, sum) = entries[at];
            next.sum = next.sum.wrapping_sub(sum);
            self.skip_entry(to, next, entry, &reason.to_string());
        }
        Ok(())
    }

    /// Applies a delete. All rows before the entry must already be stored.
    async fn apply_delete(
        &self,
        (to, source): (WriteContext<'_>, &SourceTable),
        checkpoint: &mut (u64, PartitionProgress),
        next: &mut PartitionProgress,
        entry: u64,
        range: &DeleteRange,
    ) -> Result<()> {
        let keys = match delete::matching_keys(to.table.schema(), range, to.encoding) {
            Ok(_) if range.key.is_none() => {
                if source.has_partition_key || to.encoding.is_some() {
                    let reason = "it deletes rows of all keys, and their partitions are not known: delete them in Stela, too";
                    self.skip_entry(to, next, entry, reason);
                    return Ok(());
                }
                delete::keys_of_partition(to.client, to.table, range, self.pid).await?
            }
            Ok(keys) => keys,
            Err(reason) => {
                self.skip_entry(to, next, entry, &reason.to_string());
                return Ok(());
            }
        };
        let pending = next.deleting.take().filter(|deleting| deleting.entry == entry);
        let deleting = match pending {
            Some(deleting) => deleting,
            None => {
                let Tally { rows, sum } =
                    delete::tally_rows(to.client, to.table, &keys, range).await?;
                if rows == 0 {
                    return Ok(());
                }
                PendingDelete { entry, rows, sum }
            }
        };
        next.deleting = Some(deleting);
        self.write_checkpoint(to, checkpoint, next).await?;
        delete::delete_rows(to.client, to.table, &keys, range).await?;
        next.deleting = None;
        next.rows = next.rows.saturating_sub(deleting.rows);
        next.sum = next.sum.wrapping_sub(deleting.sum);
        Ok(())
    }

    fn skip_entry(
        &self,
        to: WriteContext<'_>,
        next: &mut PartitionProgress,
        entry: u64,
        reason: &str,
    ) {
        next.refused += 1;
        let table = to.table.schema().full_name();
        stela_terminal::eprint_status(&format!(
            "{table}: partition {}: entry {entry} is left out: {reason}",
            self.pid
        ));
    }

    async fn write_checkpoint(
        &self,
        to: WriteContext<'_>,
        checkpoint: &mut (u64, PartitionProgress),
        next: &PartitionProgress,
    ) -> Result<()> {
        // The clock may have been set back.
        let time = wall_ms().max(checkpoint.0 + 1);
        to.marks.set_at(&progress_key(to.table, self.pid), next, time).await?;
        *checkpoint = (time, next.clone());
        self.status.lock().progress = next.clone();
        Ok(())
    }
}

/// The target table of a partition, and what is needed to write to it.
#[derive(Clone, Copy)]
pub(super) struct WriteContext<'a> {
    pub(super) client: &'a Client,
    pub(super) marks: &'a CheckpointStore,
    pub(super) table: &'a TableHandle,
    pub(super) encoding: FallbackEncoding,
}

/// Returns the key of a partition's progress in the checkpoint table.
fn progress_key(to: &TableHandle, pid: u32) -> String {
    format!("follow {} {pid}", to.tid())
}

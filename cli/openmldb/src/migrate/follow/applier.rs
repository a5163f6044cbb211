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

/// The last checkpoint that was written for a partition.
#[derive(Default)]
struct Checkpoint {
    /// The timestamp of its row in the checkpoint table, which that of the next checkpoint must exceed.
    time: u64,
    progress: PartitionProgress,
}

/// The state of a followed partition.
#[derive(Default)]
pub(super) struct FollowedPartition {
    pub(super) pid: u32,
    checkpoint: tokio::sync::Mutex<Checkpoint>,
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
        checkpoints: &CheckpointStore,
        table: &TableHandle,
        tid: u32,
    ) -> Result<()> {
        let stored =
            checkpoints.newest::<PartitionProgress>(&progress_key(table, self.pid)).await?;

        // A partition that was never followed continues from its import, or else starts empty.
        let (time, mut progress) = match stored {
            Some(stored) => stored,
            None => match checkpoints.import_checkpoint(table.tid(), self.pid).await? {
                Some(checkpoint) => {
                    let progress = PartitionProgress::after_import(&checkpoint)
                        .ok_or_else(|| anyhow!("the checkpoint of its import cannot be read"))?;
                    (0, progress)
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
        let fetched_in = checkpoints.fetched_in(tid, self.pid).await?;
        {
            let mut status = self.status.lock();
            status.progress = progress.clone();
            status.fetched_in = fetched_in;
        }
        *self.checkpoint.lock().await = Checkpoint { time, progress };
        Ok(())
    }

    /// Stores entries that follow the last stored one. On an error, the leader must resend them.
    pub(super) async fn store(
        &self,
        context: WriteContext<'_>,
        source: &SourceTable,
        mut entries: Vec<Entry>,
    ) -> Result<()> {
        // Fail instead of waiting, because a waiting request could race with its own retry.
        let Ok(_changing) = self.compare_lock.try_read() else {
            bail!("its rows are being compared")
        };
        let mut checkpoint = self.checkpoint.lock().await;
        self.status.lock().validate_entries()?;

        // An interrupted batch is formed again with the same end, so that it gets the same request id.
        if let Some(batch) = checkpoint.progress.batch {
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
            self.apply_entries(context, source, &mut checkpoint, entries).await?;
            entries = later;
        }

        self.apply_entries(context, source, &mut checkpoint, entries).await
    }

    /// Applies entries in order. The rows between two deletes are stored as one batch.
    async fn apply_entries(
        &self,
        context: WriteContext<'_>,
        source: &SourceTable,
        checkpoint: &mut Checkpoint,
        entries: Vec<Entry>,
    ) -> Result<()> {
        // `done` is the progress already stored, and `next` the progress once the pending rows are stored.
        let mut done = PartitionProgress { batch: None, ..checkpoint.progress.clone() };
        let mut next = done.clone();
        let mut rows = Vec::new();

        for entry in entries {
            let index = entry.log_index;
            let end =
                BatchEnd { last: index, term: entry.term, fingerprint: Some(entry.fingerprint()) };
            match source.changes.decode_entry(&entry) {
                Ok(Change::Nothing) => {}
                Ok(Change::Put(row)) => {
                    next.put = next.put.max(row.inserted_at);
                    match partition_import::convert_row(
                        &source.table,
                        context.table,
                        &row,
                        context.encoding,
                    ) {
                        Ok(converted) => rows.push((end, converted)),
                        Err(error) => {
                            self.skip_entry(context, &mut next, index, &error.to_string())
                        }
                    }
                }
                Ok(Change::Delete(range)) => {
                    self.store_batch(
                        context,
                        checkpoint,
                        &done,
                        &mut next,
                        std::mem::take(&mut rows),
                    )
                    .await?;
                    self.apply_delete(context, source, checkpoint, &mut next, index, &range)
                        .await?;
                }
                Err(RowError::Version(version)) => {
                    // Columns were added after the decoder was created. The entry is not skipped: progress is saved up
                    // to the entry before it, and the error makes the leader resend it.
                    self.store_batch(context, checkpoint, &done, &mut next, rows).await?;
                    self.write_checkpoint(context, checkpoint, &next).await?;
                    bail!("entry {index} has version {version} of the columns, which is new");
                }
                Err(error) => self.skip_entry(context, &mut next, index, &error.to_string()),
            }

            next.last = index;
            next.term = end.term;
            next.fingerprint = end.fingerprint;
            if rows.is_empty() {
                if next.rows == 0 {
                    next.empty_at = Some(index);
                }
                done = next.clone();
            }
        }

        self.store_batch(context, checkpoint, &done, &mut next, rows).await?;
        self.write_checkpoint(context, checkpoint, &next).await
    }

    /// Blocks new entries while the guard is held. The leader retains them and resends them.
    pub(super) async fn pause_writes(&self) -> tokio::sync::RwLockWriteGuard<'_, ()> {
        self.compare_lock.write().await
    }

    /// Stores rows as one batch and adds them to `next`, which the caller checkpoints afterwards.
    async fn store_batch(
        &self,
        context: WriteContext<'_>,
        checkpoint: &mut Checkpoint,
        done: &PartitionProgress,
        next: &mut PartitionProgress,
        rows: Vec<(BatchEnd, ConvertedRow)>,
    ) -> Result<()> {
        let Some((end, _)) = rows.last() else { return Ok(()) };

        // The end of the batch is checkpointed before its rows are sent, unless an earlier attempt has done so.
        let end = match checkpoint.progress.batch {
            Some(pending) if pending.last > done.last => pending,
            _ => {
                let pending = PartitionProgress { batch: Some(*end), ..done.clone() };
                self.write_checkpoint(context, checkpoint, &pending).await?;
                *end
            }
        };

        let id = format!("openmldb {} {} up to {}", context.table.tid(), self.pid, end.last);
        let (entries, rows): (Vec<_>, Vec<_>) = rows
            .into_iter()
            .map(|(end, converted)| ((end.last, converted.sum), converted.row))
            .unzip();
        let rejected = put_once(context.client, context.table, rows, &id).await?;

        // The row count and the checksum cover only the rows that the table accepted.
        next.rows += (entries.len() - rejected.len()) as u64;
        next.sum = entries.iter().fold(next.sum, |total, (_, sum)| total.wrapping_add(*sum));
        for (i, reason) in rejected {
            let (entry, sum) = entries[i];
            next.sum = next.sum.wrapping_sub(sum);
            self.skip_entry(context, next, entry, &reason.to_string());
        }
        Ok(())
    }

    /// Applies a delete. All rows before the entry must already be stored.
    async fn apply_delete(
        &self,
        context: WriteContext<'_>,
        source: &SourceTable,
        checkpoint: &mut Checkpoint,
        next: &mut PartitionProgress,
        entry: u64,
        range: &DeleteRange,
    ) -> Result<()> {
        let keys = match delete::matching_keys(context.table.schema(), range, context.encoding) {
            Ok(_) if range.key.is_none() => {
                if source.has_partition_key || context.encoding.is_some() {
                    let reason = "it deletes rows of all keys, and their partitions are not known: delete them in Stela, too";
                    self.skip_entry(context, next, entry, reason);
                    return Ok(());
                }
                delete::keys_of_partition(context.client, context.table, range, self.pid).await?
            }
            Ok(keys) => keys,
            Err(reason) => {
                self.skip_entry(context, next, entry, &reason.to_string());
                return Ok(());
            }
        };

        // An interrupted delete may have removed rows already, so its checkpointed tally is reused.
        let pending = next.deleting.take().filter(|deleting| deleting.entry == entry);
        let deleting = match pending {
            Some(deleting) => deleting,
            None => {
                let Tally { rows, sum } =
                    delete::tally_rows(context.client, context.table, &keys, range).await?;
                if rows == 0 {
                    return Ok(());
                }
                PendingDelete { entry, rows, sum }
            }
        };

        next.deleting = Some(deleting);
        self.write_checkpoint(context, checkpoint, next).await?;
        delete::delete_rows(context.client, context.table, &keys, range).await?;

        next.deleting = None;
        next.rows = next.rows.saturating_sub(deleting.rows);
        next.sum = next.sum.wrapping_sub(deleting.sum);
        Ok(())
    }

    fn skip_entry(
        &self,
        context: WriteContext<'_>,
        next: &mut PartitionProgress,
        entry: u64,
        reason: &str,
    ) {
        next.refused += 1;
        let table = context.table.schema().full_name();
        stela_terminal::eprint_status(&format!(
            "{table}: partition {}: entry {entry} is left out: {reason}",
            self.pid
        ));
    }

    async fn write_checkpoint(
        &self,
        context: WriteContext<'_>,
        checkpoint: &mut Checkpoint,
        next: &PartitionProgress,
    ) -> Result<()> {
        // The clock may have been set back.
        let time = wall_ms().max(checkpoint.time + 1);
        context.checkpoints.set_at(&progress_key(context.table, self.pid), next, time).await?;
        *checkpoint = Checkpoint { time, progress: next.clone() };
        self.status.lock().progress = next.clone();
        Ok(())
    }
}

/// The target table of a partition, and what is needed to write to it.
#[derive(Clone, Copy)]
pub(super) struct WriteContext<'a> {
    pub(super) client: &'a Client,
    pub(super) checkpoints: &'a CheckpointStore,
    pub(super) table: &'a TableHandle,
    pub(super) encoding: FallbackEncoding,
}

/// Returns the key of a partition's progress in the checkpoint table.
fn progress_key(table: &TableHandle, pid: u32) -> String {
    format!("follow {} {pid}", table.tid())
}

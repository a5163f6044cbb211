//! One pass of a backup: asks the leader of each partition to upload what the location lacks.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _};
use stela_proto::nameserver as ns;
use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::level::Level;
use stela_types::schema::Table;
use stela_types::wire;

use super::children::{Continuation, KnownSplits, Waves};
use super::{BackupCoordinator, BackupProgress, PartitionTask, RETRY_DELAY};
use crate::chunk::BackupChunk;
use crate::completeness::{COMPLETENESS_LEVEL, Watermarks};
use crate::lease::PartitionCheckpoint;
use crate::location::Error;
use crate::manifest::{Backup, PartitionBackup};
use crate::source::TABLE_HISTORY_LEVEL;
use crate::tablets::{TabletConnection, call_error, is_retryable, location_message, should_retry};

/// The format level from which a backup records when a partition has started over.
const STARTED_OVER_LEVEL: Level = Level(6);
/// How long a partition may be without a leader.
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of partitions that are backed up concurrently across the cluster.
const MAX_CONCURRENT_PARTITIONS: usize = 64;

/// The result of looking up a partition's leader.
enum LeaderLookup {
    Address(String),
    NoLeader,
    /// The table no longer exists.
    NoTable,
}

impl BackupCoordinator<'_> {
    /// Backs up the partitions concurrently. Tables that are dropped meanwhile and cannot be saved are omitted.
    /// `until` is the backup time, or 0 in the first pass, which has none.
    pub(super) async fn back_up_partitions(
        &self,
        tasks: Vec<PartitionTask>,
        until: u64,
        watermarks: &Watermarks,
    ) -> Result<Vec<PartitionTask>, Error> {
        self.done.store(0, Ordering::Relaxed);
        let mut waves = Waves::new(tasks, until == 0);

        while let Some(wave) = waves.next_wave() {
            self.partitions.store(waves.partitions(), Ordering::Relaxed);
            let uploads = futures::stream::iter(wave).map(|task| async {
                let written = self.back_up_partition(task, until, watermarks).await;
                self.done.fetch_add(1, Ordering::Relaxed);
                self.report_progress();
                written
            });

            let written: Vec<Option<PartitionTask>> =
                uploads.buffered(MAX_CONCURRENT_PARTITIONS).try_collect().await?;
            for task in written.into_iter().flatten() {
                waves.finish(task);
            }
        }
        Ok(waves.into_finished())
    }

    fn report_progress(&self) {
        (self.progress)(BackupProgress {
            done: self.done.load(Ordering::Relaxed),
            partitions: self.partitions.load(Ordering::Relaxed),
            bytes: self.bytes.load(Ordering::Relaxed),
        });
    }

    /// Backs up one partition through its current leader, retrying on transient errors. Returns `None` if the table was
    /// dropped and cannot be saved.
    async fn back_up_partition(
        &self,
        mut task: PartitionTask,
        until: u64,
        watermarks: &Watermarks,
    ) -> Result<Option<PartitionTask>, Error> {
        if task.precedes_split {
            return Ok(Some(task));
        }

        let mut failing_since = Instant::now();
        // A dropped table may have lost its tablets unnoticed, so it gets a shorter timeout.
        let is_dropped = task.table.hidden.is_some();
        let timeout = if is_dropped { NO_LEADER_TIMEOUT / 10 } else { NO_LEADER_TIMEOUT };

        loop {
            let attempt_start = Instant::now();
            let lookup = self.find_leader(&task).await?;
            let attempt = match lookup {
                LeaderLookup::Address(leader) => {
                    self.request_upload(&leader, &mut task, until).await
                }
                LeaderLookup::NoLeader => {
                    Err(Refusal::new(Code::TableIsFollower, "it has no leader"))
                }
                LeaderLookup::NoTable => return Ok(None),
            };

            match attempt {
                Ok(changed) => {
                    let is_first_pass = until == 0;
                    if changed && is_first_pass {
                        self.write_checkpoint(&task).await?;
                    }
                    return Ok(Some(task));
                }
                // A partition that awaits its first copy has nothing to save, and the manifest marks its table.
                Err(refusal)
                    if refusal.code == Code::TableLoading
                        && watermarks.lacks_copy(&task.table)
                        && self.level >= COMPLETENESS_LEVEL =>
                {
                    return Ok(Some(task));
                }
                Err(refusal)
                    if is_retryable(&refusal)
                        && should_retry(&mut failing_since, attempt_start, timeout) =>
                {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(refusal) if is_dropped => {
                    let table = task.table.full_name();
                    tracing::warn!(table, why = refusal.text, "a dropped table is not saved");
                    return Ok(None);
                }
                Err(refusal) => {
                    let resume_hint = match self.bytes.load(Ordering::Relaxed) {
                        0 => "",
                        _ => "; what is done is kept, and the same command continues",
                    };
                    let pid = task.pid;
                    let table = task.table.full_name();
                    let reason = refusal.text;
                    let text = format!(
                        "partition {pid} of table {table} is not saved: {reason}{resume_hint}"
                    );
                    return Err(Error::Rejected(text));
                }
            }
        }
    }

    /// Looks up the address of a partition's leader.
    async fn find_leader(&self, task: &PartitionTask) -> Result<LeaderLookup, Error> {
        let Table { db, name, .. } = &task.table;
        let admin = self.client.admin();
        let refused = |e: Refusal| {
            Error::Rejected(format!("cannot look up the partition leader: {}", e.text))
        };

        let mut rows = match admin.show_table(db, name, false).await {
            Ok(reply) => reply.tables,
            Err(e) if e.code == Code::TableNotFound => Vec::new(),
            Err(e) => return Err(refused(e)),
        };
        let is_same_table = |row: &ns::TableRow| {
            row.table.as_ref().is_some_and(|table| table.tid == task.table.tid.0 && table.db == *db)
        };
        if self.level >= TABLE_HISTORY_LEVEL && !rows.iter().any(is_same_table) {
            rows = admin.show_dropped().await.map_err(refused)?.tables;
            if !rows.iter().any(is_same_table) {
                // The table may have been undropped under another name.
                rows = admin.show_table(db, "", true).await.map_err(refused)?.tables;
            }
        }

        let Some(row) = rows.iter().find(|row| is_same_table(row)) else {
            return Ok(LeaderLookup::NoTable);
        };
        let partition = row.partitions.iter().find(|partition| partition.pid == task.pid);
        let leader = partition.and_then(|partition| {
            partition.replicas.iter().find(|replica| replica.leader && replica.alive)
        });
        match leader {
            Some(replica) => Ok(LeaderLookup::Address(replica.endpoint.clone())),
            None => Ok(LeaderLookup::NoLeader),
        }
    }

    /// Requests that the leader upload what the location lacks. Returns whether it uploaded any chunk.
    async fn request_upload(
        &self,
        leader: &str,
        task: &mut PartitionTask,
        until: u64,
    ) -> Result<bool, Refusal> {
        let TabletConnection { mut tablet, slots, storage_reached } =
            self.tablets.connection(leader)?;
        let _slot = slots.acquire().await;

        let location = pb::BackupPlace {
            folder: self.lease.name.clone(),
            secret: self.lease.secret.clone(),
            ..location_message(self.location, &storage_reached)
        };
        let may_check = task.stored.last == 0 && until == 0 && self.level >= STARTED_OVER_LEVEL;
        let discarded = task.discarded.as_ref().filter(|_| may_check);
        let previous = discarded.unwrap_or(&task.stored);
        let request = pb::BackupRequest {
            target: Some(pb::Target {
                tid: task.table.tid.0,
                pid: task.pid,
                epoch: 0,
                partition_num: task.table.partition_num,
                created: 0,
                signature: 0,
            }),
            place: Some(location),
            after: previous.last,
            after_epoch: previous.epoch,
            after_uncleans: previous.uncleans,
            discards_earlier: discarded.is_some(),
            whole: task.needs_snapshot,
            log: self.options.log,
            until,
            bytes_s: self.options.bytes_s,
            // Only the first pass continues the chunks of an earlier backup.
            after_time: if until == 0 { stored_until(previous) } else { 0 },
            stored_runs: task.stored_runs(),
            accepts_runs: true,
        };

        let mut replies = tablet.backup(request).await.map_err(call_error)?.into_inner();

        // The leader streams its progress, and lists the chunks in its final reply.
        let mut bytes_read = 0;
        while let Some(reply) = replies.message().await.map_err(call_error)? {
            wire::outcome(reply.status.as_ref())?;

            self.bytes.fetch_add(reply.done.saturating_sub(bytes_read), Ordering::Relaxed);
            bytes_read = bytes_read.max(reply.done);
            self.report_progress();
            if reply.done > 0 || reply.finished {
                storage_reached.store(true, Ordering::Relaxed);
            }
            if !reply.finished {
                continue;
            }

            self.time.fetch_max(reply.time, Ordering::Relaxed);
            return Ok(task.record_upload(reply, self.level));
        }
        Err(Refusal::new(Code::RpcFailed, "the reply stream ended early"))
    }

    /// Saves the progress of a partition, so that the backup can resume after an interruption.
    async fn write_checkpoint(&self, task: &PartitionTask) -> Result<(), Error> {
        let tid = task.table.tid.0;
        let pid = task.pid;
        let created_index = task.table.created_index;
        let checkpoint =
            PartitionCheckpoint { tid, pid, created_index, partition: task.stored.clone() };
        let text = serde_json::to_vec(&checkpoint).map_err(|e| Error::Rejected(e.to_string()))?;
        self.location
            .write(&Backup::path(&self.lease.name, &format!("{tid}_{pid}.part")), text)
            .await
    }
}

/// Returns an upper bound on the time of the last stored entry, by which the leader recognizes another history.
fn stored_until(stored: &PartitionBackup) -> u64 {
    let last_chunks = stored.chunks.iter().filter(|chunk| chunk.last == stored.last);
    last_chunks.map(|chunk| chunk.until).min().unwrap_or(0)
}

impl PartitionTask {
    /// Returns the runs that the location has.
    fn stored_runs(&self) -> Vec<pb::BackupPiece> {
        self.stored.runs().into_iter().chain(&self.parent_runs).map(Into::into).collect()
    }

    /// Records the final reply of an upload. Returns whether the leader uploaded any chunk.
    fn record_upload(&mut self, reply: pb::BackupReply, level: Level) -> bool {
        let changed = !reply.pieces.is_empty();
        let origin = reply.split_points.iter().find(|point| point.child == self.pid);
        let ends_at_origin = origin.is_some_and(|point| point.offset == self.stored.last);
        let has_own_chunks = self.stored.chunks.iter().any(|chunk| chunk.ancestor.is_none());
        self.continuation = if reply.anew {
            Continuation::StartedOver
        } else if ends_at_origin && has_own_chunks {
            Continuation::AtSplitPoint
        } else {
            Continuation::InOwnLog
        };

        // The leader's log may not continue from the end of the previous backup.
        let has_started_over = reply.has_other_history || (reply.anew && self.stored.last > 0);
        if has_started_over && level >= STARTED_OVER_LEVEL {
            self.stored.started_over_at =
                if reply.epoch_since > 0 { reply.epoch_since } else { reply.time };
        }
        if reply.anew {
            self.stored.chunks.clear();
        }
        self.wrote_snapshot |= reply.pieces.iter().any(|chunk| chunk.rows);
        self.stored.chunks.extend(reply.pieces.into_iter().map(BackupChunk::from));

        let points = reply.split_points.into_iter().map(Into::into).collect();
        self.known_splits = Some(KnownSplits { count: reply.partition_num, points });

        self.stored.last = reply.last;
        self.stored.epoch = reply.last_epoch;
        self.stored.uncleans = reply.uncleans;
        if level >= TABLE_HISTORY_LEVEL {
            self.stored.rows = reply.rows;
            self.stored.memory = reply.memory;
        }
        changed
    }
}

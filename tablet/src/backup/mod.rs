//! Writes partitions to a backup location, and restores replicas from it.
//!
//! [`mod@save`] backs up the leader's snapshot and log. [`mod@restore`] fills an empty replica of a table that is being
//! restored: [`download`] fetches the snapshot for it, and [`append`] adds the later entries to its log, which
//! [`log_chunk`] decodes. After a split, [`ancestors`] builds the snapshot from the chunks of earlier partitions, and
//! [`compact`] removes the rows of other partitions from its runs.

mod ancestors;
mod append;
mod compact;
mod download;
mod log_chunk;
mod restore;
mod save;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use stela_backup::location::Settings;
use stela_backup::{BackupLocation, Error};
use stela_engine::snapshot::Header;
use stela_engine::snapshot::manifest::Manifest;
use stela_engine::snapshot::skipped_puts::SkippedPuts;
use stela_proto::tablet as pb;
use stela_shard::dedup::DedupSnapshot;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, Offset, PartitionKey};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

pub(crate) use self::download::{download_path, remove_restore_leftovers};
pub(crate) use self::restore::serve as restore;
pub(crate) use self::save::serve as save;
#[cfg(test)]
pub(crate) use self::save::was_rolled_back;

/// The interval at which progress is reported.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// The epoch of all restored entries. The first leader gets a higher epoch.
const RESTORE_EPOCH: Epoch = Epoch(1);

fn backup_failed(error: &Error) -> Refusal {
    Refusal::new(Code::BackupFailed, error.to_string())
}

fn unreadable_error(reason: impl std::fmt::Display) -> Refusal {
    Refusal::new(Code::Quarantined, format!("{}: {reason}", Code::Quarantined.text()))
}

/// Opens a backup location. Settings that the request omits come from the tablet's environment.
fn open_location(location: pb::BackupPlace) -> Result<BackupLocation, Refusal> {
    let settings = Settings(location.settings.into_iter().collect());
    let opened = BackupLocation::open(&location.url, settings.or_environment(&location.url));
    Ok(opened.map_err(|error| backup_failed(&error))?.with_known_reachable(location.answered))
}

/// Adapts a header to the restored table, by replacing the original's identity, epochs, request IDs and log position.
fn restored_header(old: Header, key: PartitionKey, created_index: u64) -> Header {
    Header {
        id: rand::random(),
        key,
        created_index,
        last_epoch: RESTORE_EPOCH,
        epoch: RESTORE_EPOCH,
        epochs: [(RESTORE_EPOCH, Offset(1))].into_iter().collect(),
        dedup: DedupSnapshot::empty_at(old.offset),
        entry_times: Vec::new(),
        replay_from: Default::default(),
        uncleans: 0,
        manifest: old
            .manifest
            .map(|manifest| Manifest { skipped_puts: SkippedPuts::after(old.offset), ..manifest }),
        ..old
    }
}

/// Runs a step of a restore that waits for the disk.
async fn run_blocking<T: Send + 'static>(
    step: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Refusal> {
    let outcome = tokio::task::spawn_blocking(step).await;
    let outcome = outcome.unwrap_or_else(|error| Err(io::Error::other(error)));
    outcome.map_err(|error| {
        Refusal::new(Code::BackupFailed, format!("cannot restore a split partition: {error}"))
    })
}

/// Runs a long task and streams its progress in bytes read. The task is cancelled when the client disconnects.
fn run_with_progress<R, W>(
    stop: CancellationToken,
    work: impl FnOnce(Arc<AtomicU64>) -> W,
    progress: fn(u64) -> R,
    failed: fn(&Refusal) -> R,
) -> BoxStream<'static, Result<R, Status>>
where
    R: Send + 'static,
    W: Future<Output = Result<R, Refusal>> + Send + 'static,
{
    let (sender, receiver) = mpsc::channel(4);
    let bytes_read = Arc::new(AtomicU64::new(0));
    let work = work(bytes_read.clone());

    tokio::spawn(async move {
        let mut work = std::pin::pin!(work);
        let reply = loop {
            tokio::select! {
                () = sender.closed() => return,
                () = stop.cancelled() => break failed(&Code::NotServing.into()),
                outcome = &mut work => break outcome.unwrap_or_else(|refusal| failed(&refusal)),
                () = tokio::time::sleep(PROGRESS_INTERVAL) => {
                    // A slow client skips a progress report.
                    let _ = sender.try_send(Ok(progress(bytes_read.load(Ordering::Relaxed))));
                }
            }
        };
        let _ = sender.send(Ok(reply)).await;
    });

    ReceiverStream::new(receiver).boxed()
}

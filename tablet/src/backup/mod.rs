//! Writes partitions to a backup location, and restores replicas from it.
//!
//! [`mod@save`] backs up the leader's snapshot and log. [`mod@restore`] fills an empty replica of a table that is being
//! restored: [`download`] fetches the snapshot for it, and [`append`] adds the later entries to its log.

mod append;
mod download;
mod restore;
mod save;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use stela_backup::location::Settings;
use stela_backup::{BackupLocation, Error};
use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

pub(crate) use self::download::{download_path, remove_restore_leftovers};
pub(crate) use self::restore::serve as restore;
pub(crate) use self::save::serve as save;

/// The interval at which progress is reported.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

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

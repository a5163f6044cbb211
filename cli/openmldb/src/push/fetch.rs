//! Gets the snapshots of partitions from their leaders.
//!
//! **Invariant**: a leader makes no new snapshot while it sends one. Whatever happens, [`Fetch::end`] lets it go on.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::call::{Error, Tablet};
use super::files::Files;
use crate::PartitionId;

/// The pause before a leader is asked again that is making a snapshot.
const AGAIN: Duration = Duration::from_secs(1);
/// A leader that sends nothing for so long is asked again.
const SILENT: Duration = Duration::from_secs(15);
/// How often, before it is given up.
const ASKED: usize = 8;

/// Snapshots on their way.
#[derive(Default)]
pub struct Fetch {
    /// Where they arrive.
    pub files: Files,
    /// The partitions whose leaders make no snapshots.
    paused: Mutex<BTreeMap<PartitionId, Tablet>>,
}

impl Fetch {
    /// Brings the newest snapshot of a partition into an empty directory, which is then like that of a tablet. `receiver`
    /// (`host:port`) is where its leader reaches the [files](Self::files).
    ///
    /// # Errors
    /// The leader does not send it, or it cannot be stored.
    pub async fn snapshot(
        &self,
        place: PartitionId,
        leader: &Tablet,
        receiver: &str,
        dir: &Path,
    ) -> Result<(), Error> {
        self.files.expect(place, dir)?;
        self.paused.lock().insert(place, leader.clone());
        while let Err(error) = leader.pause_snapshots(place).await {
            if !matches!(error, Error::Busy) {
                return Err(error);
            }
            sleep(AGAIN).await;
        }
        // It is the last file. Without a snapshot, the binlogs have everything.
        let last = if leader.has_snapshot(place).await? { "MANIFEST" } else { "table_meta.txt" };
        let sent = self.sent(place, leader, receiver, last).await;
        self.files.forget(place);
        sent?;
        leader.resume_snapshots(place).await?;
        self.paused.lock().remove(&place);
        Ok(())
    }

    async fn sent(
        &self,
        place: PartitionId,
        leader: &Tablet,
        receiver: &str,
        last: &str,
    ) -> Result<(), Error> {
        let mut arrived = self.files.arrived.subscribe();
        for _ in 0..ASKED {
            match leader.send_snapshot(place, receiver).await {
                Ok(()) | Err(Error::Busy) => {}
                Err(error) => return Err(error),
            }
            let mut heard = Instant::now();
            while heard.elapsed() < SILENT {
                if self.files.has(place, last) {
                    return Ok(());
                }
                if let Some(why) = self.files.failure(place) {
                    return Err(Error::NotStored(why));
                }
                if let Ok(Ok(())) = timeout(SILENT, arrived.changed()).await {
                    heard = Instant::now();
                }
            }
        }
        Err(io::Error::new(io::ErrorKind::TimedOut, "it does not send its snapshot").into())
    }

    /// Lets all leaders make snapshots again. Returns those that did not answer.
    pub async fn end(&self) -> Vec<String> {
        let paused = std::mem::take(&mut *self.paused.lock());
        let mut silent = Vec::new();
        for (place, leader) in paused {
            if let Err(error) = leader.resume_snapshots(place).await {
                silent.push(format!("{place}: {error}"));
            }
        }
        silent
    }
}

//! The machine on which a nameserver runs. A simulation replaces its port, its Raft log and its blocking threads, which
//! would make an execution depend on the operating system.
//!
//! Production code installs no simulation, so each use of this module costs a single load.

use std::any::Any;
use std::io;
use std::path::Path;
use std::sync::{OnceLock, Weak};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use stela_client::secure::simulation::Duplex;
use stela_common::clock::Millis;
use stela_common::log::{Log, NewRecord, Position, Record, Recovery};
use stela_common::metrics::Histogram;
use tokio::sync::watch;
use tokio::task::JoinError;

/// The simulated machine of the nameserver that is currently running.
pub trait Simulation: Send + Sync {
    /// Opens the nameserver's port, and returns the connections that it accepts.
    fn listen(&self) -> BoxStream<'static, Box<dyn Duplex>>;

    /// Opens or creates the Raft log, and the directory `dir` that shows its existence.
    fn open_log(&self, dir: &Path) -> (Box<dyn SegmentLog>, Recovery);

    /// Waits for as long as one operation of the disk takes.
    fn wait_for_disk(&self) -> BoxFuture<'static, ()>;

    /// Receives the nameserver's [`Group`](crate::Group), so that the oracles can inspect it.
    fn observe(&self, group: Weak<dyn Any + Send + Sync>);

    /// Returns whether the nameserver must make this mistake now.
    fn makes(&self, mistake: Mistake) -> bool;
}

/// A deliberate mistake, which the simulation must detect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mistake {
    /// A follower raises its term without asking for pre-votes.
    NoPreVote,
    /// A leader that cannot commit keeps resetting the election timers of its followers (O23).
    LeaderWithoutQuorum,
    /// A leader keeps its role while a quorum answers its heartbeats, although its entries do not commit (O23).
    NoStallTimeout,
    /// A member whose large packets are lost is elected as easily as the others (O23).
    NoVotePadding,
    /// A member joins the next election during or immediately after a slow sync (O17).
    NoVoteDelay,
    /// A reply counts only if it arrives within one heartbeat interval.
    ShortAppendDeadline,
    /// Every pause of a follower lengthens its election timeout.
    AdaptiveTimeout,
    /// A restarted nameserver ignores the witnesses (O20).
    NoWitnesses,
    /// A restarted nameserver relies on the tablets that connect to it, and asks no others (O20).
    NoTabletProbes,
    /// Readiness and the operator's changes ignore the probes of the links.
    NoLinkChecks,
    /// A tablet whose process has exited is offline only once it is silent (R18).
    NoExitProbes,
    /// A frozen tablet is offline only once its lease has expired (R18b).
    NoSuspicions,
    /// A tablet that accepts no connections stays online (R43).
    NoReachability,
    /// Tablets that fall silent together are offline as soon as a single one would be (R19).
    NoMassFailure,
    /// A leading nameserver keeps its role although another one reaches more tablets (R19b).
    NoHandover,
    /// A partition's leader may take any time to start serving (R23).
    NoLeaderTimeout,
}

static SIMULATION: OnceLock<Box<dyn Simulation>> = OnceLock::new();

/// Runs all nameservers of this process on `simulation`. Only the first call has an effect.
pub fn install(simulation: Box<dyn Simulation>) {
    SIMULATION.get_or_init(|| simulation);
}

/// Returns the installed simulation, or `None` on a real machine.
pub(crate) fn simulation() -> Option<&'static dyn Simulation> {
    SIMULATION.get().map(Box::as_ref)
}

/// See [`Simulation::makes`].
pub(crate) fn makes(mistake: Mistake) -> bool {
    simulation().is_some_and(|simulation| simulation.makes(mistake))
}

/// Runs `work` on the blocking thread pool.
///
/// # Errors
/// Fails if `work` panics, or the process is exiting.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    let Some(simulation) = simulation() else { return tokio::task::spawn_blocking(work).await };

    // Like a blocking thread, the task completes its work even if the caller is canceled.
    let task = tokio::spawn(async move {
        simulation.wait_for_disk().await;
        work()
    });
    task.await
}

/// The operations of [`Log`] on which the Raft log is built.
pub trait SegmentLog: Send + Sync {
    /// Appends the records atomically, and returns their positions. They are not synced yet.
    ///
    /// # Errors
    /// Fails if the disk rejects the write.
    fn append(&self, records: &[NewRecord<'_>]) -> io::Result<Vec<Position>>;

    /// Returns the body of the record at `position`.
    ///
    /// # Errors
    /// Fails if the record was purged, or is corrupt.
    fn read(&self, position: Position) -> io::Result<Bytes>;

    /// Visits all retained records in order.
    fn visit(&self, visitor: &mut dyn FnMut(&Record<'_>, Position));

    /// See [`Log::end`].
    fn end(&self) -> Position;

    /// See [`Log::watch_synced`].
    fn watch_synced(&self) -> watch::Receiver<Position>;

    /// See [`Log::set_checkpoint`].
    fn set_checkpoint(&self, checkpoint: Vec<u8>);

    /// Frees the segments that are entirely below `upto`.
    ///
    /// # Errors
    /// See [`Log::purge`].
    fn purge(&self, upto: Position) -> io::Result<()>;

    /// Returns the size of the log on disk.
    fn bytes(&self) -> u64;

    /// See [`Log::syncing_since`].
    fn syncing_since(&self) -> Option<Millis>;

    /// See [`Log::sync_times`].
    fn sync_times(&self) -> Histogram;

    /// Syncs all records and rejects further appends.
    ///
    /// # Errors
    /// See [`Log::close`].
    fn close(&self) -> io::Result<()>;
}

impl SegmentLog for Log {
    fn append(&self, records: &[NewRecord<'_>]) -> io::Result<Vec<Position>> {
        let appended = Self::append(self, records).map_err(io::Error::other)?;
        Ok(appended.positions)
    }

    fn read(&self, position: Position) -> io::Result<Bytes> {
        let record = Self::read(self, position).map_err(io::Error::other)?;
        Ok(Bytes::copy_from_slice(record.body()))
    }

    fn visit(&self, visitor: &mut dyn FnMut(&Record<'_>, Position)) {
        let mut walk = self.walk(Position(0));
        loop {
            let position = walk.position();
            let Some(record) = walk.next() else { return };
            visitor(&record, position);
        }
    }

    fn end(&self) -> Position {
        Self::end(self)
    }

    fn watch_synced(&self) -> watch::Receiver<Position> {
        Self::watch_synced(self)
    }

    fn set_checkpoint(&self, checkpoint: Vec<u8>) {
        Self::set_checkpoint(self, checkpoint);
    }

    fn purge(&self, upto: Position) -> io::Result<()> {
        Self::purge(self, upto)
    }

    fn bytes(&self) -> u64 {
        self.size().bytes
    }

    fn syncing_since(&self) -> Option<Millis> {
        Self::syncing_since(self)
    }

    fn sync_times(&self) -> Histogram {
        Self::sync_times(self)
    }

    fn close(&self) -> io::Result<()> {
        Self::close(self)
    }
}

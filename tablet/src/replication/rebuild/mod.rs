//! Rebuilds a replica from its leader's snapshot when it cannot catch up from the leader's log, because it lags too far
//! (R29) or is corrupt (R30).
//!
//! The core emits [`Output::FetchSnapshot`](stela_replica::message::Output::FetchSnapshot) each time the leader reports
//! that a snapshot is needed. The follower fetches the file in chunks, separately from the replication streams. Once
//! the file is complete and verified, it is installed if the core still needs it. The replica then rejoins at the
//! snapshot's last offset.
//!
//! **Invariants**
//! * The old replica is kept until its replacement is on disk, verified, and known to belong to the same partition and
//!   table creation.
//! * An interrupted transfer resumes where it stopped, even after either process restarts. The partial file is named
//!   after the snapshot, and the leader retains the snapshot and the subsequent log for a while.
//! * No node lock is held while reading, sending or receiving. All outgoing transfers share one rate limit, and the
//!   number of concurrent transfers in each direction is limited.
//!
//! [`send`] is the leader's side. On the follower, [`receive`] schedules the transfers and installs their snapshots,
//! [`fetch`] downloads the files, and [`partial_file`] stores them. A standby cluster gets its first copy through the
//! same code. [`sibling_runs`] links the runs that the tablet already has. After the files, [`send_history`] and
//! [`fetch_history`] copy the log before the snapshot, so that backups and watches can continue on the new replica.

mod fetch;
mod fetch_history;
mod partial_file;
mod receive;
mod send;
mod send_history;
mod sibling_runs;

pub(crate) use self::fetch::{Chunks, FileRequest, Sender, Source};
pub(crate) use self::receive::{
    RebuildError, remove_incoming_files, remove_stale_partial_files, run,
};
pub(crate) use self::send::{Outgoing, blocking, serve};

//! The state of one replica in replication between clusters.

use stela_common::clock::Millis;
use stela_engine::entry::markers::Markers;
use stela_standby::watermark::Completeness;
use stela_types::ids::{Epoch, Offset, PartitionId};

/// The state of one replica in replication between clusters. None of it is stored.
#[derive(Default)]
pub(crate) struct StandbyState {
    /// The epoch in which this replica last led, and the markers that it appended in it.
    pub(crate) appended: (Epoch, Markers),
    /// The state of a standby's leader in that epoch.
    pub(crate) fetch: FetchState,
    /// The running rewind or copy, which continues into the next epoch.
    pub(crate) reset: Option<Reset>,
    /// The ID of the last repair that this replica has finished, or 0.
    pub(crate) repaired: u64,
}

/// What a standby's leader has learned from the primary.
#[derive(Default)]
pub(crate) struct FetchState {
    pub(crate) completeness: Completeness,
    /// Whether the primary needs the entire history to find the common offset.
    pub(crate) sends_all_markers: bool,
    /// The earliest time of the next request.
    pub(crate) next_request_at: Millis,
    /// When entries last arrived.
    pub(crate) last_entries_at: Millis,
    /// The primary's last known commit offset.
    pub(crate) source_last: Offset,
    /// The average size of the last entries that arrived.
    pub(crate) entry_bytes: u32,
    /// Why the last attempt failed, if it did.
    pub(crate) problem: Option<String>,
    /// Whether the partition of an abandoned table has been saved to `lost+found`.
    pub(crate) is_saved: bool,
    /// Whether the log has entries that the primary lacks, or `None` until the primary has answered (X15).
    pub(crate) is_diverged: Option<bool>,
    /// The child that must split off before the partition can fetch anything more (S13).
    pub(crate) awaited_child: Option<PartitionId>,
}

/// The stage of a partition's reset. The partition fetches no entries meanwhile.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Reset {
    /// The leader is fetching a snapshot or saving entries.
    Preparing,
    /// The leader of this epoch, whose log ends at this offset, is waiting for the nameserver.
    Requested(Epoch, Offset),
    /// The new epoch has started, and the replica is suspended.
    Granted,
    /// The partition has changed in another way.
    Canceled,
}

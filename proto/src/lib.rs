//! Stela's network messages and services, generated from the protobuf files at build time.
//!
//! Invariant: this crate only encodes and decodes. No other crate keeps these types in its state; they are converted to
//! the types of `stela_types` on arrival.
#![allow(missing_docs, clippy::all)]

mod session;

/// Defines a module with the generated code of a protobuf package, and re-exports the hand-written types `$own` in it.
macro_rules! package {
    ($name:ident, $package:literal $(, $own:path)*) => {
        pub mod $name {
            include!(concat!(env!("OUT_DIR"), "/", $package, ".rs"));
            $(pub use $own;)*
        }
    };
}

package!(common, "stela.common");
package!(nameserver, "stela.nameserver");
package!(heartbeat, "stela.heartbeat");
package!(replication, "stela.replication");
package!(
    tablet,
    "stela.tablet",
    crate::session::SessionAnswer,
    crate::session::SessionFrame,
    crate::session::EncodedRows
);
package!(raft, "stela.raft");
package!(standby, "stela.standby");

/// If a session has this header, the tablet reports progress: while it receives a large frame, while replies or calls
/// are backlogged, and while a write is queued. A report is an answer without content.
pub const PROGRESS_HEADER: &str = "stela-progress";

/// A session with this header carries the large reads of a server's HTTP gateway. The tablet charges it to a share of
/// its budget apart from that of the gateway's small requests.
pub const LARGE_READS_HEADER: &str = "stela-large-reads";
/// The header in which a server names the user whose request it passes on.
pub const ACTING_USER_HEADER: &str = "stela-acting-user";
/// The call ID that is reserved for progress reports about the whole session.
pub const PROGRESS_ID: u64 = 0;

/// The encoded `FileDescriptorSet` of all protobuf files.
pub const DESCRIPTOR: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptor.bin"));

/// The same set as [`DESCRIPTOR`] without comments and source positions, which take most of the time to decode.
pub const COMPACT_DESCRIPTOR: &[u8] =
    include_bytes!(concat!(env!("OUT_DIR"), "/compact_descriptor.bin"));

impl nameserver::PartitionRow {
    /// Returns whether the leader serves, and has as many in-sync replicas as a write needs.
    pub fn accepts_writes(&self) -> bool {
        let in_sync = self.replicas.iter().filter(|replica| replica.in_sync).count();
        self.serving && in_sync >= self.min_insync as usize
    }
}

impl nameserver::ShowReplicationReply {
    /// Returns the standbys whose lag this reply has: all of them on the primary, and only itself on a standby.
    pub fn standbys(&self) -> impl Iterator<Item = &nameserver::SiteRow> {
        let is_standby = self.mode() == common::ReplicationMode::Standby;
        self.clusters.iter().filter(move |row| !row.is_primary && row.is_self == is_standby)
    }
}

impl nameserver::SiteRow {
    /// Returns the tables in which this standby keeps rows that the primary lacks.
    pub fn diverged_tables(&self) -> impl Iterator<Item = &nameserver::SiteTableRow> {
        self.tables.iter().filter(|table| table.diverged)
    }
}

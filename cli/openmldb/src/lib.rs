//! What OpenMLDB's tablets keep and send.
//!
//! * [`survey`]: which tables, partitions and copies there are in the directories of tablets. [`rows`]: the rows of one
//!   partition. [`changes`]: what the entries of a running table change.
//! * [`push`]: the part of a replica, to which a leader sends its log.
//! * [`migrate`]: the commands of `stela openmldb`, which use both.
//! * [`blocks`], [`pack`]: the framing of binlogs and snapshots. The test crate `stela-stand-in` writes it.
//!
//! Nothing here panics or takes more memory than a few of the longest records, whatever the bytes are.

pub mod blocks;
pub mod changes;
mod deletes;
pub mod entry;
mod files;
mod find;
#[cfg(any(test, feature = "fuzz"))]
mod fuzz;
mod gather;
mod history;
mod log;
mod meta;
pub mod migrate;
pub mod pack;
mod partition;
mod partition_id;
mod problem;
pub mod push;
mod record;
mod replica;
mod row;
pub mod rows;
mod schema;
mod shape;
pub mod survey;
mod table;
mod text;

#[cfg(any(test, feature = "fuzz"))]
pub use fuzz::fuzz;
pub use partition_id::PartitionId;

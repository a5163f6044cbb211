//! What OpenMLDB's tablets keep and send.
//!
//! * [`survey`]: which tables, partitions and copies there are in the directories of tablets. [`rows`]: the rows of one
//!   partition. [`changes`]: what the entries of a running table change.
//! * [`push`]: the part of a replica, to which a leader sends its log.
//! * [`migrate`]: the commands of `stela openmldb`, which use both.
//! * `stand_in`: a cluster of OpenMLDB for tests. `write`: directories of its tablets.
//!
//! Nothing here panics or takes more memory than a few of the longest records, whatever the bytes are.

mod blocks;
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
mod pack;
mod problem;
pub mod push;
mod record;
mod row;
pub mod rows;
mod schema;
mod shape;
#[cfg(feature = "stand-in")]
pub mod stand_in;
pub mod survey;
mod text;
#[cfg(feature = "stand-in")]
pub mod write;

#[cfg(any(test, feature = "fuzz"))]
pub use fuzz::fuzz;

//! Reads OpenMLDB's storage files and replication stream, to migrate tables to Stela.
//!
//! * [`survey`] lists the tables, partitions and replicas in tablet data directories. [`rows`] reads the rows of one
//!   partition. [`changes`] decodes the log entries of a live table.
//! * [`push`] acts as a replica to which an OpenMLDB leader sends its log.
//! * [`migrate`] implements the `stela openmldb` commands on top of both.
//! * [`blocks`] and [`pack`] implement the framing of binlogs and snapshots. The test crate `stela-stand-in` uses them
//!   to write such files.
//! * [`text`] parses protobuf's text format, also for the nameserver shell.
//!
//! No input can make this crate panic, or use more memory than a few records of the maximum size.

mod assemble;
pub mod blocks;
pub mod changes;
mod deletes;
pub mod entry;
mod files;
mod find;
#[cfg(any(test, feature = "fuzz"))]
mod fuzz;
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
mod row_decoder;
pub mod rows;
mod schema;
pub mod survey;
mod table;
pub mod text;

#[cfg(any(test, feature = "fuzz"))]
pub use fuzz::fuzz;
pub use partition_id::PartitionId;

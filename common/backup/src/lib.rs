//! Backup and restore: backup locations, file formats, and the procedures that create and restore a backup.
//!
//! ```text
//! LOCATION/<name>/token       the lease of an unfinished backup; tablets must present its secret
//! LOCATION/<name>/*.zst       chunks: partition snapshots, their runs, and log entries
//! LOCATION/<name>/metadata    the cluster metadata; the access policy is in `access`
//! LOCATION/<name>/backup.json the manifest; lists all required chunks, also of earlier backups
//! ```
//!
//! * [`location`] accesses a directory or a bucket, [`chunk`] writes and reads the data files, and [`manifest`] defines
//!   `backup.json`.
//! * [`create`] backs up a running cluster, and [`lease`] tracks an unfinished backup. [`restore`] restores a backup as
//!   new tables. [`point_in_time`] determines the tables and their definitions at a given time, and [`users`] restores
//!   the access policy. [`split`] relates the chunks of a split partition to those of its parent.
//! * [`catalog`] lists, verifies and deletes backups. [`test_restore`] runs a test restore. [`records`] records the
//!   latest backup and test restore in the cluster's settings.
//!
//! **Invariants**
//! * A backup without `backup.json` is incomplete and is never restored. That file is written last, and lists every
//!   chunk with its length and checksum.
//! * All partitions of a backup reflect the same point in cluster time. If a standby had not received a table up to
//!   that time, [`completeness`] records how far it had.
//! * Credentials never appear in a file, log or error.
//! * Files are read and written only in folders that have a valid backup name, whatever paths a manifest or token
//!   contains.

pub mod catalog;
pub mod chunk;
mod completeness;
pub mod create;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod gaps;
mod layout;
pub mod lease;
pub mod location;
pub mod manifest;
mod point_in_time;
mod probe;
pub mod records;
#[cfg(test)]
mod released;
pub mod restore;
mod selection;
mod source;
mod split;
mod staged_file;
mod start;
mod tablets;
pub mod test_restore;
mod users;
mod zones;

pub use location::{BackupLocation, Error};

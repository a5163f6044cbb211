//! Backup and restore: backup locations, file formats, and the procedures that create and restore a backup.
//!
//! ```text
//! LOCATION/<name>/token       the lease of an unfinished backup; tablets must present its secret
//! LOCATION/<name>/*.zst       chunks: partition snapshots and log entries
//! LOCATION/<name>/metadata    the cluster metadata; the access policy is in `access`
//! LOCATION/<name>/backup.json the manifest; lists all required chunks, also of earlier backups
//! ```
//!
//! * [`place`] accesses a directory or a bucket, [`piece`] writes and reads the data files, and [`manifest`] defines
//!   `backup.json`.
//! * [`create`] backs up a running cluster, and [`begun`] tracks an unfinished backup. [`restore`] restores a backup as
//!   new tables. `point_in_time` determines the tables and their definitions at a given time, and `users` restores the
//!   access policy.
//! * [`keep`] lists, verifies and deletes backups. [`rehearse`] runs a test restore. [`noted`] records the latest
//!   backup and test restore in the cluster's settings.
//!
//! **Invariants**
//! * A backup without `backup.json` is incomplete and is never restored. That file is written last, and lists every
//!   chunk with its length and checksum.
//! * All partitions of a backup reflect the same point in cluster time.
//! * Credentials never appear in a file, log or error.
//! * Files are read and written only in folders that have a valid backup name, whatever paths a manifest or token
//!   contains.

pub mod begun;
pub mod create;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod keep;
mod layout;
pub mod manifest;
mod moment;
pub mod noted;
pub mod piece;
pub mod place;
mod probe;
pub mod rehearse;
#[cfg(test)]
mod released;
pub mod restore;
mod selection;
mod source;
mod start;
mod steady_file;
mod tablets;
mod users;

pub use place::{BackupLocation, Error};

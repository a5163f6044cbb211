//! Backups: their places and formats, and the steps by which one is made and restored.
//!
//! ```text
//! PLACE/<name>/token          begun: tablets write here only if they are given its content
//! PLACE/<name>/*.zst          pieces: snapshots of partitions, and entries of their logs
//! PLACE/<name>/metadata       of the whole cluster, and `access`: who may do what
//! PLACE/<name>/backup.json    complete: what it has, and all pieces that it needs, also those of earlier backups
//! ```
//!
//! * [`place`]: a directory or a bucket. [`piece`]: writes and reads the files with rows. [`manifest`]: `backup.json`.
//! * [`create`]: makes a backup of a running cluster. [`begun`]: one that is being made. [`restore`]: brings one back as
//!   new tables. `moment`: which tables there were at a time, and how they were defined. `users`: who may do what.
//! * [`keep`]: lists, verifies and deletes backups. [`rehearse`]: restores one for a test. [`noted`]: what the cluster
//!   notes of them.
//!
//! **Invariants**
//! * A backup without `backup.json` is incomplete, and is never restored. That file is written last, and names every
//!   piece with its length and checksum.
//! * All partitions of a backup are as they were at one time of the cluster.
//! * Credentials are in no file, log or error.
//! * Files are written only in folders with the name of a backup, and read only from these, whatever other files say.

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

pub use place::{Error, Place};

//! The files in a tablet's data directory, other than the log and the snapshots.

pub(crate) mod ballast;
pub mod files;
pub mod inspect;
pub mod level;
pub mod lost_found;
pub mod scrub_pass;

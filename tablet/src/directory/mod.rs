//! The files in a tablet's data directory, other than the log and the snapshots.
//!
//! * [`files`] has the layout of the directory, and stores the identity, the fences, the table records and the
//!   [`scrub_pass`]. The [`ballast`] keeps space for them on a full disk.
//! * [`level`] marks the directory with the format level of its data.
//! * [`lost_found`] reads the rows that replicas have saved for operators.
//! * [`inspect`] verifies all files of a stopped tablet, including its log and its snapshots.

pub(crate) mod ballast;
pub mod files;
pub mod inspect;
pub(crate) mod level;
pub mod lost_found;
pub(crate) mod scrub_pass;

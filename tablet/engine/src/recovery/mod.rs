//! Rebuilds stores from their snapshots and the log.
//!
//! At startup, [`log_scan`] reads the shared log once to find the live entries of each partition, and [`loading`]
//! builds the stores from them. The other modules also serve a running tablet:
//!
//! * [`load_and_save`] loads a store from a snapshot, and saves it as a full snapshot.
//! * [`replay`] applies a range of entries again.
//! * [`replica_log`] locates the entries of one replica, and uses the sparse [`offset_index`] for older ones.
//! * [`history`] adds the entries that a copied replica has inherited, for backups and watches.

pub mod history;
mod load_and_save;
pub mod loading;
pub mod log_scan;
pub mod offset_index;
pub mod replay;
pub mod replica_log;

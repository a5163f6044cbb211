//! Rebuilds stores from their snapshots and the log.

pub mod load_and_save;
pub mod loading;
pub mod log_scan;
pub mod offset_index;
pub mod replay;
pub mod replica_log;

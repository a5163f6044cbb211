//! Drills of compatibility with OpenMLDB and with released versions of Stela.

pub(super) mod appendix;
pub(super) mod golden;
pub(super) mod openmldb_faults;
pub(super) mod openmldb_follow;
pub(super) mod openmldb_history;
pub(super) mod openmldb_import;
pub(super) mod rolling_restart;
pub(super) mod tool;
pub(super) mod transcript;
pub(super) mod upgrade;

//! Drills of compatibility with OpenMLDB and with released versions of Stela.

pub(super) mod command_output;
pub(super) mod openmldb_acceptance;
pub(super) mod openmldb_faults;
pub(super) mod openmldb_follow;
pub(super) mod openmldb_history;
pub(super) mod openmldb_import;
pub(super) mod openmldb_tool;
pub(super) mod openmldb_transcript;
pub(super) mod rolling_restart;
pub(super) mod upgrade;

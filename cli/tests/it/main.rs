//! End-to-end tests of the `stela` binary: its output and its exit status.

// A panic in a helper should fail the test that called it.
#![allow(clippy::unwrap_used)]

mod access_changes;
mod bad_input;
mod check_indexes;
mod clients;
mod column_scans;
mod credentials;
mod defaults;
mod degraded_tables;
mod deployment;
mod drill;
mod environment;
mod health;
mod history;
mod http;
mod idempotency;
mod identity;
mod import;
mod lost;
mod manual;
mod merge;
mod omissions;
mod placement;
mod process;
mod proxy;
mod quorum_loss;
mod quota;
mod reference;
mod replica_counts;
mod restarts;
mod restore;
mod roles;
mod secure_bootstrap;
mod servers;
mod settings;
mod split;
mod split_clients;
mod sql;
mod standby_backups;
mod standby_clients;
mod standby_consent;
mod supervisors;
mod table_names;
mod table_options;
mod time_units;
mod timeline;
mod unassigned_copies;

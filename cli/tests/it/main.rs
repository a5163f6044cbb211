//! The built binary, as users start it: its output and its exit status.

// A helper that fails fails its test.
#![allow(clippy::unwrap_used)]

mod bad_input;
mod clients;
mod http;
mod idempotency;
mod identity;
mod import;
mod omissions;
mod process;
mod roles;
mod servers;
mod settings;
mod sql;
mod table_options;
mod time_units;

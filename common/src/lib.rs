//! Infrastructure shared by Stela's servers: listeners, authentication, memory budgets, logging and metrics. The crate
//! also re-exports the storage layer and the types shared with clients.
//!
//! [`listen`] accepts a connection, [`http`] routes its requests, [`guard`] authorizes them, and [`budget`] limits
//! their memory. They share the connection's [`activity`]. None of these modules depends on one that is named before
//! it.
//!
//! Dependencies point one way: `proto <- types <- {client, storage} <- common <- rest <- {meta, tablet} <- cli`.

pub mod activity;
pub mod budget;
pub mod bulk_threads;
pub mod clock;
pub mod credential_problems;
mod descriptors;
pub mod discovery;
pub mod escape;
pub mod failpoint;
pub mod grpc_stream;
pub mod guard;
pub mod http;
pub mod infinite;
mod json_body;
pub mod listen;
pub mod logging;
pub mod metrics;
pub mod priority;
pub mod spreadsheet;
pub mod supervisor;
pub mod version;

pub use stela_client::secure;
pub use stela_storage::{fs, log};
pub use stela_types::{code, endpoint, history, ids, level, route, row, schema, table, wire};

/// The former location of the client.
#[deprecated(note = "use the crate `stela-client`")]
pub mod client {
    pub use stela_client::*;
}

//! An application written against `stela-client` 0.3.0. It calls what format level 3 and its client added.
//!
//! It is never adapted to a change of the client: if it no longer compiles or runs, users' applications break too.
//! `data` stores and lists rows, `aggregates` and `reads` query them, and `changes` alters a table.

mod aggregates;
mod changes;
pub mod data;
mod reads;

use anyhow::Result;
use stela_client::Client;

/// The database of its tables.
pub const DB: &str = "db3";

/// Queries and changes the tables that `data` has written.
pub async fn run(client: &Client) -> Result<()> {
    let samples = client.table(DB, "samples").await?;
    aggregates::run(&samples).await?;
    reads::run(&samples).await?;
    changes::run(client, "changed_again").await
}

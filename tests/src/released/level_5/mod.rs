//! An application written against `stela-client` 0.5.0. It calls what format level 5 and its client added.
//!
//! It is never adapted to a change of the client: if it no longer compiles or runs, users' applications break too.
//! `data` stores, splits and lists a table, `queries` reads it, and `points` merges lines of line protocol. `manage`
//! uses defaults, settings and the timeline.

pub mod data;
pub mod manage;
mod points;
mod queries;

use anyhow::Result;
use stela_client::Client;

/// The database of its tables.
pub const DB: &str = "db5";

/// Writes the tables, and points through the HTTP API at `endpoint`. The cluster must not require a login yet.
pub async fn write(client: &Client, endpoint: &str) -> Result<()> {
    data::write(client).await?;
    points::write_first_lines(endpoint).await?;
    manage::write(client).await
}

/// Queries and changes the tables that [`write()`] has written.
pub async fn run(client: &Client, endpoint: &str) -> Result<()> {
    queries::run(client).await?;
    points::run(client, endpoint).await?;
    data::change(client).await?;
    manage::run(client).await
}

//! An application written against `stela-client` 0.4.0. It calls what format level 4 and its client added.
//!
//! It is never adapted to a change of the client: if it no longer compiles or runs, users' applications break too.
//! `data` stores and lists rows, `aggregates` and `features` query them, and `line_protocol` writes points. `manage`
//! uses zones and quotas, and `standbys` a primary with its standby.

mod aggregates;
pub mod data;
mod features;
mod line_protocol;
pub mod manage;
pub mod standbys;

use anyhow::Result;
use stela_client::Client;

/// The database of its tables.
pub const DB: &str = "db4";

/// Writes the tables, and points through the HTTP API at `endpoint`. The cluster must not require a login yet.
pub async fn write(client: &Client, endpoint: &str) -> Result<()> {
    data::write(client).await?;
    line_protocol::write_first_points(endpoint).await?;
    manage::write(client).await
}

/// Queries and changes the tables that [`write()`] has written.
pub async fn run(client: &Client, endpoint: &str) -> Result<()> {
    let meters = client.table(DB, data::METERS).await?;
    aggregates::run(&meters).await?;
    features::run(client).await?;
    line_protocol::run(client, endpoint).await?;
    data::change(&meters).await?;
    manage::run(client).await
}

//! The HTTP/JSON API for tables, served on the port of every server.
//!
//! A server forwards requests through its own client, which routes them to the leaders. [`rows`] reads and writes rows,
//! [`watch`] streams new rows, [`manage`] creates and drops databases and tables, and [`openmldb`] implements the
//! endpoints of OpenMLDB's API server. [`features`] computes feature windows, and [`influx`] accepts line protocol.
//! `GET /openapi.json` describes all endpoints.
//!
//! **Invariants**
//! * External input can neither cause a panic nor use unbounded memory: every request runs within [`memory`], which
//!   draws its body, its state and its response from the server's [budget](stela_common::budget).
//! * Requests run on dedicated [`threads`], and expensive ones on further threads, so they delay neither heartbeats and
//!   elections nor small requests.
//! * The response to a write reports whether anything was stored: `"stored"` is the number of rows, or `null` if the
//!   outcome is unknown.
//! * A body or a parameter that a route does not use is [rejected](unused) wherever it could be meant to select rows.

mod body;
mod bulk_pacing;
mod change;
mod cpu;
mod csv;
mod defaults;
mod features;
mod format;
mod idempotency;
mod influx;
mod json;
mod manage;
mod memory;
mod openmldb;
mod reply;
mod row_writer;
mod rows;
mod threads;
mod unused;
mod upstream;
mod watch;

#[cfg(test)]
mod tests;

use std::sync::Arc;

#[doc(hidden)]
pub use self::influx::fuzz_line_protocol;
use self::threads::{Lane, Threads};
use self::upstream::Upstream;
use axum::http::header::CONTENT_TYPE;
use axum::middleware::{from_fn, from_fn_with_state};
use stela_client::{Options, Refusal};
use stela_common::guard::Route;
use stela_common::http::ApiRouter;

/// The OpenAPI description of all endpoints.
const OPENAPI: &str = include_str!("../openapi.json");

/// Forwards a server's HTTP requests to its cluster.
pub struct Gateway {
    regular: Arc<Upstream>,
    /// The client for requests with large bodies. A client has one I/O thread, on which they would delay all other
    /// requests.
    bulk: Arc<Upstream>,
    threads: Threads,
    throttled: influx::ThrottledDatabases,
}

impl Gateway {
    /// Creates a gateway. It calls `options` and connects when the first request arrives.
    #[must_use]
    pub fn new(options: impl Fn() -> Options + Send + Sync + 'static) -> Arc<Self> {
        let options = Arc::new(options);
        Arc::new(Self {
            regular: Upstream::new(options.clone()),
            bulk: Upstream::new(options),
            threads: Threads::default(),
            throttled: influx::ThrottledDatabases::default(),
        })
    }

    /// Returns whether a table is cached, so that requests for it work without a quorum of nameservers.
    #[must_use]
    pub fn has_table(&self, db: &str, table: &str) -> bool {
        self.regular.has_table(&TablePath { db: db.into(), table: table.into() })
    }

    /// Caches a table's current definition and leaders.
    ///
    /// # Errors
    /// Fails if the table does not exist, or the nameservers do not answer.
    pub async fn preload_table(&self, db: &str, table: &str) -> Result<(), Refusal> {
        let name = TablePath { db: db.into(), table: table.into() };
        self.regular.open(&name).await?;
        self.bulk.inherit_table(&name, &self.regular);
        Ok(())
    }

    /// Releases what is cached about a table that has been dropped.
    pub fn forget_table(&self, db: &str, table: &str, tid: u32) {
        let name = TablePath { db: db.into(), table: table.into() };
        self.regular.forget_table(&name, tid);
        self.bulk.forget_table(&name, tid);
    }

    /// Returns the client for the requests that begin in a lane.
    fn upstream(&self, lane: Lane) -> &Arc<Upstream> {
        match lane {
            Lane::Regular => &self.regular,
            Lane::Bulk => &self.bulk,
        }
    }

    /// Clears the table caches after this gateway has created, altered or dropped a table.
    fn clear_table_cache(&self) {
        self.regular.clear_table_cache();
        self.bulk.clear_table_cache();
    }
}

/// The database and table names in a request path.
#[derive(serde::Deserialize, Clone, PartialEq, Eq, Hash, Debug)]
struct TablePath {
    /// Empty if the table belongs to no database.
    #[serde(default)]
    db: String,
    #[serde(default)]
    table: String,
}

/// Returns the handlers of the routes for databases, tables and rows.
pub fn router(gateway: Arc<Gateway>) -> ApiRouter {
    ApiRouter::default()
        .route(Route::ListDatabases, openmldb::databases)
        .route(Route::CreateDatabase, manage::create_db)
        .route(Route::DropDatabase, manage::drop_db)
        .route(Route::ShowDatabase, defaults::show)
        .route(Route::AlterDatabase, defaults::change)
        .route(Route::Refresh, async || manage::empty_success())
        .route(Route::ListTables, openmldb::tables)
        .route(Route::CreateTable, manage::create_table)
        .route(Route::ShowTable, openmldb::table)
        .route(Route::PutOpenmldbRows, openmldb::put)
        .route(Route::AlterTable, change::alter_table)
        .route(Route::DropTable, manage::drop_table)
        .route(Route::ReadRows, rows::read)
        .route(Route::WriteRows, rows::write)
        .route(Route::CompareAndPut, rows::replace)
        .route(Route::DeleteRows, rows::delete)
        .route(Route::CountRows, rows::count)
        .route(Route::WatchRows, watch::watch)
        .route(Route::ComputeFeatures, features::compute)
        .route(Route::InfluxWrite, influx::write)
        .route(Route::InfluxWriteV2, influx::write)
        .route(Route::InfluxQuery, influx::query)
        .route(Route::InfluxReadQuery, influx::query)
        .route(Route::InfluxPing, influx::ping)
        .route(Route::OpenApi, async || ([(CONTENT_TYPE, "application/json")], OPENAPI))
        .with_layers(|router| {
            router
                .layer(from_fn(idempotency::apply_to_metadata_changes))
                .layer(from_fn_with_state(gateway.clone(), threads::run_on_request_threads))
        })
        .with_state(gateway)
}

//! The HTTP/JSON API for tables, served on the port of every server.
//!
//! A server forwards requests through its own client, which routes them to the leaders. `rows` reads and writes rows,
//! `watch` streams new rows, `manage` creates and drops databases and tables, and `openmldb` implements the endpoints
//! of OpenMLDB's API server. `GET /openapi.json` describes all endpoints.
//!
//! **Invariants**
//! * External input can neither cause a panic nor use unbounded memory: bodies, pages, queries and watches are charged
//!   to the server's [budget](stela_common::budget).
//! * Requests run on dedicated threads, so heavy JSON processing delays neither heartbeats nor elections.
//! * The response to a write reports whether anything was stored: `"stored"` is the number of rows, or `null` if the
//!   outcome is unknown.

mod body;
mod change;
mod idempotency;
mod json;
mod manage;
mod memory;
mod openmldb;
mod reply;
mod rows;
mod threads;
mod watch;

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use self::reply::Failure;
use self::threads::Threads;
use axum::http::header::CONTENT_TYPE;
use axum::middleware::{from_fn, from_fn_with_state};
use parking_lot::Mutex;
use stela_client::{Client, Code, Options, Refusal, TableHandle};
use stela_common::guard::Route;
use stela_common::http::ApiRouter;
use tokio::sync::OnceCell;

/// The OpenAPI description of all endpoints.
const OPENAPI: &str = include_str!("../openapi.json");

/// How long a cached table handle is used before it is refreshed.
const TABLE_CACHE_TTL: Duration = Duration::from_secs(1);
/// How long a request waits for the nameservers to refresh a table before it uses the cached handle.
const TABLE_REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a partly stored write waits for its write rate quota. Status 429 must mean that nothing was stored.
const RATE_LIMITED_COMPLETION_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CACHED_TABLES: usize = 10_000;

/// Forwards a server's HTTP requests to its cluster.
pub struct Gateway {
    options: Box<dyn Fn() -> Options + Send + Sync>,
    client: OnceCell<Client>,
    /// Cached table handles and the time each was cached. Handles expire because a table's schema can change.
    tables: Mutex<HashMap<TablePath, (Instant, Arc<TableHandle>)>>,
    threads: Threads,
}

impl Gateway {
    /// Creates a gateway. It calls `options` and connects when the first request arrives.
    #[must_use]
    pub fn new(options: impl Fn() -> Options + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            options: Box::new(options),
            client: OnceCell::new(),
            tables: Mutex::default(),

            threads: Threads::default(),
        })
    }

    async fn client(&self) -> Result<&Client, Refusal> {
        let connect = async || {
            let client = Client::connect((self.options)()).await;
            let client = client.map_err(|e| Refusal::new(Code::RpcFailed, e.to_string()))?;
            client.reject_when_rate_limited(RATE_LIMITED_COMPLETION_TIMEOUT);
            Ok(client)
        };
        self.client.get_or_try_init(connect).await
    }

    async fn table(self: &Arc<Self>, name: &TablePath) -> Result<Arc<TableHandle>, Refusal> {
        let cached = self.tables.lock().get(name).cloned();
        let cached = match cached {
            Some((since, table)) if since.elapsed() < TABLE_CACHE_TTL => return Ok(table),
            cached => cached.map(|(_, table)| table),
        };
        let Some(cached) = cached else { return self.open(name).await };
        // Resetting the cache time lets only this request refresh the table. If no nameserver is reachable, the cached
        // handle stays in use.
        self.cache_table(name, cached.clone());
        let (this, table_name) = (self.clone(), name.clone());
        let opened = tokio::spawn(async move { this.open(&table_name).await });
        match tokio::time::timeout(TABLE_REFRESH_TIMEOUT, opened).await {
            Ok(Ok(Err(e))) if !matches!(e.code, Code::RpcFailed | Code::NotLeader) => Err(e),
            Ok(Ok(Ok(table))) => Ok(table),
            _ => Ok(cached),
        }
    }

    /// Runs `operation` on a table. If it fails because the schema has changed or the table was recreated, runs it
    /// again with a fresh handle, so that a confirmed schema change is visible to every client.
    async fn with_table<T, F: Future<Output = reply::Result<T>>>(
        self: &Arc<Self>,
        name: &TablePath,
        operation: impl Fn(Arc<TableHandle>) -> F,
    ) -> reply::Result<T> {
        let table = self.table(name).await?;
        let shape = |table: &TableHandle| {
            let schema = table.schema();
            (table.tid(), schema.columns.len(), schema.live_indexes().count(), schema.version())
        };
        let before = shape(&table);
        let result = operation(table.clone()).await;
        if !result.as_ref().is_err_and(Failure::may_be_stale_schema) {
            return result;
        }
        match self.open(name).await {
            Ok(new) if shape(&new) != before => operation(new).await,
            _ => result,
        }
    }

    async fn open(&self, name: &TablePath) -> Result<Arc<TableHandle>, Refusal> {
        let opened = self.client().await?.table(&name.db, &name.table).await;
        match &opened {
            Ok(table) => self.cache_table(name, table.clone()),
            Err(e) if matches!(e.code, Code::RpcFailed | Code::NotLeader) => {}
            Err(_) => drop(self.tables.lock().remove(name)),
        }
        opened
    }

    fn cache_table(&self, name: &TablePath, table: Arc<TableHandle>) {
        let mut tables = self.tables.lock();
        if tables.len() >= MAX_CACHED_TABLES {
            tables.retain(|_, (since, _)| since.elapsed() < TABLE_CACHE_TTL);
        }
        if tables.len() < MAX_CACHED_TABLES {
            tables.insert(name.clone(), (Instant::now(), table));
        }
    }

    /// Clears the table cache after this gateway has created, altered or dropped a table.
    fn clear_table_cache(&self) {
        self.tables.lock().clear();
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
        .route(Route::OpenApi, async || ([(CONTENT_TYPE, "application/json")], OPENAPI))
        .with_layers(|router| {
            router
                .layer(from_fn(idempotency::apply_to_metadata_changes))
                .layer(from_fn_with_state(gateway.clone(), threads::run_on_request_threads))
        })
        .with_state(gateway)
}

//! Tables over HTTP and JSON, on the port of every server.
//!
//! A server passes requests on with a client of its own, which finds the leaders. `rows` reads and writes rows,
//! `watch` returns new ones as they come, `manage` has databases and tables, and `openmldb` the calls that
//! OpenMLDB's API server has. `GET /openapi.json` describes all of them.
//!
//! **Invariants**
//! * Input from outside can neither cause a panic nor grow without a bound: bodies, pages, queries and watches draw from
//!   the server's [budget](stela_common::budget).
//! * Requests are handled on threads of their own. Much JSON delays neither heartbeats nor elections.
//! * The answer to a write says whether something was stored: `"stored"` is a number of rows, or `null` if it is not
//!   known.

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

/// The description of all calls.
const OPENAPI: &str = include_str!("../openapi.json");

/// How long an open table is used before it is opened again.
const FRESH: Duration = Duration::from_secs(1);
/// How long the nameservers may take to say whether it has changed.
const ANSWERS: Duration = Duration::from_millis(500);
/// The most open tables.
const TABLES: usize = 10_000;

/// The way from a server to its cluster.
pub struct Gateway {
    options: Box<dyn Fn() -> Options + Send + Sync>,
    client: OnceCell<Client>,
    /// Open tables, and since when. Each is opened again after a while, as it may have changed.
    tables: Mutex<HashMap<Name, (Instant, Arc<TableHandle>)>>,
    threads: Threads,
}

impl Gateway {
    /// A gateway to the cluster with these options, which are asked for when the first request arrives.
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
            client.map_err(|e| Refusal::new(Code::RpcFailed, e.to_string()))
        };
        self.client.get_or_try_init(connect).await
    }

    async fn table(self: &Arc<Self>, name: &Name) -> Result<Arc<TableHandle>, Refusal> {
        let known = self.tables.lock().get(name).cloned();
        let known = match known {
            Some((since, table)) if since.elapsed() < FRESH => return Ok(table),
            known => known.map(|(_, table)| table),
        };
        let Some(known) = known else { return self.open(name).await };
        // One request looks whether it has changed. Without a nameserver, what is known is as good as before.
        self.keep(name, known.clone());
        let (this, asked) = (self.clone(), name.clone());
        let opened = tokio::spawn(async move { this.open(&asked).await });
        match tokio::time::timeout(ANSWERS, opened).await {
            Ok(Ok(Err(e))) if !matches!(e.code, Code::RpcFailed | Code::NotLeader) => Err(e),
            Ok(Ok(Ok(table))) => Ok(table),
            _ => Ok(known),
        }
    }

    /// Calls `with` with a table. If that fails since it has another column or index now, or was dropped and another one has its
    /// name, calls it again: what a command has confirmed is so for every client.
    async fn on<T, F: Future<Output = reply::Result<T>>>(
        self: &Arc<Self>,
        name: &Name,
        with: impl Fn(Arc<TableHandle>) -> F,
    ) -> reply::Result<T> {
        let table = self.table(name).await?;
        let shape = |table: &TableHandle| {
            let schema = table.schema();
            (table.tid(), schema.columns.len(), schema.live_indexes().count(), schema.version())
        };
        let before = shape(&table);
        let done = with(table.clone()).await;
        if !done.as_ref().is_err_and(Failure::may_be_of_an_old_table) {
            return done;
        }
        match self.open(name).await {
            Ok(new) if shape(&new) != before => with(new).await,
            _ => done,
        }
    }

    async fn open(&self, name: &Name) -> Result<Arc<TableHandle>, Refusal> {
        let opened = self.client().await?.table(&name.db, &name.table).await;
        match &opened {
            Ok(table) => self.keep(name, table.clone()),
            Err(e) if matches!(e.code, Code::RpcFailed | Code::NotLeader) => {}
            Err(_) => drop(self.tables.lock().remove(name)),
        }
        opened
    }

    fn keep(&self, name: &Name, table: Arc<TableHandle>) {
        let mut tables = self.tables.lock();
        if tables.len() >= TABLES {
            tables.retain(|_, (since, _)| since.elapsed() < FRESH);
        }
        if tables.len() < TABLES {
            tables.insert(name.clone(), (Instant::now(), table));
        }
    }

    /// A table was created or dropped here.
    fn forget_tables(&self) {
        self.tables.lock().clear();
    }
}

/// The database and the table in a path.
#[derive(serde::Deserialize, Clone, PartialEq, Eq, Hash, Debug)]
struct Name {
    /// Empty: the table is in no database.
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
        .route(Route::Refresh, async || manage::done())
        .route(Route::ListTables, openmldb::tables)
        .route(Route::CreateTable, manage::create_table)
        .route(Route::ShowTable, openmldb::table)
        .route(Route::PutOpenmldbRows, openmldb::put)
        .route(Route::AlterTable, change::change)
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
                .layer(from_fn(idempotency::of_metadata))
                .layer(from_fn_with_state(gateway.clone(), threads::elsewhere))
        })
        .with_state(gateway)
}

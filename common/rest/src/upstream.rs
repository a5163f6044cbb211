//! A client of the cluster, with a cache of table handles.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stela_client::{Client, Code, Options, Refusal, TableHandle};
use tokio::sync::OnceCell;

use super::TablePath;
use super::reply::{self, Failure};

/// How long a cached table handle is used before it is refreshed.
const TABLE_CACHE_TTL: Duration = Duration::from_secs(1);
/// How long a request waits for the nameservers to refresh a table before it uses the cached handle.
const TABLE_REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a partly stored write waits for its write rate quota. Status 429 must mean that nothing was stored.
const RATE_LIMITED_COMPLETION_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CACHED_TABLES: usize = 10_000;

/// A client that connects when its first request arrives.
pub(crate) struct Upstream {
    options: Arc<dyn Fn() -> Options + Send + Sync>,
    client: OnceCell<Client>,
    /// Cached table handles and the time each was cached. Handles expire because a table's schema can change.
    tables: Mutex<HashMap<TablePath, (Instant, Arc<TableHandle>)>>,
}

impl Upstream {
    pub(crate) fn new(options: Arc<dyn Fn() -> Options + Send + Sync>) -> Arc<Self> {
        Arc::new(Self { options, client: OnceCell::new(), tables: Mutex::default() })
    }

    pub(crate) async fn client(&self) -> Result<&Client, Refusal> {
        let connect = async || {
            let client = Client::connect((self.options)()).await;
            let client = client.map_err(|e| Refusal::new(Code::RpcFailed, e.to_string()))?;
            client.reject_when_rate_limited(RATE_LIMITED_COMPLETION_TIMEOUT);
            Ok(client)
        };
        self.client.get_or_try_init(connect).await
    }

    pub(crate) async fn table(
        self: &Arc<Self>,
        name: &TablePath,
    ) -> Result<Arc<TableHandle>, Refusal> {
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
    pub(crate) async fn with_table<T, F: Future<Output = reply::Result<T>>>(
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

    /// Fetches a table's current definition, and caches its handle.
    pub(crate) async fn open(&self, name: &TablePath) -> Result<Arc<TableHandle>, Refusal> {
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

    pub(crate) fn clear_table_cache(&self) {
        self.tables.lock().clear();
    }
}

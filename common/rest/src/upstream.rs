//! A client of the cluster, with a cache of table handles.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stela_client::{Client, Code, Options, Refusal, TableHandle};
use tokio::sync::OnceCell;

use super::TablePath;
use super::reply::{self, Failure};

/// A request refreshes a cached table handle of this age in the background. The handle of a table in steady use
/// therefore never expires, and its requests do not wait for a nameserver.
const TABLE_REFRESH_AGE: Duration = Duration::from_millis(750);
/// The age at which a cached table handle expires.
const TABLE_CACHE_TTL: Duration = Duration::from_secs(1);
/// How long a request waits for the nameservers to refresh an expired handle before it uses that handle.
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
        let Some((cached_at, cached)) = cached else { return self.open(name).await };
        let age = cached_at.elapsed();
        if age < TABLE_REFRESH_AGE {
            return Ok(cached);
        }

        // Resetting the cache time lets only this request refresh the table. If no nameserver is reachable, the cached
        // handle stays in use.
        self.cache_table(name, cached.clone());
        let (this, table_name) = (self.clone(), name.clone());
        let opened = tokio::spawn(async move { this.open(&table_name).await });
        if age < TABLE_CACHE_TTL {
            return Ok(cached);
        }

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

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use stela_test_support::{ClosedPort, Metadata, Nameserver, table_row};
    use stela_types::ids::TableId;
    use stela_types::schema::Table;

    use super::*;

    /// Makes the name "t" refer to the table with this ID.
    fn define_table(nameserver: &Nameserver, tid: u32) {
        let tablet = ClosedPort::reserve();
        let table = Table { tid: TableId(tid), ..Table::new("t", 1, 1) };
        let row = table_row((&table).into(), &[&tablet.endpoint], &[&tablet.endpoint]);
        nameserver.metadata.lock().tables = vec![row];
    }

    /// Returns an upstream that has cached table 1 under a name that now refers to table 2.
    async fn outdated_upstream() -> (Arc<Upstream>, TablePath, Nameserver) {
        let nameserver = Nameserver::start(Metadata::default());
        let endpoint = nameserver.endpoint.clone();
        let upstream = Upstream::new(Arc::new(move || endpoint.as_str().into()));
        let name = TablePath { db: String::new(), table: "t".into() };

        define_table(&nameserver, 1);
        assert_eq!(upstream.table(&name).await.unwrap().tid(), 1);
        define_table(&nameserver, 2);
        (upstream, name, nameserver)
    }

    fn set_age(upstream: &Upstream, name: &TablePath, age: Duration) {
        upstream.tables.lock().get_mut(name).unwrap().0 = Instant::now() - age;
    }

    #[tokio::test]
    async fn a_table_in_use_is_refreshed_before_it_expires_and_no_request_waits() {
        let (upstream, name, _nameserver) = outdated_upstream().await;

        set_age(&upstream, &name, TABLE_REFRESH_AGE);
        let handle = upstream.table(&name).now_or_never().expect("the request waits");
        assert_eq!(handle.unwrap().tid(), 1);

        let deadline = Instant::now() + Duration::from_secs(30);
        while upstream.tables.lock()[&name].1.tid() != 2 {
            assert!(Instant::now() < deadline, "the handle was not refreshed");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    #[tokio::test]
    async fn an_expired_handle_is_used_only_after_waiting_for_the_nameservers() {
        let (upstream, name, nameserver) = outdated_upstream().await;
        let _frozen = nameserver.freeze();

        set_age(&upstream, &name, TABLE_CACHE_TTL);
        let started = Instant::now();
        assert_eq!(upstream.table(&name).await.unwrap().tid(), 1);
        assert!(started.elapsed() >= TABLE_REFRESH_TIMEOUT);
    }
}

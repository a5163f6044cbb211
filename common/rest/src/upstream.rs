//! A client of the cluster, with a cache of table handles.
//!
//! **Invariants**
//! * No request uses an expired handle, unless the nameservers have not answered its refresh in time. The handle's name
//!   may refer to another table by now.
//! * At most one refresh per table is in progress, however long the nameservers are unavailable.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stela_client::{Client, Code, Options, Refusal, TableHandle};
use tokio::sync::OnceCell;
use tokio::time::timeout_at;
use tokio_util::sync::CancellationToken;

use super::TablePath;
use super::reply::{self, Failure};

/// A request refreshes a cached table handle of this age in the background. Requests for a table in steady use
/// therefore wait for a nameserver only if the refresh takes longer than the handle remains valid.
const TABLE_REFRESH_AGE: Duration = Duration::from_millis(750);
/// The age at which a cached table handle expires.
const TABLE_CACHE_TTL: Duration = Duration::from_secs(1);
/// Once a refresh has taken this long, requests stop waiting for it and use the expired handle.
pub(crate) const TABLE_REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a partly stored write waits for its write rate quota. Status 429 must mean that nothing was stored.
const RATE_LIMITED_COMPLETION_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CACHED_TABLES: usize = 10_000;

#[derive(Clone)]
struct CachedTable {
    handle: Arc<TableHandle>,
    fetched_at: Instant,
    /// The latest refresh since the handle was fetched. It is in progress or has failed.
    refresh: Option<Refresh>,
}

/// A background fetch of a table's definition.
#[derive(Clone)]
struct Refresh {
    started: Instant,
    /// Cancelled when the fetch has ended, whether or not it succeeded.
    ended: CancellationToken,
}

/// A client that connects when its first request arrives.
pub(crate) struct Upstream {
    options: Arc<dyn Fn() -> Options + Send + Sync>,
    client: OnceCell<Client>,
    /// When the last attempt to connect failed, and its error.
    connect_failure: Mutex<Option<(Instant, Refusal)>>,
    /// Handles expire because a table's schema can change.
    tables: Mutex<HashMap<TablePath, CachedTable>>,
    /// Whether a refresh has timed out since the nameservers last answered.
    is_unresponsive: AtomicBool,
}

impl Upstream {
    pub(crate) fn new(options: Arc<dyn Fn() -> Options + Send + Sync>) -> Arc<Self> {
        Arc::new(Self {
            options,
            client: OnceCell::new(),
            connect_failure: Mutex::default(),
            tables: Mutex::default(),
            is_unresponsive: AtomicBool::new(false),
        })
    }

    /// Returns the client. Requests that wait for the same attempt to connect share its error.
    pub(crate) async fn client(&self) -> Result<&Client, Refusal> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }

        let called_at = Instant::now();
        let connect_unless_failed = async || {
            let failure = self.connect_failure.lock().clone();
            match failure {
                Some((failed_at, error)) if failed_at > called_at => Err(error),
                _ => self.connect().await,
            }
        };
        self.client.get_or_try_init(connect_unless_failed).await
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.client.initialized()
    }

    async fn connect(&self) -> Result<Client, Refusal> {
        match Client::connect((self.options)()).await {
            Ok(client) => {
                client.reject_when_rate_limited(RATE_LIMITED_COMPLETION_TIMEOUT);
                Ok(client)
            }
            Err(error) => {
                let error = Refusal::new(Code::RpcFailed, error.to_string());
                *self.connect_failure.lock() = Some((Instant::now(), error.clone()));
                Err(error)
            }
        }
    }

    pub(crate) async fn table(
        self: &Arc<Self>,
        name: &TablePath,
    ) -> Result<Arc<TableHandle>, Refusal> {
        match self.cached_table(name, TABLE_REFRESH_TIMEOUT).await {
            Some(handle) => Ok(handle),
            None => self.open(name).await,
        }
    }

    /// Returns a cached table. If its handle has expired, this first waits for up to `max_wait` for a new one.
    pub(crate) async fn cached_table(
        self: &Arc<Self>,
        name: &TablePath,
        max_wait: Duration,
    ) -> Option<Arc<TableHandle>> {
        let cached = self.get_and_refresh(name)?;
        let must_wait = cached.fetched_at.elapsed() >= TABLE_CACHE_TTL && !max_wait.is_zero();
        let Some(refresh) = cached.refresh.filter(|_| must_wait) else {
            return Some(cached.handle);
        };

        // After a timeout, the cache still has the expired handle.
        let deadline = (refresh.started + TABLE_REFRESH_TIMEOUT).min(Instant::now() + max_wait);
        if timeout_at(deadline.into(), refresh.ended.cancelled()).await.is_err() {
            self.is_unresponsive.store(true, Ordering::Relaxed);
        }
        self.tables.lock().get(name).map(|cached| cached.handle.clone())
    }

    /// Caches the handle that another client has for a table, as an expired one, unless this one has its own.
    pub(crate) fn inherit_table(&self, name: &TablePath, other: &Self) {
        let Some(handle) = other.tables.lock().get(name).map(|cached| cached.handle.clone()) else {
            return;
        };

        let mut tables = self.tables.lock();
        if !tables.contains_key(name) && tables.len() < MAX_CACHED_TABLES {
            let fetched_at = Instant::now() - TABLE_CACHE_TTL;
            tables.insert(name.clone(), CachedTable { handle, fetched_at, refresh: None });
        }
    }

    /// Releases the handles of a dropped table. A newer table with the same name stays cached.
    pub(crate) fn forget_table(&self, name: &TablePath, tid: u32) {
        if let Some(client) = self.client.get() {
            client.forget_table(tid);
        }

        let mut tables = self.tables.lock();
        if tables.get(name).is_some_and(|cached| cached.handle.tid() == tid) {
            tables.remove(name);
        }
    }

    pub(crate) fn has_table(&self, name: &TablePath) -> bool {
        self.tables.lock().contains_key(name)
    }

    pub(crate) fn is_unresponsive(&self) -> bool {
        self.is_unresponsive.load(Ordering::Relaxed)
    }

    /// Returns a table's entry in the cache, after starting its refresh if one is due.
    fn get_and_refresh(self: &Arc<Self>, name: &TablePath) -> Option<CachedTable> {
        let mut tables = self.tables.lock();
        let cached = tables.get_mut(name)?;
        let is_refreshing = cached.refresh.as_ref().is_some_and(|last| !last.ended.is_cancelled());
        if !is_refreshing && cached.fetched_at.elapsed() >= TABLE_REFRESH_AGE {
            cached.refresh = Some(self.start_refresh(name.clone()));
        }
        Some(cached.clone())
    }

    fn start_refresh(self: &Arc<Self>, name: TablePath) -> Refresh {
        let ended = CancellationToken::new();
        let cancel_when_ended = ended.clone().drop_guard();
        let this = self.clone();
        tokio::spawn(async move {
            // The outcome is recorded in the cache.
            let _ = this.open(&name).await;
            drop(cancel_when_ended);
        });

        Refresh { started: Instant::now(), ended }
    }

    /// Runs `operation` on a table. If it fails because the schema has changed or the table was recreated, runs it
    /// again with a fresh handle, so that a confirmed schema change is visible to every client.
    pub(crate) async fn with_table<T, F: Future<Output = reply::Result<T>>>(
        self: &Arc<Self>,
        name: &TablePath,
        operation: impl Fn(Arc<TableHandle>) -> F,
    ) -> reply::Result<T> {
        let started = Instant::now();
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

        // The operation may have used up the request's timeout, because no nameserver responds.
        let request_deadline = started + (self.options)().timeout;
        let deadline = request_deadline.max(Instant::now() + TABLE_REFRESH_TIMEOUT);
        match timeout_at(deadline.into(), self.open(name)).await {
            Ok(Ok(new)) if shape(&new) != before => operation(new).await,
            _ => result,
        }
    }

    /// Fetches a table's current definition, and caches its handle.
    pub(crate) async fn open(&self, name: &TablePath) -> Result<Arc<TableHandle>, Refusal> {
        let opened = self.client().await?.table(&name.db, &name.table).await;

        // A server error says nothing about the table, so its cached handle stays.
        match &opened {
            Ok(table) => self.cache_table(name, table.clone()),
            Err(e) if reply::status(e.code).is_server_error() => return opened,
            Err(_) => drop(self.tables.lock().remove(name)),
        }
        self.is_unresponsive.store(false, Ordering::Relaxed);
        opened
    }

    fn cache_table(&self, name: &TablePath, handle: Arc<TableHandle>) {
        let mut tables = self.tables.lock();
        tables.remove(name);
        if tables.len() >= MAX_CACHED_TABLES {
            tables.retain(|_, cached| cached.fetched_at.elapsed() < TABLE_CACHE_TTL);
        }
        if tables.len() < MAX_CACHED_TABLES {
            let cached = CachedTable { handle, fetched_at: Instant::now(), refresh: None };
            tables.insert(name.clone(), cached);
        }
    }

    pub(crate) fn clear_table_cache(&self) {
        self.tables.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use futures::FutureExt as _;
    use futures::future::join_all;
    use stela_test_support::{ClosedPort, Metadata, Nameserver, table_row};
    use stela_types::ids::TableId;
    use stela_types::schema::Table;

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(30);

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
        let options = Options { timeout: 2 * TEST_TIMEOUT, ..nameserver.endpoint.as_str().into() };
        let upstream = Upstream::new(Arc::new(move || options.clone()));
        let name = TablePath { db: String::new(), table: "t".into() };

        define_table(&nameserver, 1);
        assert_eq!(upstream.table(&name).await.unwrap().tid(), 1);
        define_table(&nameserver, 2);
        (upstream, name, nameserver)
    }

    fn set_age(upstream: &Upstream, name: &TablePath, age: Duration) {
        upstream.tables.lock().get_mut(name).unwrap().fetched_at = Instant::now() - age;
    }

    fn last_refresh(upstream: &Upstream, name: &TablePath) -> Refresh {
        upstream.tables.lock()[name].refresh.clone().expect("no refresh has started")
    }

    #[tokio::test]
    async fn a_table_in_use_is_refreshed_before_it_expires_and_no_request_waits() {
        let (upstream, name, _nameserver) = outdated_upstream().await;

        set_age(&upstream, &name, TABLE_REFRESH_AGE);
        let handle = upstream.table(&name).now_or_never().expect("the request waits");
        assert_eq!(handle.unwrap().tid(), 1);

        last_refresh(&upstream, &name).ended.cancelled().await;
        assert_eq!(upstream.tables.lock()[&name].handle.tid(), 2);
    }

    #[tokio::test]
    async fn forgetting_a_table_frees_its_handle_and_keeps_its_successor() {
        let (upstream, name, _nameserver) = outdated_upstream().await;
        let dropped = Arc::downgrade(&upstream.tables.lock()[&name].handle);
        upstream.open(&name).await.unwrap();

        upstream.forget_table(&name, 1);
        assert_eq!(dropped.strong_count(), 0);
        assert!(upstream.has_table(&name));

        upstream.forget_table(&name, 2);
        assert!(!upstream.has_table(&name));
    }

    #[tokio::test]
    async fn all_requests_for_an_expired_handle_wait_for_its_refresh() {
        let (upstream, name, _nameserver) = outdated_upstream().await;
        set_age(&upstream, &name, TABLE_CACHE_TTL);
        let started = Instant::now();

        let request = async || {
            let tid = upstream.table(&name).await.unwrap().tid();
            // On a stalled machine, the refresh may time out.
            assert!(tid == 2 || started.elapsed() >= TABLE_REFRESH_TIMEOUT);
        };
        join_all((0..8).map(|_| request())).await;
    }

    #[tokio::test]
    async fn an_expired_handle_is_used_once_its_only_refresh_has_timed_out() {
        let (upstream, name, nameserver) = outdated_upstream().await;
        let _frozen = nameserver.freeze();

        set_age(&upstream, &name, TABLE_CACHE_TTL);
        assert_eq!(upstream.table(&name).await.unwrap().tid(), 1);
        let first = last_refresh(&upstream, &name);
        assert!(first.started.elapsed() >= TABLE_REFRESH_TIMEOUT);

        set_age(&upstream, &name, TABLE_CACHE_TTL);
        assert_eq!(upstream.table(&name).await.unwrap().tid(), 1);
        assert_eq!(last_refresh(&upstream, &name).started, first.started);
    }

    #[tokio::test]
    async fn an_expired_handle_of_a_dropped_table_is_removed() {
        let (upstream, name, nameserver) = outdated_upstream().await;
        nameserver.metadata.lock().tables.clear();

        set_age(&upstream, &name, TABLE_CACHE_TTL);
        upstream.get_and_refresh(&name).unwrap().refresh.unwrap().ended.cancelled().await;

        assert_eq!(upstream.table(&name).await.err().unwrap().code, Code::TableNotFound);
    }

    #[tokio::test]
    async fn the_lookup_after_a_failed_operation_ends_with_the_timeout_of_the_request() {
        let (connected, name, nameserver) = outdated_upstream().await;
        let _frozen = nameserver.freeze();
        // The client retries for longer than this test lasts, but the request has no time left.
        let options = Options { timeout: Duration::ZERO, ..(connected.options)() };
        let upstream = Upstream::new(Arc::new(move || options.clone()));
        assert!(upstream.client.set(connected.client().await.unwrap().clone()).is_ok());
        *upstream.tables.lock() = connected.tables.lock().clone();

        let not_found = async |_| Err::<(), _>(Failure::from(Refusal::from(Code::TableNotFound)));
        let result =
            tokio::time::timeout(TEST_TIMEOUT, upstream.with_table(&name, not_found)).await;

        assert_eq!(result.unwrap().unwrap_err().refusal.code, Code::TableNotFound);
    }

    #[tokio::test]
    async fn concurrent_requests_share_a_failed_attempt_to_connect() {
        let port = ClosedPort::reserve();
        let endpoint = port.endpoint.clone();
        let attempts = Arc::new(AtomicUsize::new(0));
        let counter = attempts.clone();
        let upstream = Upstream::new(Arc::new(move || {
            counter.fetch_add(1, Ordering::Relaxed);
            endpoint.as_str().into()
        }));

        let results = join_all((0..8).map(|_| upstream.client())).await;
        assert!(results.iter().all(Result::is_err));
        assert_eq!(attempts.load(Ordering::Relaxed), 1);

        assert!(upstream.client().await.is_err());
        assert_eq!(attempts.load(Ordering::Relaxed), 2);
    }
}

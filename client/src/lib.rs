//! The Rust client of Stela, a replicated key-value store for time series.
//!
//! ```no_run
//! use stela_client::Client;
//!
//! #[derive(serde::Serialize, serde::Deserialize)]
//! struct Reading {
//!     sensor: String,
//!     at: u64,
//!     celsius: f64,
//! }
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::connect("10.0.0.1:6527,10.0.0.2:6527,10.0.0.3:6527").await?;
//! let readings = client.table("db1", "readings").await?;
//! readings.put(&Reading { sensor: "roof".into(), at: 1_766_200_000_000, celsius: 21.5 }).await?;
//! let newest: Option<Reading> = readings.get("roof").await?;
//! let hour: Vec<Reading> = readings.scan("roof").after(1_766_196_400_000).await?;
//! # Ok(())
//! # }
//! ```
//!
//! Start with [`Client::connect`], [`Client::create_table`] and [`Client::table`]. [`TableHandle`] reads and writes
//! rows as the application's own types, and each of its requests is a builder that can be refined before it is awaited.
//! The methods of [`Client`] that take a table are the lower-level API, which handles rows as encoded bytes. Times are
//! in ms since 1970, except that a `bigint` time column and its bounds are in the column's own unit: see
//! [`TableHandle::time_unit`].
//!
//! # How it works
//!
//! ```text
//! caller --put--> write (R32 ids, R33 split) --+
//! caller --get--> read ------------------------+-> attempts -> connection (queue) ==frames==> tablet
//! caller --admin-> nameservers                 |                  one thread: driver
//!                      ^------- refresh -------+-> routing
//! ```
//!
//! Invariants:
//! * A write succeeds only if a leader acknowledged it. It is retried with the same request id until its outcome is
//!   known or the timeout expires, so a retry never applies it twice (R32).
//! * [`WriteError::Refused`] means that nothing of the write was applied. If that is not certain, the error is
//!   [`WriteError::Unknown`].
//! * A put that exceeds a write rate quota is retried after the stated delay. If the timeout does not allow that, it
//!   fails immediately with [`Code::RateLimited`], from which [`retry_after`] extracts the delay.
//! * Pending requests are bounded: 64 unanswered writes per partition, 64 MiB in flight plus 512 KiB for each table,
//!   and a timeout for each request.
//!
//! The client does no disk I/O and holds no lock across an `await`.

#[doc(hidden)]
pub mod acting_user;
mod admin;
#[cfg(feature = "arrow")]
pub mod arrow;
mod backoff;
mod change;
mod clock;
mod delete;
mod error;
mod features;
mod fields;
#[cfg(feature = "internals")]
mod internals;
mod key;
#[cfg(feature = "internals")]
pub mod metering;
#[cfg(not(feature = "internals"))]
mod metering;
mod nameservers;
#[cfg(feature = "internals")]
mod points;
mod read;
mod requests;
mod retry;
pub mod secure;
mod sending;
mod status;
mod table;
mod transport;
mod turn;
mod watch;
mod write;

#[cfg(test)]
mod tests;

/// Checks that the example in the manual compiles.
#[cfg(doctest)]
#[doc = include_str!("../../docs/develop/rust.md")]
struct Manual;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stela_types::locality::Zone;
use stela_types::schema::Table;

use self::nameservers::request_ids::RequestIds;
use self::nameservers::{Nameservers, primary_finder};
use self::secure::Security;
use self::table::routing::Routes;
use self::transport::driver::Driver;

pub use self::admin::manage::{NewTable, PartitionInfo, TableInfo, TabletInfo};
pub use self::admin::{Admin, TableOptions};
pub use self::delete::Deletion;
pub use self::error::{ConnectError, WriteError};
pub use self::features::Features;
#[cfg(feature = "internals")]
pub use self::internals::ResultRows;
#[cfg(feature = "internals")]
pub use self::internals::row_builder::RowBuilder;
pub use self::key::{GivenKey, Key};
pub use self::nameservers::request_ids::{extend_idempotency_key, with_idempotency_key};
#[cfg(feature = "internals")]
pub use self::points::{DroppedPoints, Throttling};
pub use self::read::{Filter, Get, Range, ReadFrom, Scanned, TimeMatch, Traversed, WriteToken};
#[doc(hidden)]
pub use self::requests::check_time_units;
pub use self::requests::{AggregateRows, CountRows, DeleteRows, FindRow, Page, PutRows, ScanRows};
pub use self::requests::{ColumnScan, ScanBatch, ScanColumn, ScanColumns, ScanField};
pub use self::table::{Row, TableHandle};
pub use self::watch::{NewRow, Watch, WatchRows, WatchToken};
pub use self::write::{PutOutcome, PutReport, RowCounts};
pub use stela_query::features::{
    FeatureDefinition, LookupDefinition, TrainingSet, WindowDefinition,
};
pub use stela_query::scan::{ColumnBuffers, FieldType};
pub use stela_query::{Function, QueryText, bind};
pub use stela_types::code::{Code, Refusal};
pub use stela_types::defaults::TableDefaults;
pub use stela_types::options::TableOption;
// Under their own names, these would shadow `std::io::Read` and `std::marker::Sync` in glob imports.
pub use stela_types::options::{Read as ReadMode, Sync as SyncMode};
pub use stela_types::quota::retry_after;
pub use stela_types::row::Value;
pub use stela_types::schema::{Ack, ColumnType, Replace, TimeUnit, Ttl, TtlKind};

/// The former name of [`WriteToken`].
#[deprecated(note = "use `WriteToken`")]
pub type Stored = WriteToken;

/// Options for connecting to a cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Options {
    /// Nameservers as `host:port`. At least one must be reachable. If the list has nameservers of a primary cluster and
    /// of its standbys, the client uses the primary, and follows switchovers and failovers. Nameservers of unrelated
    /// clusters, such as a removed standby, are an error.
    pub nameservers: Vec<String>,
    /// The expected cluster name. `None` accepts any cluster.
    pub cluster: Option<String>,
    /// How long a request is retried before it fails (`request_timeout_ms`). Connecting waits as long for a silent
    /// nameserver, but at least 1.5 s.
    pub timeout: Duration,
    /// The local address of all connections. `None` lets the system choose.
    pub source: Option<IpAddr>,
}

impl Options {
    /// Creates options for the given nameservers (`host:port`), with the default timeout of 20 s.
    #[must_use]
    pub fn new(nameservers: Vec<String>) -> Self {
        Self { nameservers, cluster: None, timeout: Duration::from_secs(20), source: None }
    }
}

/// Parses a comma-separated list of nameservers (`host:port`).
impl From<&str> for Options {
    fn from(nameservers: &str) -> Self {
        Self::new(nameservers.split(',').map(|endpoint| endpoint.trim().to_owned()).collect())
    }
}

impl From<String> for Options {
    fn from(nameservers: String) -> Self {
        nameservers.as_str().into()
    }
}

/// Longer timeouts are reduced to this one, so that computing a deadline cannot overflow.
#[doc(hidden)]
pub const MAX_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);
/// How often the client refreshes the list of nameservers and their leader, both of which can change while it runs.
const NAMESERVER_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// The delay before the first refresh, which short-lived applications do not need.
const FIRST_REFRESH_DELAY: Duration = Duration::from_millis(200);
/// The refresh interval while writes are held back until the cluster is promoted.
const STANDBY_REFRESH_INTERVAL: Duration = Duration::from_millis(250);

async fn refresh_nameservers_periodically(client: Weak<Shared>) {
    let mut pause = FIRST_REFRESH_DELAY;
    loop {
        tokio::time::sleep(pause).await;
        let Some(client) = client.upgrade() else { return };
        client.nameservers.refresh().await;
        pause = match client.nameservers.finder.standby_refusal() {
            Some(_) => STANDBY_REFRESH_INTERVAL,
            None => NAMESERVER_REFRESH_INTERVAL,
        };
    }
}

/// A client of one cluster, or of the current primary among several. Clones share connections, request ids and routes.
#[derive(Clone)]
pub struct Client(Arc<Shared>, Arc<Tables>);

/// Open tables by id. Each table has a single handle, so that each partition has a single session.
type Tables = Mutex<HashMap<u32, Arc<TableHandle>>>;

/// The state that the clones of a client share with its tables and background tasks.
struct Shared {
    driver: Arc<Driver>,
    nameservers: Nameservers,
    timeout: Duration,
    request_ids: RequestIds,
    /// The zone whose replicas follower reads prefer.
    zone: Mutex<Zone>,
    /// Makes different clients choose different replicas for the same key.
    affinity_seed: u64,
    /// If this is set, a rate-limited put waits only to complete a partly stored request, and at most this long.
    completion_timeout: OnceLock<Duration>,
}

impl Client {
    /// Connects to the cluster of the listed nameservers, or to the primary if they include standbys.
    ///
    /// # Errors
    /// Fails if no nameserver responds within the timeout, if all refuse connections for 1.5 s, or if those that
    /// respond belong to another cluster than the requested one, or to several unrelated clusters.
    pub async fn connect(options: impl Into<Options>) -> Result<Self, ConnectError> {
        Self::connect_with(options, Security::process_default()).await
    }

    /// Like [`connect`](Self::connect), for a cluster that requires TLS or authentication.
    ///
    /// # Errors
    /// Fails like [`connect`](Self::connect), or if the cluster rejects the credentials.
    pub async fn connect_with(
        options: impl Into<Options>,
        security: Security,
    ) -> Result<Self, ConnectError> {
        Self::open(options.into(), security).await
    }

    fn open(
        options: Options,
        security: Security,
    ) -> sending::Sending<'static, Result<Self, ConnectError>> {
        Box::pin(Self::establish(options, security))
    }

    /// Starts the I/O thread, chooses the cluster, and spawns the tasks that keep its nameservers up to date.
    async fn establish(options: Options, security: Security) -> Result<Self, ConnectError> {
        let no_thread = |e: std::io::Error| ConnectError::NoAnswer {
            tried: options.nameservers.clone(),
            last: format!("cannot start the client's thread: {e}"),
        };
        let driver = Arc::new(Driver::start(options.source, security).map_err(no_thread)?);
        let timeout = options.timeout.min(MAX_TIMEOUT);
        let nameservers = Nameservers::connect(
            driver.clone(),
            &options.nameservers,
            options.cluster.as_deref(),
            timeout,
        )
        .await?;

        let shared = Shared {
            driver,
            nameservers,
            timeout,
            request_ids: RequestIds::default(),
            zone: Mutex::default(),
            affinity_seed: rand::random(),
            completion_timeout: OnceLock::new(),
        };

        // The survey has ignored a primary with another name than the requested one.
        if options.cluster.is_some() && shared.nameservers.finder.standby_refusal().is_some() {
            shared.nameservers.follow_primary().await;
        }

        // The background tasks hold weak references, so that they end with the client.
        let client = Self(Arc::new(shared), Arc::default());
        let runtime = client.0.driver.handle();
        let finder = &client.0.nameservers.finder;
        if finder.may_know_other_clusters() {
            runtime.spawn(primary_finder::run(Arc::downgrade(&client.0), finder.wakeup()));
        }
        runtime.spawn(refresh_nameservers_periodically(Arc::downgrade(&client.0)));
        Ok(client)
    }

    /// Extends a timeout that suits a local network by the measured latency of the nameserver in use.
    #[doc(hidden)]
    #[must_use]
    pub fn extend_timeout(&self, base: Duration) -> Duration {
        self.0.nameservers.extend_timeout(base)
    }

    /// Returns the name of the cluster.
    #[must_use]
    pub fn cluster(&self) -> String {
        self.0.driver.site().identity.name.clone()
    }

    /// Returns the ID that distinguishes this cluster from others with the same name. The ID is empty below format
    /// level 4.
    #[must_use]
    pub fn cluster_id(&self) -> String {
        self.0.driver.site().identity.id().to_owned()
    }

    /// Returns the endpoint (`host:port`) of the leading nameserver, waiting for an election if necessary.
    ///
    /// # Errors
    /// Fails if no nameserver responds, or none is the leader, within the client's timeout.
    pub async fn leader(&self) -> Result<String, Refusal> {
        let deadline = Instant::now() + self.0.timeout;
        for tries in 0.. {
            let reply = self.admin().cluster().await?;
            self.0.nameservers.update_peers(&reply);
            if !reply.leader.is_empty() {
                return Ok(reply.leader);
            }

            let pause = backoff::backoff(tries);
            if Instant::now() + pause >= deadline {
                break;
            }
            self.0.driver.sleep(pause).await;
        }
        Err(Refusal::new(Code::NotLeader, "no nameserver leads: a majority of them must be up"))
    }

    /// Returns a handle for administrative requests to the nameservers.
    #[must_use]
    pub fn admin(&self) -> Admin {
        Admin(self.0.clone())
    }

    /// Opens a table by looking up its definition and its partition leaders. An empty `db` selects a table outside any
    /// database.
    ///
    /// # Errors
    /// Returns [`TableNotFound`](Code::TableNotFound) if there is no such table, any other error from the nameserver,
    /// or [`RpcFailed`](Code::RpcFailed) if no nameserver responds within the client's timeout.
    pub async fn table(&self, db: &str, name: &str) -> Result<Arc<TableHandle>, Refusal> {
        // Ask again if the client has moved to another cluster during the request.
        let (site, reply) = loop {
            let site = self.0.driver.site();
            let reply = self.admin().show_table(db, name, false).await?;
            if !site.is_abandoned() {
                break (site, reply);
            }
        };
        site.identity.learn_id(&reply.cluster_id);

        let is_requested =
            |table: &stela_proto::common::Table| table.db == db && table.name == name;
        let Some(row) =
            reply.tables.iter().find(|row| row.table.as_ref().is_some_and(is_requested))
        else {
            return Err(Refusal::new(Code::TableNotFound, format!("table {name} does not exist")));
        };
        let table =
            Table::try_from(row.table.as_ref().ok_or(stela_types::wire::Malformed("table"))?)?;
        let level = stela_types::level::Level(reply.level);

        // Reusing an open handle keeps its sessions.
        let mut tables = self.1.lock();
        if let Some(handle) =
            tables.get(&table.tid.0).filter(|handle| handle.is_reusable_for(&table))
        {
            handle.routes.record_level(level);
            handle.routes.update(&site, row);
            return Ok(handle.clone());
        }

        let routes = Routes::new(&site, row, &table);
        routes.record_level(level);
        let handle = Arc::new(TableHandle::new(self.0.clone(), table, routes));
        tables.insert(handle.tid(), handle.clone());
        Ok(handle)
    }

    /// Releases the handle of a table that has been dropped.
    #[doc(hidden)]
    pub fn forget_table(&self, tid: u32) {
        self.1.lock().remove(&tid);
    }
}

/// The former name of [`QueryText`].
#[doc(hidden)]
pub type QuestionText = QueryText;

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
//! Start with [`Client::connect`], [`Client::create_table`] and [`Client::table`]. [`TableHandle`] has the requests for
//! rows as values of the program's own types; each can be refined before it is awaited. The methods of [`Client`] that
//! take a table are the layer below, with rows as stored bytes. Times are in ms since 1970, except
//! that a `bigint` time column and its bounds are in the column's own unit: see [`TableHandle::time_unit`].
//!
//! # How it works
//!
//! ```text
//! caller --put--> write (R32 ids, R33 split) --+
//! caller --get--> read ------------------------+-> attempts -> link (queue) ==frames==> tablet
//! caller --admin-> nameservers                 |                  one thread: driver
//!                      ^------- refresh -------+-> routing
//! ```
//!
//! Invariants:
//! * An acknowledged write is one that a leader acknowledged. A write is repeated under the same request id until its
//!   outcome is known or the timeout is over; a retry never applies it twice (R32).
//! * [`WriteError::Refused`] means that nothing of the write was applied. If that is not certain, the error is
//!   [`WriteError::Unknown`].
//! * Waiting requests are bounded: 64 unanswered writes per partition, 64 MiB in flight, and a timeout for each
//!   request.
//!
//! It does no disk I/O and takes no lock across an `await`.

mod admin;
mod attempts;
mod change;
mod conditions;
mod delete;
mod driver;
mod error;
mod fields;
#[cfg(feature = "internals")]
mod internals;
mod key;
mod link;
mod manage;
mod nameservers;
mod read;
mod request_ids;
mod requests;
mod routing;
pub mod secure;
mod session;
mod table;
mod time_unit;
mod token;
mod unary;
mod versions;
mod watch;
mod write;

#[cfg(test)]
mod tests;

/// The example of the README compiles.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
struct Readme;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

pub use self::admin::{Admin, TableOptions};
pub use self::delete::Deletion;
pub use self::error::{ConnectError, WriteError};
pub use self::key::{GivenKey, Key};
pub use self::manage::{NewTable, PartitionInfo, TableInfo, TabletInfo};
pub use self::read::{Filter, Get, Range, ReadFrom, Scanned, TimeMatch, Traversed};
pub use self::request_ids::{extend_idempotency_key, with_idempotency_key};
pub use self::requests::{AggregateRows, CountRows, DeleteRows, FindRow, Page, PutRows, ScanRows};
pub use self::table::{Row, TableHandle};
pub use self::watch::{NewRow, Watch, WatchRows, WatchToken};
pub use self::write::{PutOutcome, WriteToken};
pub use stela_query::{Function, QuestionText};
pub use stela_types::code::{Code, Refusal};
pub use stela_types::options::TableOption;
// Under their own names, these would shadow `std::io::Read` and `std::marker::Sync` in glob imports.
pub use stela_types::options::{Read as ReadMode, Sync as SyncMode};
pub use stela_types::row::Value;
pub use stela_types::schema::{Ack, ColumnType, Replace, TimeUnit, Ttl, TtlKind};

/// The former name of [`WriteToken`].
#[deprecated(note = "use `WriteToken`")]
pub type Stored = WriteToken;

use self::driver::Driver;
use self::nameservers::Nameservers;
use self::request_ids::RequestIds;
use self::routing::Routes;
use self::secure::Security;
use stela_types::schema::Table;

/// How to reach a cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Options {
    /// Nameservers as `host:port`. One that answers is enough.
    pub nameservers: Vec<String>,
    /// The name of the cluster. `None` accepts the cluster that answers.
    pub cluster: Option<String>,
    /// How long a request is repeated before it fails (`request_timeout_ms`).
    pub timeout: Duration,
    /// The local address of all connections. `None` lets the system choose.
    pub source: Option<IpAddr>,
}

impl Options {
    /// Options for the cluster of these nameservers (`host:port`), with the default timeout of 20 s.
    #[must_use]
    pub fn new(nameservers: Vec<String>) -> Self {
        Self { nameservers, cluster: None, timeout: Duration::from_secs(20), source: None }
    }
}

/// Nameservers as `host:port`, separated by commas.
impl From<&str> for Options {
    fn from(nameservers: &str) -> Self {
        Self::new(nameservers.split(',').map(|one| one.trim().to_owned()).collect())
    }
}

impl From<String> for Options {
    fn from(nameservers: String) -> Self {
        nameservers.as_str().into()
    }
}

/// The interval at which a client asks which nameservers there are and which one leads: both change while it runs.
const FOLLOW: Duration = Duration::from_secs(5);
/// The time of the first such question. Programs that have ended by then have no use for the answer.
const FIRST: Duration = Duration::from_millis(200);

async fn follow_nameservers(client: Weak<Shared>) {
    let mut pause = FIRST;
    loop {
        tokio::time::sleep(std::mem::replace(&mut pause, FOLLOW)).await;
        let Some(client) = client.upgrade() else { return };
        client.nameservers.refresh().await;
    }
}

/// A client of one cluster. Clones share connections, request ids and routes.
#[derive(Clone)]
pub struct Client(Arc<Shared>, Arc<Tables>);

/// Open tables by number: one handle each, so that each partition has one session.
type Tables = Mutex<HashMap<u32, Arc<TableHandle>>>;

struct Shared {
    driver: Arc<Driver>,
    nameservers: Nameservers,
    timeout: Duration,
    request_ids: RequestIds,
}

impl Client {
    /// Connects to the first nameserver that answers.
    ///
    /// # Errors
    /// No nameserver answers within 1.5 s, or those that do belong to another cluster.
    pub async fn connect(options: impl Into<Options>) -> Result<Self, ConnectError> {
        Self::connect_with(options, Security::of_process()).await
    }

    /// The same to a cluster that is not open to everybody: with TLS, or as a user.
    ///
    /// # Errors
    /// As above, or the cluster refuses the credentials.
    pub async fn connect_with(
        options: impl Into<Options>,
        security: Security,
    ) -> Result<Self, ConnectError> {
        Self::open(options.into(), security).await
    }

    fn open(
        options: Options,
        security: Security,
    ) -> requests::Sending<'static, Result<Self, ConnectError>> {
        Box::pin(Self::begin(options, security))
    }

    async fn begin(options: Options, security: Security) -> Result<Self, ConnectError> {
        let no_thread = |e: std::io::Error| ConnectError::NoAnswer {
            tried: options.nameservers.clone(),
            last: format!("cannot start the client's thread: {e}"),
        };
        let driver = Arc::new(Driver::start(options.source, security).map_err(no_thread)?);
        let nameservers =
            Nameservers::connect(driver.clone(), &options.nameservers, options.cluster.as_deref())
                .await?;
        let shared = Shared {
            driver,
            nameservers,
            timeout: options.timeout,
            request_ids: RequestIds::default(),
        };
        let client = Self(Arc::new(shared), Arc::default());
        client.0.driver.handle().spawn(follow_nameservers(Arc::downgrade(&client.0)));
        Ok(client)
    }

    /// The cluster's name.
    #[must_use]
    pub fn cluster(&self) -> String {
        self.0.driver.cluster().to_owned()
    }

    /// The ID that tells the cluster from others with the same name. It is empty below format level 4.
    #[must_use]
    pub fn cluster_id(&self) -> String {
        self.0.driver.cluster_id().to_owned()
    }

    /// The endpoint (`host:port`) of the leading nameserver. Waits until one leads.
    ///
    /// # Errors
    /// No nameserver leads, or none answers, within the client's timeout.
    pub async fn leader(&self) -> Result<String, Refusal> {
        let deadline = Instant::now() + self.0.timeout;
        for tries in 0.. {
            let reply = self.admin().cluster().await?;
            self.0.nameservers.learn(&reply);
            if !reply.leader.is_empty() {
                return Ok(reply.leader);
            }
            let pause = attempts::backoff(tries);
            if Instant::now() + pause >= deadline {
                break;
            }
            self.0.driver.sleep(pause).await;
        }
        Err(Refusal::new(Code::NotLeader, "no nameserver leads: a majority of them must be up"))
    }

    /// The requests that nameservers answer.
    #[must_use]
    pub fn admin(&self) -> Admin {
        Admin(self.0.clone())
    }

    /// Opens a table: looks up its definition and the leaders of its partitions. An empty `db` means a table of no
    /// database.
    ///
    /// # Errors
    /// [`TableNotFound`](Code::TableNotFound) if there is no such table. Otherwise the nameserver's refusal, or
    /// [`RpcFailed`](Code::RpcFailed) if none answers within the client's timeout.
    pub async fn table(&self, db: &str, name: &str) -> Result<Arc<TableHandle>, Refusal> {
        let reply = self.admin().show_table(db, name, false).await?;
        self.0.driver.learn_cluster_id(&reply.cluster_id);
        let ours = |t: &stela_proto::common::Table| t.db == db && t.name == name;
        let Some(row) = reply.tables.iter().find(|row| row.table.as_ref().is_some_and(ours)) else {
            return Err(Refusal::new(Code::TableNotFound, format!("table {name} does not exist")));
        };
        let table =
            Table::try_from(row.table.as_ref().ok_or(stela_types::wire::Malformed("table"))?)?;
        let mut tables = self.1.lock();
        if let Some(open) = tables.get(&table.tid.0).filter(|open| *open.schema() == table) {
            open.routes.update(&self.0.driver, &row.partitions);
            return Ok(open.clone());
        }
        let routes = Routes::new(&self.0.driver, row, &table);
        let open = Arc::new(TableHandle::new(self.0.clone(), table, routes));
        tables.insert(open.tid(), open.clone());
        Ok(open)
    }
}

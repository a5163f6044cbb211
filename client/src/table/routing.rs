//! The known leaders and replicas of a table's partitions.
//!
//! Invariants:
//! * The route of a partition never goes back to an earlier epoch.
//! * The partition count decreases only if the client moves to another cluster.
//! * At most one background refresh per table runs at a time, on the driver thread. Callers wait for a route change or
//!   for their own backoff, never for a nameserver.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stela_proto::{common, nameserver as pb};
use stela_types::code::{Code, Refusal};
use stela_types::ids::PartitionId;
use stela_types::level::Level;
use stela_types::locality::Zone;
use stela_types::put_rows::PACKED_ROWS_LEVEL;
use stela_types::schema::Signature;
use stela_types::schema::Table;
use stela_types::split::{KeySpace, Partitioning};
use tokio::sync::watch;

use crate::Shared;
use crate::transport::connection::TabletConnection;
use crate::transport::site::Site;

/// How long a refresh is retried.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(3);

/// The minimum interval between refreshes during an index backfill.
const BACKFILL_REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// The minimum interval between refreshes that the application triggers.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(100);

/// The last known state of one replica.
#[derive(Clone)]
pub(crate) struct Replica {
    pub(crate) connection: Arc<TabletConnection>,
    pub(crate) zone: Zone,
    /// Whether it is online and in the in-sync set.
    pub(crate) is_in_sync: bool,
}

impl Replica {
    fn new(site: &Site, row: &pb::ReplicaRow) -> Self {
        Self {
            connection: site.connection(&row.endpoint),
            zone: row.zone.parse().unwrap_or_default(),
            is_in_sync: row.alive && row.in_sync,
        }
    }
}

/// Identifies a table in one cluster. After a rollback of the disks, another table may have the same ID.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct TableIdentity {
    pub(crate) tid: u32,
    /// The creation time, or 0 for a table from below format level 3.
    pub(crate) created: u64,
}

impl TableIdentity {
    fn of(table: &common::Table) -> Self {
        Self { tid: table.tid, created: table.created }
    }
}

/// The last known route of one partition.
#[derive(Clone, Default)]
pub(crate) struct Route {
    /// The cluster of the replicas, and the table's identity there.
    pub(crate) location: Option<(Arc<Site>, TableIdentity)>,
    pub(crate) leader: Option<Arc<TabletConnection>>,
    /// The leader's epoch, or 0 if it is unknown.
    pub(crate) epoch: u64,
    pub(crate) replicas: Vec<Replica>,
    /// The nameservers' explanation of why there is no leader and what an operator can do. Empty unless the problem has
    /// persisted.
    pub(crate) leaderless_reason: String,
}

impl Route {
    /// Returns the route of a partition whose replicas are not known yet.
    fn unknown(site: &Arc<Site>, table: TableIdentity) -> Arc<Self> {
        Arc::new(Self { location: Some((site.clone(), table)), ..Self::default() })
    }

    /// Returns whether the replicas belong to this cluster.
    fn is_in(&self, site: &Arc<Site>) -> bool {
        self.location.as_ref().is_some_and(|(own, _)| Arc::ptr_eq(own, site))
    }

    /// Returns whether the client has moved to another cluster, so that the route must not be used.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.location.as_ref().is_some_and(|(site, _)| site.is_abandoned())
    }

    /// Returns whether the replica at `endpoint` has lost the leadership or the in-sync status that it had in `before`.
    pub(crate) fn replaces(&self, before: &Self, endpoint: &str) -> bool {
        if self.is_leader(endpoint) {
            return false;
        }
        let has_left_in_sync_set = before.is_in_sync(endpoint) && !self.is_in_sync(endpoint);
        before.is_leader(endpoint) || has_left_in_sync_set
    }

    fn is_leader(&self, endpoint: &str) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.endpoint() == endpoint)
    }

    fn is_in_sync(&self, endpoint: &str) -> bool {
        self.replicas
            .iter()
            .any(|replica| replica.is_in_sync && replica.connection.endpoint() == endpoint)
    }
}

/// The routes of a table's partitions.
pub(crate) struct Routes {
    db: String,
    name: String,
    routes: Mutex<Vec<Arc<Route>>>,
    /// The partitioning when the table was opened.
    first_partitioning: Partitioning,
    /// The length of `routes`, which changes only under that lock.
    partition_count: AtomicU32,
    /// The newest definition that was received. Its partition count may be outdated.
    definition: Mutex<Arc<Table>>,
    /// The signature of the indexes of `definition`, which changes only under that lock.
    index_signature: AtomicU64,
    /// The time of the last refresh.
    last_refresh: Mutex<Instant>,
    /// The start time of the last successful foreground refresh. The lock lets one caller refresh for all that are
    /// waiting.
    last_success: tokio::sync::Mutex<Option<Instant>>,
    /// The error of the last refresh: the table was dropped, or no nameserver answered.
    refresh_error: Mutex<Option<Refusal>>,
    /// A lower bound on the cluster's format level.
    level: Mutex<Level>,
    /// The level that was reported last. It is below `level` after a move to an older cluster.
    reported_level: AtomicU32,
    /// Whether a tablet has reported a change of a TTL, which `definition` may still lack.
    pub(crate) has_ttl_changed: AtomicBool,
    refreshing: AtomicBool,
    changed: watch::Sender<u64>,
}

impl Routes {
    pub(crate) fn new(site: &Arc<Site>, row: &pb::TableRow, table: &Table) -> Self {
        let count = table.partitioning().count();
        let identity = TableIdentity { tid: table.tid.0, created: table.created };
        let routes = Self {
            db: table.db.clone(),
            name: table.name.clone(),
            routes: Mutex::new(vec![Route::unknown(site, identity); count as usize]),
            first_partitioning: table.partitioning(),
            partition_count: AtomicU32::new(count),
            definition: Mutex::new(Arc::new(table.clone())),
            index_signature: AtomicU64::new(Signature::of_indexes(&table.indexes).0),
            last_refresh: Mutex::new(Instant::now()),
            last_success: tokio::sync::Mutex::default(),
            refresh_error: Mutex::new(None),
            // Tables have a creation time from format level 3 on.
            level: Mutex::new(if table.created > 0 { Level(3) } else { Level::FIRST }),
            reported_level: AtomicU32::new(Level::FIRST.0),
            has_ttl_changed: AtomicBool::new(false),
            refreshing: AtomicBool::new(false),
            changed: watch::Sender::new(0),
        };
        routes.update(site, row);
        routes
    }

    /// Returns the highest format level that the cluster is known to have.
    pub(crate) fn level(&self) -> Level {
        *self.level.lock()
    }

    /// Records a format level that a nameserver has reported.
    pub(crate) fn record_level(&self, reported: Level) {
        let mut level = self.level.lock();
        *level = reported.max(*level);
        self.reported_level.store(reported.0, Ordering::Relaxed);
    }

    /// Returns the format level that the cluster in use has reported last.
    pub(crate) fn reported_level(&self) -> Level {
        Level(self.reported_level.load(Ordering::Relaxed))
    }

    pub(crate) fn accepts_packed_rows(&self) -> bool {
        self.reported_level() >= PACKED_ROWS_LEVEL
    }

    /// Returns the version of the newest known table definition.
    pub(crate) fn version(&self) -> u32 {
        self.definition.lock().version()
    }

    /// Returns the last known assignment of keys to partitions.
    pub(crate) fn partitioning(&self) -> Partitioning {
        let first = self.first_partitioning;
        let count = self.partition_count.load(Ordering::Acquire);
        if count == first.count() { first } else { first.with_count(count) }
    }

    /// Returns the last known key spaces, in the order of their partitions.
    pub(crate) fn key_spaces(&self) -> Vec<KeySpace> {
        let partitioning = self.partitioning();
        (0..partitioning.count()).map(|pid| partitioning.key_space(PartitionId(pid))).collect()
    }

    pub(crate) fn route(&self, pid: u32) -> Arc<Route> {
        self.routes.lock().get(pid as usize).cloned().unwrap_or_default()
    }

    /// Returns the newest known table definition.
    pub(crate) fn definition(&self) -> Arc<Table> {
        self.definition.lock().clone()
    }

    pub(crate) fn index_signature(&self) -> Signature {
        Signature(self.index_signature.load(Ordering::Relaxed))
    }

    /// Starts a rate-limited refresh during an index backfill, to detect when the backfill completes.
    pub(crate) fn poll_backfill(self: &Arc<Self>, shared: &Arc<Shared>) {
        self.refresh_if_older(shared, BACKFILL_REFRESH_INTERVAL);
    }

    /// Starts a refresh unless the last one began within `max_age`.
    pub(crate) fn refresh_if_older(self: &Arc<Self>, shared: &Arc<Shared>, max_age: Duration) {
        if self.last_refresh.lock().elapsed() > max_age {
            self.refresh(shared);
        }
    }

    /// Returns the error of the last background refresh.
    pub(crate) fn last_refresh_error(&self) -> Option<Refusal> {
        self.refresh_error.lock().clone()
    }

    /// Subscribes to future route changes.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Updates the routes from the reply of a nameserver of `site`.
    pub(crate) fn update(&self, site: &Arc<Site>, reply: &pb::TableRow) {
        let Some(table) = &reply.table else { return };
        let mut routes = self.routes.lock();
        if site.is_abandoned() {
            return;
        }

        // Epochs of different clusters cannot be compared, so the routes start over after a move to another cluster.
        let mut changed = routes.first().is_some_and(|route| !route.is_in(site));
        if changed {
            routes.clear();
        }

        let count = self.first_partitioning.with_count(table.partition_num).count();
        if count as usize > routes.len() {
            routes.resize(count as usize, Route::unknown(site, TableIdentity::of(table)));
            self.partition_count.store(count, Ordering::Release);
            changed = true;
        }

        for row in &reply.partitions {
            let Some(route) = routes.get_mut(row.pid as usize).map(Arc::make_mut) else { continue };
            if row.epoch < route.epoch {
                continue;
            }

            // An offline leader may still be listed as leader beside the current one, which is alive.
            let leader = row.replicas.iter().find(|replica| replica.leader && replica.alive);
            let leader = leader.map(|replica| site.connection(&replica.endpoint));
            let is_new = |new| route.leader.as_ref().is_none_or(|old| !Arc::ptr_eq(new, old));
            changed |= row.epoch > route.epoch || leader.as_ref().is_some_and(is_new);

            route.replicas =
                row.replicas.iter().map(|replica| Replica::new(site, replica)).collect();
            route.epoch = row.epoch;
            route.leaderless_reason.clone_from(&row.waits);
            route.leader = leader.or(route.leader.take());
        }

        drop(routes);
        if changed {
            self.changed.send_modify(|count| *count += 1);
        }
    }

    /// Updates a route from the leader hint in the error of a tablet of `site`. Returns whether the route changed.
    pub(crate) fn apply_leader_hint(
        &self,
        site: &Arc<Site>,
        pid: u32,
        leader: &str,
        epoch: u64,
    ) -> bool {
        let mut routes = self.routes.lock();
        let Some(route) = routes.get_mut(pid as usize).map(Arc::make_mut) else { return false };
        if epoch < route.epoch || !route.is_in(site) {
            return false;
        }

        let mut changed = epoch > route.epoch;
        route.epoch = epoch;
        if !leader.is_empty() && !route.is_leader(leader) {
            route.leader = Some(site.connection(leader));
            changed = true;
        }

        drop(routes);
        if changed {
            self.changed.send_modify(|count| *count += 1);
        }
        changed
    }

    /// Starts a refresh from the nameservers, unless one is running.
    pub(crate) fn refresh(self: &Arc<Self>, shared: &Arc<Shared>) {
        shared.nameservers.finder.suspect_primary();
        if self.refreshing.swap(true, Ordering::AcqRel) {
            return;
        }
        *self.last_refresh.lock() = Instant::now();

        let this = self.clone();
        let shared = shared.clone();
        shared.driver.clone().handle().spawn(async move {
            let guard = RefreshGuard(&this.refreshing);
            let result = this.fetch(&shared).await;
            // If the table was dropped, wake waiting requests, so that they fail immediately.
            if result.as_ref().is_err_and(|error| error.code == Code::TableNotFound) {
                this.changed.send_modify(|count| *count += 1);
            }
            *this.refresh_error.lock() = result.err();
            drop(guard);
        });
    }

    /// Refreshes from the nameservers and waits for the result. Calls are rate-limited, so that application errors do
    /// not flood the nameservers.
    pub(crate) async fn refresh_now(&self, shared: &Shared) -> Result<(), Refusal> {
        // A refresh that started after this call serves it too.
        let called_at = Instant::now();
        let mut last_success = self.last_success.lock().await;
        if last_success.is_some_and(|started| started > called_at) {
            return Ok(());
        }

        let refresh_age =
            std::mem::replace(&mut *self.last_refresh.lock(), Instant::now()).elapsed();
        if let Some(pause) = MIN_REFRESH_INTERVAL.checked_sub(refresh_age) {
            shared.driver.sleep(pause).await;
        }

        let started = Instant::now();
        self.fetch(shared).await?;
        *last_success = Some(started);
        Ok(())
    }

    /// Stores a definition unless it is older. A newer version wakes the waiting requests.
    fn update_definition(&self, table: Table) -> Result<(), Refusal> {
        let mut definition = self.definition.lock();
        let known = [Signature::of_columns(&definition.columns), self.index_signature()];
        if known.iter().any(|part| part.is_contradicted_by(&table)) {
            return Err(table.replaced_definition_error());
        }

        let is_older = table.version() < definition.version()
            || table.columns.len() < definition.columns.len();
        let is_newer = !is_older && table.version() > definition.version();
        if !is_older && **definition != table {
            self.index_signature.store(Signature::of_indexes(&table.indexes).0, Ordering::Relaxed);
            *definition = Arc::new(table);
        }
        drop(definition);
        if is_newer {
            self.changed.send_modify(|count| *count += 1);
        }
        Ok(())
    }

    /// Fetches the definition and the routes from the cluster that the client uses.
    async fn fetch(&self, shared: &Shared) -> Result<(), Refusal> {
        let request = pb::ShowTableRequest {
            db: self.db.clone(),
            name: self.name.clone(),
            all_databases: false,
            ..Default::default()
        };
        let deadline = Instant::now() + shared.nameservers.extend_timeout(REFRESH_TIMEOUT);
        let site = shared.driver.site();
        let reply: pb::ShowTableReply =
            shared.nameservers.send_hedged(deadline, "show_table", &request).await?;
        if site.is_abandoned() || !site.identity.learn_id(&reply.cluster_id) {
            return Err(Refusal::new(Code::RpcFailed, "the client has moved to another cluster"));
        }
        self.record_level(Level(reply.level));

        // The name may belong to a new table by now. Ours has the same identity, or in another cluster the same stream.
        let route = self.route(0);
        let stream = self.definition().stream;
        let is_ours = |table: &common::Table| match &route.location {
            Some((_, identity)) if route.is_in(&site) => TableIdentity::of(table) == *identity,
            // The table may have been opened before it was replicated.
            _ => table.stream != 0 && stream.is_none_or(|stream| stream.0 == table.stream),
        };
        let mut tables = reply.tables.iter().filter_map(|row| Some((row, row.table.as_ref()?)));
        let Some((row, table)) = tables.find(|(_, table)| is_ours(table)) else {
            let text = format!("table {} does not exist any more", self.name);
            return Err(Refusal::new(Code::TableNotFound, text));
        };

        let updated = Table::try_from(table).map_or(Ok(()), |table| self.update_definition(table));
        self.update(&site, row);
        updated
    }
}

/// Clears the `refreshing` flag even if the task is dropped.
struct RefreshGuard<'a>(&'a AtomicBool);

impl Drop for RefreshGuard<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

//! The known leaders and replicas of a table's partitions.
//!
//! Invariants:
//! * The route of a partition never goes back to an earlier epoch.
//! * At most one refresh per table runs at a time. It runs on the driver: callers wait for a change of the route or for
//!   the end of their own pause, never for a nameserver.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stela_proto::nameserver as pb;
use tokio::sync::watch;

use super::Shared;
use super::driver::Driver;
use super::link::Link;
use stela_types::code::{Code, Refusal};
use stela_types::level::Level;
use stela_types::schema::Table;

/// How long a refresh is retried.
const REFRESH: Duration = Duration::from_secs(3);

/// The shortest time between two refreshes while an index is being filled.
const WHILE_FILLING: Duration = Duration::from_secs(2);

/// The shortest time between two questions of a program.
const PAUSE: Duration = Duration::from_millis(100);

/// The route of one partition, as far as it is known.
#[derive(Clone, Default)]
pub(super) struct Route {
    /// The leader.
    pub(super) leader: Option<Arc<Link>>,
    /// The leader's epoch; 0: not known.
    pub(super) epoch: u64,
    /// All replicas.
    pub(super) replicas: Vec<Arc<Link>>,
    /// Why nobody leads, and what an operator can do, as the nameservers say. Empty: nothing is wrong for long.
    pub(super) waits: String,
}

/// The routes of a table's partitions.
pub(super) struct Routes {
    db: String,
    name: String,
    tid: u32,
    routes: Mutex<Vec<Arc<Route>>>,
    /// The newest definition that was received.
    definition: Mutex<Arc<Table>>,
    /// The time of the last refresh.
    asked: Mutex<Instant>,
    /// When the last question began that had an answer. One caller asks for all that wait.
    answered: tokio::sync::Mutex<Option<Instant>>,
    /// The error of the last refresh: the table was dropped, or no nameserver answered.
    trouble: Mutex<Option<Refusal>>,
    /// The format level of the cluster is at least this.
    level: Mutex<Level>,
    refreshing: AtomicBool,
    changed: watch::Sender<u64>,
}

impl Routes {
    pub(super) fn new(driver: &Driver, row: &pb::TableRow, table: &Table) -> Self {
        let routes = Self {
            db: table.db.clone(),
            name: table.name.clone(),
            tid: table.tid.0,
            routes: Mutex::new(vec![Arc::default(); table.partition_num as usize]),
            definition: Mutex::new(Arc::new(table.clone())),
            asked: Mutex::new(Instant::now()),
            answered: tokio::sync::Mutex::default(),
            trouble: Mutex::new(None),
            // Tables have that time from level 3 on.
            level: Mutex::new(if table.created > 0 { Level(3) } else { Level::FIRST }),
            refreshing: AtomicBool::new(false),
            changed: watch::Sender::new(0),
        };
        routes.update(driver, &row.partitions);
        routes
    }

    /// The format level of the cluster, as far as it is known.
    pub(super) fn level(&self) -> Level {
        *self.level.lock()
    }

    /// The route of a partition.
    pub(super) fn of(&self, pid: u32) -> Arc<Route> {
        self.routes.lock().get(pid as usize).cloned().unwrap_or_default()
    }

    /// The newest definition that was received.
    pub(super) fn definition(&self) -> Arc<Table> {
        self.definition.lock().clone()
    }

    /// Refreshes from time to time while an index is being filled, to find out when that has ended.
    pub(super) fn watch_filling(self: &Arc<Self>, shared: &Arc<Shared>) {
        if self.asked.lock().elapsed() > WHILE_FILLING {
            self.refresh(shared);
        }
    }

    /// The error of the last refresh.
    pub(super) fn trouble(&self) -> Option<Refusal> {
        self.trouble.lock().clone()
    }

    /// Reports each change from now on.
    pub(super) fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Updates the routes from the reply of a nameserver.
    pub(super) fn update(&self, driver: &Driver, rows: &[pb::PartitionRow]) {
        let mut changed = false;
        let mut routes = self.routes.lock();
        for row in rows {
            let Some(route) = routes.get_mut(row.pid as usize).map(Arc::make_mut) else { continue };
            if row.epoch < route.epoch {
                continue;
            }
            // An offline leader may still be listed as leader beside the current one, which is alive.
            let leader =
                row.replicas.iter().find(|r| r.leader && r.alive).map(|r| driver.link(&r.endpoint));
            let same = |a: &Arc<Link>, b: &Option<Arc<Link>>| {
                b.as_ref().is_some_and(|b| Arc::ptr_eq(a, b))
            };
            changed |=
                row.epoch > route.epoch || leader.as_ref().is_some_and(|l| !same(l, &route.leader));
            route.replicas = row.replicas.iter().map(|r| driver.link(&r.endpoint)).collect();
            route.epoch = row.epoch;
            route.waits.clone_from(&row.waits);
            route.leader = leader.or(route.leader.take());
        }
        drop(routes);
        if changed {
            self.changed.send_modify(|n| *n += 1);
        }
    }

    /// Updates a route from the refusal of a tablet. `true`: the route has changed.
    pub(super) fn hint(&self, driver: &Driver, pid: u32, leader: &str, epoch: u64) -> bool {
        let mut routes = self.routes.lock();
        let Some(route) = routes.get_mut(pid as usize).map(Arc::make_mut) else { return false };
        if epoch < route.epoch {
            return false;
        }
        let mut news = epoch > route.epoch;
        route.epoch = epoch;
        if !leader.is_empty() && route.leader.as_ref().is_none_or(|l| l.endpoint() != leader) {
            route.leader = Some(driver.link(leader));
            news = true;
        }
        drop(routes);
        if news {
            self.changed.send_modify(|n| *n += 1);
        }
        news
    }

    /// Starts a refresh from the nameservers, unless one is running.
    pub(super) fn refresh(self: &Arc<Self>, shared: &Arc<Shared>) {
        if self.refreshing.swap(true, Ordering::AcqRel) {
            return;
        }
        *self.asked.lock() = Instant::now();
        let (this, shared) = (self.clone(), shared.clone());
        shared.driver.clone().handle().spawn(async move {
            let done = Done(&this.refreshing);
            let result = this.fetch(&shared).await;
            match &result {
                Ok(partitions) => this.update(&shared.driver, partitions),
                // Waiting requests fail at once.
                Err(e) if e.code == Code::TableNotFound => this.changed.send_modify(|n| *n += 1),
                Err(_) => {}
            }
            *this.trouble.lock() = result.err();
            drop(done);
        });
    }

    /// Asks the nameservers now. So that errors of a program do not become a flood of requests, there is a pause between
    /// two of them.
    pub(super) async fn ask(&self, shared: &Shared) -> Result<(), Refusal> {
        let called = Instant::now();
        let mut answered = self.answered.lock().await;
        if answered.is_some_and(|begun| begun > called) {
            return Ok(());
        }
        let since = std::mem::replace(&mut *self.asked.lock(), Instant::now()).elapsed();
        if let Some(pause) = PAUSE.checked_sub(since) {
            shared.driver.sleep(pause).await;
        }
        let begun = Instant::now();
        let partitions = self.fetch(shared).await?;
        self.update(&shared.driver, &partitions);
        *answered = Some(begun);
        Ok(())
    }

    fn learn(&self, table: Table) {
        let mut definition = self.definition.lock();
        let newer = table.version() > definition.version();
        if table.version() >= definition.version() && **definition != table {
            *definition = Arc::new(table);
        }
        drop(definition);
        if newer {
            self.changed.send_modify(|n| *n += 1);
        }
    }

    async fn fetch(&self, shared: &Shared) -> Result<Vec<pb::PartitionRow>, Refusal> {
        let request = pb::ShowTableRequest {
            db: self.db.clone(),
            name: self.name.clone(),
            all_databases: false,
            ..Default::default()
        };
        let deadline = Instant::now() + REFRESH;
        let reply: pb::ShowTableReply =
            shared.nameservers.ask(false, deadline, "show_table", &request).await?;
        shared.driver.learn_cluster_id(&reply.cluster_id);
        if Level(reply.level) > self.level() {
            *self.level.lock() = Level(reply.level);
        }
        let ours = |row: &pb::TableRow| row.table.as_ref().is_some_and(|t| t.tid == self.tid);
        match reply.tables.into_iter().find(ours) {
            Some(row) => {
                if let Some(Ok(table)) = row.table.as_ref().map(Table::try_from) {
                    self.learn(table);
                }
                Ok(row.partitions)
            }
            None => Err(Refusal::new(
                Code::TableNotFound,
                format!("table {} does not exist any more", self.name),
            )),
        }
    }
}

/// Clears the flag even if the task is dropped.
struct Done<'a>(&'a AtomicBool);

impl Drop for Done<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

//! The procedures of `docs/operate/openmldb-procedures.md`, with which an operator recovers from a lasting fault while
//! `auto_failover` is off.

use stela_meta_state::command::Command;
use stela_meta_state::job::JobKind;
use stela_meta_state::order::{Candidate, Order, TableRef};
use stela_types::ids::{PartitionKey, TabletId};

use super::clock::MS;
use super::nameserver::ProposalOrigin;
use super::operator::auto_failover;
use super::tablet::tablet_id_of;
use super::world::World;

/// The time that the operator takes between two steps, in milliseconds.
const STEP_MS: u64 = 300;

/// A way to bring back the remaining tablets, after the failed one was taken offline.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Procedure {
    /// `recoverendpoint` for each tablet.
    ByTablet,
    /// `stela ops recoverdata`.
    OneClick,
    /// `updatetablealive` for the longest log of each partition, and `recovertable` for its other replicas.
    ByPartition,
}

impl Procedure {
    /// All procedures.
    pub const ALL: [Self; 3] = [Self::ByTablet, Self::OneClick, Self::ByPartition];
}

impl World {
    /// Orders a copy of each partition to a tablet that has no replica of it, so that the recovery finds it open.
    pub(super) fn start_copies(&mut self) {
        let state = &self.nameserver.state;
        let copies = state.partitions.iter().filter_map(|(key, partition)| {
            let target =
                state.tablets.keys().find(|tablet| partition.replica(**tablet).is_none())?;
            Some(Order::AddReplica {
                table: TableRef::Id(key.tid),
                pids: vec![key.pid.0],
                endpoint: state.endpoint(*target),
            })
        });
        self.run_step(copies.collect());
    }

    /// Takes the tablet on `victim` offline, and recovers the others.
    pub(super) fn follow_procedure(
        &mut self,
        procedure: Procedure,
        victim: usize,
        is_first_attempt: bool,
    ) {
        let victim = tablet_id_of(victim);
        let state = &self.nameserver.state;
        let others: Vec<TabletId> =
            state.tablets.keys().copied().filter(|tablet| *tablet != victim).collect();
        let endpoints: Vec<String> = others.iter().map(|tablet| state.endpoint(*tablet)).collect();
        let keys = self.context.live_partitions.clone();

        self.run_step(vec![Order::OfflineEndpoint {
            endpoint: state.endpoint(victim),
            concurrency: 0,
        }]);
        self.run_step(keys.iter().map(|key| change_leader(*key)).collect());

        match procedure {
            Procedure::ByTablet => {
                let concurrency = u32::from(self.context.random.chance(300));
                let recover = |endpoint| Order::RecoverEndpoint {
                    endpoint,
                    need_restore: false,
                    concurrency,
                };
                self.run_step(endpoints.into_iter().map(recover).collect());
            }
            Procedure::OneClick => {
                let job = Order::StartJob {
                    kind: JobKind::RecoverData,
                    endpoints: Vec::new(),
                    allow_single_replica: false,
                };
                self.run_step(vec![job]);
            }
            Procedure::ByPartition => {
                for key in keys {
                    self.recover_partition(key, &others, is_first_attempt);
                }
            }
        }
    }

    fn recover_partition(&mut self, key: PartitionKey, tablets: &[TabletId], holds_first: bool) {
        let state = &self.nameserver.state;
        let offset_of = |tablet: &TabletId| {
            self.nameserver.volatile.report_of(state, key, *tablet).map(|report| report.offset)
        };
        let mut replicas: Vec<TabletId> =
            tablets.iter().copied().filter(|tablet| offset_of(tablet).is_some()).collect();
        replicas.sort_by_key(offset_of);
        let mut endpoints: Vec<String> =
            replicas.into_iter().map(|tablet| state.endpoint(tablet)).collect();

        let table = TableRef::Id(key.tid);
        let set_alive = |endpoint: String, alive| Order::SetAlive {
            table: table.clone(),
            pid: Some(key.pid.0),
            endpoint,
            alive,
        };
        if holds_first {
            self.run_step(
                endpoints.iter().map(|endpoint| set_alive(endpoint.clone(), false)).collect(),
            );
        }

        let longest = endpoints.pop().map(|endpoint| set_alive(endpoint, true));
        let others = endpoints.into_iter().map(|endpoint| Order::RecoverTable {
            table: table.clone(),
            pid: key.pid.0,
            endpoint,
        });
        self.run_step(longest.into_iter().chain(others).collect());
    }

    /// Issues commands in manual mode, and waits before the next step. The operator ignores their errors.
    fn run_step(&mut self, orders: Vec<Order>) {
        for order in orders {
            let commands = vec![auto_failover(false), Command::Order(order)];
            self.nameserver.propose(commands, ProposalOrigin::Operator, 0, &mut self.context);
            self.run_until(self.context.now + 10 * MS);
        }
        self.run_until(self.context.now + STEP_MS * MS);
    }
}

fn change_leader(key: PartitionKey) -> Order {
    Order::ChangeLeader {
        table: TableRef::Id(key.tid),
        pid: key.pid.0,
        candidate: Candidate::IfNobodyLeads,
        always: false,
    }
}

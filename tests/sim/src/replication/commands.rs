//! Operator commands from `ns_client` and `stela ops`, issued against random tablets at random times.

use stela_meta_state::command::Command;
use stela_meta_state::job::JobKind;
use stela_meta_state::order::{Candidate, Order, Row, TableRef};
use stela_meta_state::state::Partition;
use stela_types::ids::{OpId, PartitionKey, TabletId};

use super::clock::MS;
use super::context::{Context, Event};
use super::fault::{Fault, FaultEnd};
use super::nameserver::{Nameserver, ProposalOrigin};
use super::operator::auto_failover;
use super::tablet::tablet_id_of;

impl Nameserver {
    /// Issues the operator command that `fault` stands for against a tablet. Many commands are only accepted while
    /// `auto_failover` is off, so the operator disables it first and enables it again later.
    pub fn issue_command(&mut self, fault: Fault, node: usize, context: &mut Context) {
        if fault == Fault::ElectUnclean {
            return self.elect_unclean(tablet_id_of(node), context);
        }
        let Some(order) = self.build_command(fault, tablet_id_of(node), context) else { return };

        let allowed_with_failover = matches!(
            fault,
            Fault::AddReplica
                | Fault::DelReplica
                | Fault::ScaleIn
                | Fault::Upgrade
                | Fault::RecoverData
        );
        let disable_failover = !allowed_with_failover || context.random.chance(300);

        let mut commands = Vec::new();
        if disable_failover && self.state.auto_failover() {
            commands.push(auto_failover(false));
            let duration_ms = context.random.between(200, 3000);
            context.schedule_after(duration_ms * MS, Event::Heal(FaultEnd::FailoverDisabled));
        }

        commands.push(Command::Order(order));
        self.propose(commands, ProposalOrigin::Operator, 0, context);
    }

    /// Builds the operator command for `fault` with random arguments. Returns `None` if the command has no possible
    /// target.
    fn build_command(
        &self,
        fault: Fault,
        tablet: TabletId,
        context: &mut Context,
    ) -> Option<Order> {
        let endpoint = self.state.endpoint(tablet);
        let key = self.partition_for(fault, tablet, context)?;
        let partition = self.state.partitions.get(&key)?;
        let table = TableRef::Id(key.tid);
        let pid = key.pid.0;
        let pids = vec![pid];
        let random = &mut context.random;
        let concurrency = u32::from(random.chance(300));

        Some(match fault {
            Fault::AddReplica => Order::AddReplica { table, pids, endpoint },
            Fault::DelReplica => Order::DelReplica { table, pids, endpoint },
            Fault::Migrate => {
                let targets: Vec<_> = self
                    .state
                    .tablets
                    .keys()
                    .filter(|id| partition.replica(**id).is_none())
                    .collect();
                let to = self.state.endpoint(**random.pick(&targets)?);
                Order::Migrate { from: endpoint, table, pids, to }
            }
            Fault::ChangeLeader => {
                let candidate = match random.below(5) {
                    0 => Candidate::IfNobodyLeads,
                    1 => Candidate::Auto,
                    _ => Candidate::Endpoint(endpoint),
                };
                Order::ChangeLeader { table, pid, candidate, always: random.chance(300) }
            }
            Fault::OfflineEndpoint => Order::OfflineEndpoint { endpoint, concurrency },
            Fault::RecoverEndpoint => {
                let need_restore = random.chance(500);
                Order::RecoverEndpoint { endpoint, need_restore, concurrency }
            }
            Fault::RecoverTable => Order::RecoverTable { table, pid, endpoint },
            Fault::SetAlive => {
                let pid = random.chance(700).then_some(pid);
                Order::SetAlive { table, pid, endpoint, alive: random.chance(500) }
            }
            Fault::SetPartition => {
                let rows = partition.replicas.iter().map(|replica| Row {
                    endpoint: self.state.endpoint(replica.tablet),
                    leader: replica.tablet == tablet,
                    alive: replica.tablet == tablet || random.chance(700),
                });
                Order::SetPartition { table, pid, rows: rows.collect() }
            }
            Fault::CancelOp => {
                let open = self.state.ops.iter().filter(|(_, op)| !op.status.is_final());
                let open: Vec<OpId> = open.map(|(id, _)| *id).collect();
                Order::CancelOp(*random.pick(&open)?)
            }
            Fault::RecoverData => self.start_job_command(JobKind::RecoverData, &[]),
            Fault::ScaleIn => {
                let leaving = self.state.tablets.values().any(|registered| registered.leaving);
                if leaving && random.chance(600) {
                    self.start_job_command(JobKind::ScaleOut, &[])
                } else {
                    self.start_job_command(JobKind::ScaleIn, &[tablet])
                }
            }
            Fault::Upgrade => {
                let mut jobs = self.state.jobs.values().rev();
                let pre_upgrade = jobs.find(|job| job.kind == JobKind::PreUpgrade);
                match pre_upgrade.filter(|_| random.chance(500)) {
                    Some(job) => self.start_job_command(JobKind::PostUpgrade, &job.tablets),
                    None => self.start_job_command(JobKind::PreUpgrade, &[tablet]),
                }
            }
            _ => return None,
        })
    }

    fn start_job_command(&self, kind: JobKind, tablets: &[TabletId]) -> Order {
        let endpoints = tablets.iter().map(|id| self.state.endpoint(*id)).collect();
        Order::StartJob { kind, endpoints, allow_single_replica: true }
    }

    /// Picks a random partition to which the command applies on this tablet, or else the first partition.
    fn partition_for(
        &self,
        fault: Fault,
        tablet: TabletId,
        context: &mut Context,
    ) -> Option<PartitionKey> {
        let applies = |partition: &Partition| match fault {
            Fault::AddReplica => partition.replica(tablet).is_none(),
            Fault::DelReplica | Fault::Migrate => {
                partition.replica(tablet).is_some() && partition.leader != tablet
            }
            _ => partition.replica(tablet).is_some(),
        };

        let partitions = &self.state.partitions;
        let candidates: Vec<_> = partitions
            .iter()
            .filter(|(_, partition)| applies(partition))
            .map(|(key, _)| *key)
            .collect();
        let first_key = || partitions.keys().next().copied();
        context.random.pick(&candidates).copied().or_else(first_key)
    }
}

//! The actions of an operator, and the faults that hit a tablet.

use std::time::Duration;

use stela_common::clock::Millis;
use stela_meta_state::command::{Command, Register};
use stela_meta_state::job::JobKind;
use stela_meta_state::op::{Op, OpStatus};
use stela_meta_state::order::Order;
use stela_meta_state::reply::Reply;
use stela_types::ids::{Incarnation, JobId, NodeId, OpId, TableId, TabletId};
use stela_types::level::Level;
use stela_types::schema::Table;

use super::cluster::Cluster;
use super::machine::Machine;
use super::oracle;
use super::tablet::Tablet;
use super::violation::{Invariant, Verdict};

/// The controller leaves a partition alone for this long after an operator has canceled its move.
pub const CANCEL_HOLD: Duration = Duration::from_secs(600);

impl Cluster {
    /// Bootstraps the cluster at a format level, and starts one tablet on each machine. The ids of the tablets count
    /// from 1.
    pub fn bootstrap(&mut self, level: Level, machines: &[Machine]) -> Verdict {
        self.execute(Command::Bootstrap { cluster: "simulated".into() })?;
        self.execute(Command::TakeOver { node: NodeId(1) })?;
        self.execute(Command::SetLevel { level })?;
        for machine in machines {
            self.add_tablet(*machine)?;
        }
        self.run_controller()
    }

    /// Applies a command that must be accepted.
    pub fn execute(&mut self, command: Command) -> Verdict<Reply> {
        let reply = self.apply(std::slice::from_ref(&command))?.remove(0);
        match reply.refusal() {
            None => Ok(reply),
            Some(refusal) => {
                let description = format!("{command:?} was rejected: {refusal}");
                Err(self.violation(Invariant::RequestsSucceed, description))
            }
        }
    }

    /// Starts a new tablet, which registers and sends its first heartbeat.
    pub fn add_tablet(&mut self, machine: Machine) -> Verdict<TabletId> {
        let id = TabletId(self.state.counters.tablet + 1);
        self.trace(format_args!("tablet {id} starts on {machine:?}"));
        self.tablets.insert(id, Tablet::new(id, machine.endpoint(id.0), machine, Incarnation(1)));
        self.register(id)?;
        Ok(id)
    }

    /// Registers the current incarnation of a tablet, and opens its heartbeat stream.
    pub fn register(&mut self, id: TabletId) -> Verdict {
        let tablet = &self.tablets[&id];
        let register = Register {
            endpoint: tablet.endpoint.clone(),
            starts: (1..=tablet.incarnation.0).map(Incarnation).collect(),
            dir_uuid: format!("directory-{id}"),
            clean: true,
            level: if self.state.level >= Level(2) { Level::KNOWN } else { Level::FIRST },
            ..Register::default()
        };

        self.execute(Command::Register(register))?;
        self.follow_metadata();
        self.send_heartbeat(id)
    }

    /// Disconnects a tablet from all other servers until the given time.
    pub fn disconnect(&mut self, id: TabletId, until: Millis) {
        self.close_stream(id);
        self.tablet_mut(id).down_until = Some(until);
    }

    /// Creates an empty table where the controller places it. Returns `None` if the controller finds no placement.
    pub fn create_table(&mut self, table: Table) -> Verdict<Option<TableId>> {
        let Some(placement) = self.controller.volatile.place_table(&self.state, &table) else {
            return Ok(None);
        };
        let tid = self.create_table_on(table, placement)?;
        oracle::check_new_table(self, tid)?;
        Ok(Some(tid))
    }

    /// Creates an empty table on the given tablets. Each partition's leader comes first.
    pub fn create_table_on(
        &mut self,
        table: Table,
        placement: Vec<Vec<TabletId>>,
    ) -> Verdict<TableId> {
        self.execute(Command::CreateTable { table, placement })?;
        self.follow_metadata();
        self.send_heartbeats(Tablet::has_unreported_changes)?;
        Ok(TableId(self.state.counters.table))
    }

    /// Changes a Boolean setting, as `confset` does.
    pub fn configure(&mut self, key: &str, value: bool) -> Verdict {
        let key = key.to_owned();
        let value = value.to_string();
        self.execute(Command::SetConfig { key, value, by: String::new() }).map(drop)
    }

    pub fn endpoints(&self, tablets: &[TabletId]) -> Vec<String> {
        tablets.iter().map(|id| self.tablets[id].endpoint.clone()).collect()
    }

    /// Starts a job. Returns `None` if it is rejected, for example because another job is open.
    pub fn start_job(&mut self, kind: JobKind, tablets: &[TabletId]) -> Verdict<Option<JobId>> {
        let endpoints = self.endpoints(tablets);
        let order = Order::StartJob { kind, endpoints, allow_single_replica: false };
        Ok(match self.apply(&[Command::Order(order)])?.remove(0) {
            Reply::Job(id) => Some(id),
            _ => None,
        })
    }

    /// Runs a job to its end. Returns its final status, or `None` if it is rejected.
    pub fn run_job(&mut self, kind: JobKind, tablets: &[TabletId]) -> Verdict<Option<OpStatus>> {
        let Some(id) = self.start_job(kind, tablets)? else { return Ok(None) };
        let timeout = self.convergence_timeout();
        if self.run_until(timeout, |cluster| cluster.state.jobs[&id].status.is_final())? {
            return Ok(Some(self.state.jobs[&id].status));
        }

        let description = format!("job {id} ({}) did not end within {timeout:?}", kind.word());
        Err(self.violation(Invariant::Converges, description))
    }

    /// Returns the running operations that copy a partition.
    pub fn running_copies(&self) -> impl Iterator<Item = (OpId, &Op)> {
        let current =
            self.state.partitions.values().filter_map(|partition| self.state.current_op(partition));
        current.filter(|(_, op)| op.status == OpStatus::Doing && op.copies_to().is_some())
    }

    /// Cancels an automatic move, as `cancelop` does. That may be rejected only if the source is already removed.
    pub fn cancel_move(&mut self, id: OpId) -> Verdict {
        self.stay_active_for(CANCEL_HOLD);

        let op = &self.state.ops[&id];
        let cancel = Command::Order(Order::CancelOp(id));
        match self.state.partitions[&op.key].replica(op.tablet) {
            Some(_) => self.execute(cancel).map(drop),
            None => self.apply(&[cancel]).map(drop),
        }
    }
}

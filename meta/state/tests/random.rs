//! Random commands preserve the invariants, report what they change, and leave nothing that the planner cannot repair.

use proptest::prelude::*;
use stela_meta_state::command::{
    Batch, ChangeInSync, Command, Elect, Proposal, Register, RequestId, Work,
};
use stela_meta_state::job::JobKind;
use stela_meta_state::observed::{Observed, Report};
use stela_meta_state::op::{OpKind, OpStatus};
use stela_meta_state::order::{Candidate, Order, TableRef, Which};
use stela_meta_state::placement;
use stela_meta_state::plan::{obstacles, plan};
use stela_meta_state::state::Doubt;
use stela_types::ids::{
    Epoch, Incarnation, JobId, Offset, OpId, PartitionKey, TableId, TabletId, Version,
};
use stela_types::schema::{Ack, OptionChanges, Read, Sync};
use stela_types::wire::Member;

use super::operations::settle_in_time;
use super::planning::all_alive;
use super::{World, set, table};

/// The seed of a random command. Its numbers are taken modulo the number of objects, so that most commands fit the
/// state.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outline {
    kind: u8,
    at: u8,
    who: u8,
    /// Selects a variation, which sometimes makes a field invalid.
    twist: u8,
    client: u8,
    later: u16,
}

pub(super) fn outline() -> impl Strategy<Value = Outline> {
    (0u8..42, any::<u8>(), any::<u8>(), any::<u8>(), any::<u8>(), 0u16..1500).prop_map(
        |(kind, at, who, twist, client, later)| Outline { kind, at, who, twist, client, later },
    )
}

const ENDPOINTS: [&str; 5] = ["a:1", "b:1", "c:1", "d:1", "e:1"];

fn pick<T: Copy>(of: &[T], by: u8) -> Option<T> {
    (!of.is_empty()).then(|| of[by as usize % of.len()])
}

impl Outline {
    fn command(self, w: &mut World) -> Option<Command> {
        let keys: Vec<PartitionKey> = w.state.partitions.keys().copied().collect();
        let tablets: Vec<TabletId> = w.state.tablets.keys().copied().collect();
        let odd = self.twist.is_multiple_of(8);
        Some(match self.kind {
            0 | 1 => Command::Register(self.registration(w)),
            2 | 3 => {
                let tablet = pick(&tablets, self.who)?;
                let incarnation = if odd { Incarnation(7) } else { w.incarnation(tablet) };
                Command::Offline { tablet, incarnation, auto: true }
            }
            4 | 5 => {
                let tablet = pick(&tablets, self.who)?;
                Command::Online { tablet, incarnation: w.incarnation(tablet) }
            }
            6..=9 => self.election(w, pick(&keys, self.at)?),
            10..=16 => Command::ChangeInSync(self.change(w, pick(&keys, self.at)?)),
            17 => {
                let partitions = 1 + u32::from(self.at % 3);
                let replicas = 1 + u32::from(self.who % 3);
                let placement = placement::place(
                    &w.state,
                    &Default::default(),
                    &super::table("new", partitions as usize, replicas as usize),
                )
                .unwrap_or_default();
                let name = format!("t{}", self.twist % 4);
                Command::CreateTable {
                    table: table(&name, partitions as usize, replicas as usize),
                    placement,
                }
            }
            18 => Command::DropTable { db: "db".into(), name: format!("t{}", self.twist % 4) },
            19 => {
                let tids: Vec<TableId> = w.state.tombstones.keys().copied().collect();
                Command::ConfirmDropped {
                    tid: pick(&tids, self.at)?,
                    tablet: pick(&tablets, self.who)?,
                }
            }
            20 => set("auto_failover", ["true", "false", "maybe"][usize::from(self.twist % 3)]),
            21 => {
                let key = pick(&keys, self.at)?;
                Command::Started {
                    key,
                    epoch: w.of(key).epoch,
                    start: Offset(u64::from(self.twist % 2)),
                }
            }
            22 => {
                let op = OpId(1 + u64::from(self.at) % w.state.counters.op.max(1));
                Command::UpdateOp { op, status: OpStatus::Doing, task: String::new() }
            }
            23 => {
                let key = pick(&keys, self.at)?;
                let replicas: Vec<TabletId> =
                    w.of(key).replicas.iter().map(|replica| replica.tablet).collect();
                Command::Switch { key, target: pick(&replicas, self.who).filter(|_| !odd) }
            }
            24 => {
                let key = pick(&keys, self.at)?;
                let op = w.of(key).switch.map_or(OpId(1), |s| s.op);
                Command::EndSwitch { key, op, why: "late".into() }
            }
            25 => {
                let key = pick(&keys, self.at)?;
                let leader = pick(&tablets, self.who)?;
                Command::Elect(Elect {
                    auto: odd,
                    unclean: Some("shown".into()),
                    ..w.elect(key, leader)
                })
            }
            26 => Command::SetTable {
                db: "db".into(),
                name: format!("t{}", self.twist % 4),
                changes: OptionChanges {
                    ack: odd.then_some(Ack::Leader),
                    sync: (self.at.is_multiple_of(2)).then_some(Sync::Interval(u32::from(self.at))),
                    min_insync: Some(u32::from(self.who % 4)),
                    read: odd.then_some(Read::Confirm),
                    ..OptionChanges::default()
                },
            },
            27 => Command::TakeOver { node: u64::from(self.at).into() },
            28..=36 => Command::Order(self.order(pick(&keys, self.at)?)),
            37 => {
                let key = pick(&keys, self.at)?;
                Command::StartOp { op: w.of(key).queue.first().copied().unwrap_or(OpId(1)) }
            }
            38 => {
                let key = pick(&keys, self.at)?;
                Command::RemoveReplica { op: w.of(key).queue.first().copied().unwrap_or(OpId(1)) }
            }
            39 => {
                let op = OpId(1 + u64::from(self.at) % w.state.counters.op.max(1));
                let status = if odd { OpStatus::Failed } else { OpStatus::Done };
                Command::EndOp { op, status, why: "so it is".into() }
            }
            40 => {
                let gone = w.state.removals.keys().copied().collect::<Vec<_>>();
                Command::ConfirmRemoved {
                    key: pick(&gone, self.at)?,
                    tablet: pick(&tablets, self.who)?,
                }
            }
            _ => {
                let job = JobId(1 + u64::from(self.at % 3));
                let key = pick(&keys, self.at)?;
                let tablet = pick(&tablets, self.who)?;
                let to = pick(&tablets, self.client);
                let kind = [OpKind::Migrate, OpKind::AddReplica, OpKind::ChangeLeader]
                    [usize::from(self.twist % 3)];
                match odd {
                    true => Command::EndJob { job, status: OpStatus::Done, why: String::new() },
                    false => {
                        Command::ContinueJob { job, work: vec![Work { kind, key, tablet, to }] }
                    }
                }
            }
        })
    }

    fn order(self, key: PartitionKey) -> Order {
        let table = TableRef::Id(key.tid);
        let pid = key.pid.0;
        let pids = vec![pid];
        let endpoint = ENDPOINTS[usize::from(self.who) % ENDPOINTS.len()].to_owned();
        let to = ENDPOINTS[usize::from(self.client) % ENDPOINTS.len()].to_owned();
        match self.twist % 16 {
            0 | 1 => Order::AddReplica { table, pids, endpoint },
            2 => Order::DelReplica { table, pids, endpoint },
            3 => Order::Migrate { from: endpoint, table, pids, to },
            4 => Order::ChangeLeader { table, pid, candidate: Candidate::Auto, always: true },
            5 => {
                let candidate = Candidate::Endpoint(endpoint);
                Order::ChangeLeader { table, pid, candidate, always: true }
            }
            6 => Order::OfflineEndpoint { endpoint, concurrency: 0 },
            7 | 8 => {
                let concurrency = u32::from(self.later % 3);
                Order::RecoverEndpoint { endpoint, need_restore: true, concurrency }
            }
            9 => Order::RecoverTable { table, pid, endpoint },
            10 => Order::SetAlive { table, pid: None, endpoint, alive: self.at.is_multiple_of(2) },
            11 => Order::MakeSnapshot { table, pid },
            12 => Order::CancelOp(OpId(u64::from(self.client))),
            13 => Order::DeleteOps(Which::Id(OpId(u64::from(self.client)))),
            14 => {
                let kinds = [
                    JobKind::RecoverData,
                    JobKind::ScaleOut,
                    JobKind::ScaleIn,
                    JobKind::PreUpgrade,
                ];
                let kind = kinds[usize::from(self.client % 4)];
                let about = matches!(kind, JobKind::ScaleIn | JobKind::PreUpgrade);
                let endpoints = if about { vec![endpoint] } else { Vec::new() };
                Order::StartJob { kind, endpoints, allow_single_replica: true }
            }
            _ => Order::CancelJob(JobId(1 + u64::from(self.at % 3))),
        }
    }

    fn registration(self, w: &mut World) -> Register {
        let endpoint = ENDPOINTS[usize::from(self.who) % ENDPOINTS.len()];
        let registration = w.registration(endpoint);
        let corrupt = w
            .state
            .partitions
            .keys()
            .copied()
            .filter(|k| k.pid.0 == u32::from(self.at % 2))
            .collect();
        match self.twist % 16 {
            0 => Register { dir_uuid: "another".into(), ..registration },
            1 => Register { corrupt, ..registration },
            2 => {
                let starts = registration.starts[registration.starts.len() - 1..].to_vec();
                Register { starts, ..registration }
            }
            3 => match w.state.tablet(endpoint) {
                Some((_, known)) => Register { starts: known.starts.clone(), ..registration },
                None => registration,
            },
            4 | 5 => Register { boot_id: format!("boot {}", self.later), ..registration },
            _ => registration,
        }
    }

    fn election(self, w: &World, key: PartitionKey) -> Command {
        let replicas: Vec<TabletId> =
            w.of(key).replicas.iter().map(|replica| replica.tablet).collect();
        let leader = pick(&replicas, self.who).unwrap_or_default();
        let mut elect = Elect { auto: self.twist.is_multiple_of(2), ..w.elect(key, leader) };
        match self.twist % 16 {
            0 => elect.expected = Version(elect.expected.0.wrapping_sub(1)),
            1 => elect.leader = TabletId(99),
            2 => elect.surrendered = Some(w.of(key).leader),
            _ => {}
        }
        Command::Elect(elect)
    }

    fn change(self, w: &World, key: PartitionKey) -> ChangeInSync {
        let partition = w.of(key);
        let replicas: Vec<TabletId> =
            partition.replicas.iter().map(|replica| replica.tablet).collect();
        let who = pick(&replicas, self.who).unwrap_or_default();
        let mut change = match partition.member(who) {
            Some(_) => w.change(key, &[who], &[]),
            None => w.change(key, &[], &[who]),
        };
        match self.twist % 16 {
            0 => change.epoch = Epoch(change.epoch.0 + 1),
            1 => change.expected = Version(change.expected.0 + 1),
            2 => change.in_sync.retain(|m| m.tablet == partition.leader),
            3 => change.in_sync.push(Member {
                tablet: TabletId(99),
                incarnation: Incarnation(1),
                untrusted: false,
            }),
            5 => change = w.change(key, &[], &[]),
            4 => change.by = pick(&replicas, self.client).unwrap_or_default(),
            _ => {}
        }
        if self.twist % 16 == 5 {
            change.in_sync.iter_mut().filter(|m| m.tablet == who).for_each(|m| m.untrusted = true);
        }
        change
    }
}

pub(super) fn world_after(batches: &[Vec<Outline>]) -> World {
    let mut w = World::new();
    for endpoint in ENDPOINTS.iter().take(3) {
        w.register(endpoint);
    }
    let placement =
        placement::place(&w.state, &Default::default(), &super::table("new", 4, 3)).unwrap();
    w.create("t0", &placement.iter().map(Vec::as_slice).collect::<Vec<_>>());
    for batch in batches {
        step(&mut w, batch);
    }
    w
}

/// Builds one batch from outlines and applies it.
pub(super) fn step(w: &mut World, batch: &[Outline]) {
    let mut commands = Vec::new();
    for outline in batch {
        w.now += u64::from(outline.later);
        let request = (outline.client.is_multiple_of(4)).then(|| RequestId {
            client: u64::from(outline.client % 8),
            seq: 1 + u64::from(outline.client / 32),
        });
        let now = w.now;
        commands.extend(outline.command(w).map(|command| Proposal { request, now, command }));
    }
    w.batch(&Batch { commands });
}

/// Returns observations in which all tablets are alive and every replica reports some data.
pub(super) fn all_reported(w: &World) -> Observed {
    let mut o = all_alive(w);
    for (key, p) in &w.state.partitions {
        for r in &p.replicas {
            let incarnation = w.incarnation(r.tablet);
            let offset = Offset(r.tablet.0.into());
            let report = Report { incarnation, offset, ..Report::default() };
            o.replicas.insert((*key, r.tablet), report);
        }
    }
    o
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 192, ..ProptestConfig::default() })]

    /// `World::batch` checks each state, each step, and that the changed keys rebuild the state.
    #[test]
    fn every_step_keeps_the_invariants(batches in prop::collection::vec(prop::collection::vec(outline(), 1..4), 1..80)) {
        world_after(&batches);
    }

    /// After any history, with all tablets alive and `auto_failover` on, a partition gets a leader within a few passes
    /// if it has a trusted member, or if its members lack at most their tails (R15). The planner is then idle, and
    /// gives a reason for every leaderless partition.
    #[test]
    fn every_recoverable_partition_eventually_gets_a_leader(batches in prop::collection::vec(prop::collection::vec(outline(), 1..3), 1..60)) {
        let mut w = world_after(&batches);
        w.auto_failover("true");
        settle_in_time(&mut w);
        let open = w.state.ops.values().find(|op| !op.status.is_final());
        prop_assert!(open.is_none(), "it does not end: {open:?}");

        let mut passes = 0;
        loop {
            let commands = plan(&w.state, &all_reported(&w));
            if commands.is_empty() {
                break;
            }
            passes += 1;
            // Open jobs need some passes of their own.
            prop_assert!(passes <= 20, "still planned: {commands:?}");
            for reply in w.propose(commands) {
                prop_assert_eq!(reply.refusal(), None);
            }
        }

        for (key, partition) in &w.state.partitions {
            let trusted = partition.in_sync.iter().any(|m| !m.untrusted);
            let led = w.incarnation(partition.leader) == partition.leader_incarnation
                && w.state.is_healthy(partition.leader);
            let tails = partition.in_sync.iter().all(|m| partition.doubt(m.tablet) == Some(Doubt::Tail));
            prop_assert!(led || !(trusted || tails), "{key} could be led: {partition:?}");
            let has_obstacle = obstacles(&w.state, &all_reported(&w)).iter().any(|(of, _)| of == key);
            prop_assert_eq!(led, !has_obstacle, "{}", key);
        }
    }
}

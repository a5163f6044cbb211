//! Partition splits: their steps, their refusals, and their interplay with failures and other work.

use proptest::prelude::*;
use stela_meta_state::command::{Command, Elect};
use stela_meta_state::job::JobKind;
use stela_meta_state::observed::{Observed, Report, Resources, SplitRequest};
use stela_meta_state::op::OpStatus;
use stela_meta_state::order::{AdoptedReplicas, Alter, Order, TableRef};
use stela_meta_state::plan::{drains, plan, plan_split, split_preparations, waits_for};
use stela_meta_state::reply::Reply;
use stela_meta_state::state::Doubt;
use stela_types::code::Code;
use stela_types::ids::{Epoch, JobId, Offset, PartitionId, PartitionKey, TabletId};
use stela_types::schema::{Index, OptionChanges, Replace, Table};
use stela_types::split::{BOUNDED_SPLIT_LEVEL, MIGRATION_TABLE, SPLIT_LEVEL};

use super::operations::{pass_as, reports};
use super::random::{outline, step};
use super::{World, table, three};

const JOB: JobId = JobId(1);
const MIB: u64 = 1 << 20;

fn name() -> TableRef {
    TableRef::Name { db: "db".into(), name: "t".into() }
}

pub(super) fn split_table(partitions: u32) -> Command {
    Command::Order(Order::SplitTable { table: name(), partitions })
}

pub(super) fn split_size(size_mb: u32) -> Command {
    set_options(OptionChanges { split_size_mb: Some(size_mb), ..OptionChanges::default() })
}

fn set_options(changes: OptionChanges) -> Command {
    Command::SetTable { db: "db".into(), name: "t".into(), changes }
}

fn cluster() -> (World, PartitionKey, [TabletId; 3]) {
    let (mut world, key, tablets) = three();
    world.done(Command::SetLevel { level: SPLIT_LEVEL });
    (world, key, tablets)
}

fn definition(world: &World) -> &Table {
    world.state.table("db", "t").unwrap()
}

fn second_index() -> Index {
    Index { name: "second".into(), ..table("t", 1, 1).indexes.remove(0) }
}

fn report_of(observed: &mut Observed, key: PartitionKey, tablet: TabletId) -> &mut Report {
    observed.replicas.get_mut(&(key, tablet)).unwrap()
}

/// Returns the reports of tablets that have committed their logs and applied all splits.
fn serving(world: &World) -> Observed {
    let mut observed = reports(world);
    for ((key, _), report) in &mut observed.replicas {
        report.commit = report.offset;
        report.last_epoch = Epoch(1);
        report.modulus = world.state.tables[&key.tid].partitioning().key_space(key.pid).modulus;
    }
    observed
}

/// Returns the reports of tablets that have also obeyed the orders to prepare.
fn prepared(world: &World) -> Observed {
    let mut observed = serving(world);
    for order in split_preparations(&world.state, &observed) {
        report_of(&mut observed, order.key, order.tablet).prepared_child = order.child.0;
    }
    observed
}

/// Returns the reports of tablets that have also obeyed the drains.
fn drained(world: &World) -> Observed {
    let mut observed = prepared(world);
    for drain in drains(&world.state, &observed) {
        let report = report_of(&mut observed, drain.key, drain.leader);
        report.serving = false;
        report.surrendered = drain.epoch;
    }
    observed
}

fn pass(world: &mut World) -> bool {
    let observed = drained(world);
    pass_as(world, &observed)
}

fn settle(world: &mut World) {
    assert!((0..100).any(|_| !pass(world)), "the planner does not come to rest");
}

fn planned_split(world: &World, observed: &Observed) -> Option<Command> {
    plan(&world.state, observed)
        .into_iter()
        .find(|command| matches!(command, Command::SplitPartition(_)))
}

fn waiting_reason(world: &World, observed: &Observed) -> String {
    waits_for(&world.state, observed, &world.state.jobs[&JOB])
}

/// Returns whether the planner starts a split if the partitions have these sizes.
fn starts_split(world: &World, sizes_mb: &[u64]) -> bool {
    let mut observed = serving(world);
    for ((key, _), report) in &mut observed.replicas {
        report.disk = sizes_mb[key.pid.0 as usize] * MIB;
        report.data_bytes = 30 * report.disk;
    }
    plan(&world.state, &observed)
        .iter()
        .any(|command| matches!(command, Command::StartSplit { .. }))
}

#[test]
fn partitions_split_in_order_under_the_same_leader_even_without_auto_failover() {
    let (mut world, key, [leader, ..]) = cluster();
    world.auto_failover("false");
    world.done(split_table(8));
    settle(&mut world);

    let parents: Vec<u32> = world.state.ops.values().map(|op| op.key.pid.0).collect();
    assert_eq!(parents, [0, 0, 1, 0, 1, 2, 3]);
    assert_eq!((world.state.jobs[&JOB].status, world.state.jobs[&JOB].done), (OpStatus::Done, 7));
    for (_, partition) in world.state.partitions_of(key.tid) {
        assert_eq!(
            (partition.leader, partition.epoch, partition.in_sync.len()),
            (leader, Epoch(4), 3)
        );
        assert!(!partition.is_leader_chosen());
    }
}

#[test]
fn each_step_waits_for_the_previous_one() {
    let (mut world, key, [leader, follower, _]) = cluster();
    world.done(split_table(4));

    let mut observed = prepared(&world);
    assert_eq!(planned_split(&world, &observed), None);
    report_of(&mut observed, key, follower).prepared_child = 0;
    assert_eq!(drains(&world.state, &observed), []);
    assert_eq!(waiting_reason(&world, &observed), "partition 0 is being prepared on b:1");

    pass(&mut world);
    let mut observed = serving(&world);
    assert_eq!(split_preparations(&world.state, &observed).len(), 3);
    report_of(&mut observed, key, leader).modulus = 1;
    assert_eq!(split_preparations(&world.state, &observed), []);
}

#[test]
fn a_table_doubles_again_only_after_its_shared_runs_are_rewritten() {
    let (mut world, key, [_, follower, _]) = cluster();
    world.done(split_table(4));
    pass(&mut world);

    let mut observed = serving(&world);
    let child = PartitionKey::new(key.tid.0, 1);
    report_of(&mut observed, child, follower).has_shared_runs = true;
    assert_eq!(split_preparations(&world.state, &observed), []);
    let reason = waiting_reason(&world, &observed);
    assert!(reason.starts_with("partition 1 is rewriting its shared runs on b:1"), "{reason}");

    // Within a doubling, the runs of the partitions that have split already stay shared.
    pass(&mut world);
    let mut observed = serving(&world);
    report_of(&mut observed, key, follower).has_shared_runs = true;
    assert_eq!(split_preparations(&world.state, &observed).len(), 3);
}

#[test]
fn a_surrender_with_an_uncommitted_tail_leads_to_an_ordinary_election() {
    let (mut world, key, [leader, ..]) = cluster();
    world.done(split_table(2));
    let mut observed = drained(&world);
    report_of(&mut observed, key, leader).offset = Offset(2);

    pass_as(&mut world, &observed);
    assert_eq!((world.of(key).epoch, definition(&world).partition_num), (Epoch(2), 1));
    settle(&mut world);
    assert_eq!(definition(&world).partition_num, 2);
}

#[test]
fn an_outdated_split_is_rejected() {
    let (world, key, [_, follower, _]) = cluster();
    let interruptions = [
        (Command::Elect(world.elect(key, follower)), Code::StaleEpoch),
        (Command::Order(Order::CancelJob(JOB)), Code::OpNotOpen),
        (Command::Switch { key, target: None }, Code::OpExists),
        (Command::DropTable { db: "db".into(), name: "t".into() }, Code::TableNotFound),
    ];

    for (interruption, code) in interruptions {
        let (mut world, ..) = cluster();
        world.done(split_table(2));
        let split = planned_split(&world, &drained(&world)).unwrap();
        world.done(interruption);
        world.refused(split, code);
    }
}

#[test]
fn a_running_split_excludes_cancelation_other_targets_and_new_indexes_but_not_other_jobs() {
    let (mut world, ..) = cluster();
    world.done(split_table(4));
    pass(&mut world);

    world.refused(Command::Order(Order::CancelJob(JOB)), Code::InvalidParameter);
    world.refused(split_table(8), Code::OpExists);
    let change = Alter::AddIndex(second_index());
    world.refused(Command::Order(Order::Alter { table: name(), change }), Code::OpExists);
    assert_eq!(world.done(split_table(4)), Reply::Job(JOB));

    let kind = JobKind::ScaleOut;
    world.done(Command::Order(Order::StartJob {
        kind,
        endpoints: Vec::new(),
        allow_single_replica: false,
    }));
    settle(&mut world);
    assert!(world.state.jobs.values().all(|job| job.status == OpStatus::Done));
}

/// Returns a cluster whose split into eight partitions was canceled after the first doubling.
pub(super) fn canceled_between_doublings() -> World {
    let (mut world, ..) = cluster();
    world.done(Command::SetLevel { level: BOUNDED_SPLIT_LEVEL });
    world.done(split_table(8));
    while definition(&world).partition_num == 1 {
        assert!(pass(&mut world));
    }

    world.done(Command::Order(Order::CancelJob(JOB)));
    settle(&mut world);
    world
}

#[test]
fn a_canceled_split_ends_with_its_current_doubling() {
    for (splits_before, expected) in [(1, Some(2)), (2, Some(4)), (3, Some(4)), (4, None)] {
        let (mut world, ..) = cluster();
        world.done(Command::SetLevel { level: BOUNDED_SPLIT_LEVEL });
        world.done(split_table(8));
        while definition(&world).partition_num <= splits_before {
            assert!(pass(&mut world));
        }

        let cancel = Command::Order(Order::CancelJob(JOB));
        match expected {
            Some(_) => _ = world.done(cancel),
            None => world.refused(cancel, Code::InvalidParameter),
        }
        settle(&mut world);
        assert_eq!(definition(&world).partition_num, expected.unwrap_or(8));
        assert!(!definition(&world).is_splitting());
    }
}

#[test]
fn bad_input_is_refused() {
    let refusal = |world: &World, observed: &Observed, table: &Table| {
        plan_split(&world.state, observed, table, 2).unwrap_err().code
    };
    let (world, ..) = three();
    assert_eq!(refusal(&world, &serving(&world), definition(&world)), Code::LevelTooLow);

    let (mut world, key, [leader, follower, _]) = cluster();
    for partitions in [0, 1, 3, 6, 1 << 17, u32::MAX] {
        world.refused(split_table(partitions), Code::InvalidParameter);
    }

    let mut indexed = definition(&world).clone();
    indexed.indexes.push(second_index());
    indexed.indexes[1].added.filling = true;
    assert_eq!(refusal(&world, &serving(&world), &indexed), Code::IndexFilling);
    indexed.options.replace = Replace::Time;
    assert_eq!(refusal(&world, &serving(&world), &indexed), Code::InvalidParameter);

    let mut observed = serving(&world);
    observed.resources.insert(follower, Resources { disk_free: 20 * MIB, ..Resources::default() });
    assert!(plan_split(&world.state, &observed, definition(&world), 2).is_ok());
    report_of(&mut observed, key, leader).disk = 100 * MIB;
    assert_eq!(refusal(&world, &observed, definition(&world)), Code::DiskFull);

    world.offline(follower);
    assert_eq!(refusal(&world, &serving(&world), definition(&world)), Code::TabletNotHealthy);
    world.create_as(Table::new(MIGRATION_TABLE, 1, 1), &[&[leader]]);
    world.refused(split_table(2), Code::OpExists);
}

#[test]
fn a_split_that_would_exceed_the_index_limits_of_a_tablet_is_refused() {
    let (mut world, key, [leader, follower, _]) = cluster();
    let mut observed = serving(&world);
    let resources = Resources {
        memory_limit: 4 * MIB,
        memory_used: MIB,
        disk_free: u64::MAX,
        ..Resources::default()
    };
    observed.resources.insert(follower, resources);
    let outcome = |observed: &Observed, target| {
        let plan = plan_split(&world.state, observed, definition(&world), target);
        plan.map(drop).map_err(|refusal| refusal.code)
    };

    report_of(&mut observed, key, leader).records = 1_000_000;
    assert_eq!(outcome(&observed, 64), Ok(()));
    assert_eq!(outcome(&observed, 1024), Err(Code::MemoryFull));
    report_of(&mut observed, key, leader).records = 10_000_000;
    assert_eq!(outcome(&observed, 2), Err(Code::MemoryFull));

    observed.resources.clear();
    assert_eq!(outcome(&observed, 16_384), Ok(()));
    assert_eq!(outcome(&observed, 32_768), Err(Code::InvalidParameter));

    // A running split counts with the partitions that it has yet to create.
    world.create("other", &[&[leader]]);
    let table = TableRef::Name { db: "db".into(), name: "other".into() };
    world.done(Command::Order(Order::SplitTable { table, partitions: 16_384 }));
    let plan = plan_split(&world.state, &serving(&world), definition(&world), 16_384);
    assert_eq!(plan.unwrap_err().code, Code::InvalidParameter);
}

#[test]
fn a_split_continues_without_a_replica_only_while_the_minimums_are_met() {
    let (mut world, key, [_, second, third]) = cluster();
    world.done(set_options(OptionChanges { min_insync: Some(2), ..OptionChanges::default() }));
    world.done(split_table(4));
    world.offline(third);
    pass(&mut world);
    assert!(world.of(PartitionKey::new(key.tid.0, 1)).is_eligible(third));
    assert!(!world.of(key).is_eligible(third), "it may have entries after the split point");

    world.offline(second);
    settle(&mut world);
    assert!(waiting_reason(&world, &serving(&world)).contains("too few in-sync replicas"));
    world.online(second);
    settle(&mut world);
    assert_eq!(world.state.jobs[&JOB].status, OpStatus::Done);
}

#[test]
fn a_child_keeps_read_tokens_valid_and_elects_no_replica_without_its_split_point() {
    let (mut world, key, [leader, empty, unseeded]) = cluster();
    let forced = Elect { auto: false, surrendered: Some(leader), ..world.elect(key, leader) };
    world.done(Command::Elect(Elect { unclean: Some(String::new()), ..forced }));
    settle(&mut world);
    world.done(split_table(2));
    settle(&mut world);
    let child = PartitionKey::new(key.tid.0, 1);
    assert_eq!((world.of(child).uncleans_known(), world.of(child).uncleans), (1, 0));

    world.offline(leader);
    let mut observed = serving(&world);
    report_of(&mut observed, child, empty).offset = Offset(0);
    observed.replicas.remove(&(child, unseeded));
    pass_as(&mut world, &observed);
    assert_eq!(world.of(child).leader, leader);
    assert!(world.of(child).doubt(empty).is_some());

    pass(&mut world);
    assert_eq!(world.of(child).leader, unseeded);
}

#[test]
fn a_running_leader_without_the_split_point_does_not_keep_the_others_trusted() {
    let (mut world, key, tablets) = cluster();
    world.done(split_table(2));
    settle(&mut world);

    let child = PartitionKey::new(key.tid.0, 1);
    let mut observed = serving(&world);
    for tablet in tablets {
        let report = report_of(&mut observed, child, tablet);
        *report = Report { offset: Offset(0), leading: false, serving: false, ..*report };
    }
    pass_as(&mut world, &observed);
    assert!(world.of(child).doubt(tablets[1]).is_some());
}

#[test]
fn an_undropped_table_finishes_its_split() {
    let (mut world, ..) = cluster();
    world.done(split_table(4));
    pass(&mut world);
    world.done(Command::DropTable { db: "db".into(), name: "t".into() });
    settle(&mut world);
    assert_eq!(world.state.jobs[&JOB].status, OpStatus::Canceled);

    world.done(Command::Order(Order::Undrop { table: name(), name: String::new() }));
    settle(&mut world);
    assert_eq!(definition(&world).partition_num, 4);
}

#[test]
fn only_a_standby_splits_without_a_job() {
    let (world, key, _) = cluster();
    let mut observed = serving(&world);
    observed.split_requests.insert(key.tid, SplitRequest { child: PartitionId(1), target: 2 });
    assert_eq!(split_preparations(&world.state, &observed), []);
}

#[test]
fn adoption_adds_the_partitions_of_lost_splits() {
    let (mut world, key, _) = cluster();
    let saved = world.state.clone();
    world.done(split_table(4));
    pass(&mut world);
    let found = definition(&world).clone();
    let replicas = AdoptedReplicas { epoch: Epoch(2), endpoints: vec!["b:1".into()] };
    let adopt =
        Command::Order(Order::Adopt { table: found.clone(), partitions: vec![replicas; 2] });

    world.state = saved.clone();
    world.refused(adopt.clone(), Code::InvalidParameter);
    world.state = saved.recovered(1_000, world.now);
    world.done(adopt);
    assert_eq!((definition(&world).partition_num, definition(&world).split), (2, found.split));
    let child = world.of(PartitionKey::new(key.tid.0, 1));
    assert!(child.epoch > Epoch(2));
    assert_eq!((child.in_sync.len(), child.replicas.len()), (1, 3));
}

#[test]
fn post_upgrade_also_hands_back_the_children() {
    let mut world = World::new();
    let [home, _] = ["a:1", "b:1"].map(|endpoint| world.register(endpoint));
    world.done(Command::SetLevel { level: SPLIT_LEVEL });
    world.create("t", &[&[home]]);
    let start = |kind| {
        let endpoints = vec!["a:1".into()];
        Command::Order(Order::StartJob { kind, endpoints, allow_single_replica: false })
    };

    for command in [start(JobKind::PreUpgrade), split_table(4), start(JobKind::PostUpgrade)] {
        world.done(command);
        settle(&mut world);
    }
    let partitions = world.state.partitions.values();
    let placement: Vec<_> =
        partitions.map(|partition| (partition.leader, partition.replicas.len())).collect();
    assert_eq!(placement, [(home, 1); 4]);
}

#[test]
fn a_child_without_any_replica_is_adopted_and_left_to_an_operator() {
    let (mut world, key, [leader, ..]) = cluster();
    let saved = world.state.clone();
    world.done(split_table(2));
    pass(&mut world);
    let table = definition(&world).clone();
    let partitions = vec![AdoptedReplicas { epoch: Epoch(0), endpoints: Vec::new() }; 2];

    world.state = saved.recovered(1_000, world.now);
    world.done(Command::Order(Order::Adopt { table, partitions }));
    let child = world.of(PartitionKey::new(key.tid.0, 1));
    assert!(child.copies_unknown && !world.of(key).copies_unknown);
    assert_eq!(child.doubt(leader), Some(Doubt::Disk));
}

#[test]
fn an_automatic_split_needs_most_partitions_to_be_large_and_obeys_operators() {
    let (mut world, key, _) = cluster();
    assert!(!starts_split(&world, &[11]));
    world.done(split_size(10));
    assert!(!starts_split(&world, &[10]) && starts_split(&world, &[11]));

    world.done(Command::StartSplit { tid: key.tid, target: 2 });
    world.auto_failover("false");
    settle(&mut world);
    assert!(waiting_reason(&world, &serving(&world)).starts_with("auto_failover is off"));
    world.done(split_table(2));
    settle(&mut world);
    assert!(!starts_split(&world, &[11, 11]));

    world.auto_failover("true");
    assert!(!starts_split(&world, &[1_000, 1]) && starts_split(&world, &[11, 11]));
    world.done(Command::StartSplit { tid: key.tid, target: 4 });
    world.done(Command::Order(Order::CancelJob(JobId(2))));
    assert!(!starts_split(&world, &[11, 11]));
    world.done(split_size(9));
    assert!(starts_split(&world, &[11, 11]));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    /// `World::batch` checks the invariants, also if a split is applied after the state has changed.
    #[test]
    fn splits_between_random_commands_keep_the_invariants(
        rounds in prop::collection::vec((outline(), any::<bool>()), 1..30)
    ) {
        let (mut world, ..) = cluster();
        world.done(split_table(16));
        for (command, is_delayed) in rounds {
            let mut split = planned_split(&world, &drained(&world));
            if let Some(current) = split.take_if(|_| !is_delayed) {
                world.done(current);
            }
            step(&mut world, &[command]);
            world.propose(split.into_iter().collect());
        }
    }
}

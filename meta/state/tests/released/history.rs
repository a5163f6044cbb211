//! Replays recorded histories: a later version that applies the batches of a release must reach the same state after
//! each batch.
//!
//! ```text
//! <index>-<hash of the encoded state after it> <batch>
//! snapshot-<hash of the encoded state> <state with which the following batches begin>
//! ```

use std::collections::BTreeSet;

use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use stela_golden::{self as golden, Variants};
use stela_meta_state::command::{Batch, Command};
use stela_meta_state::order::{Alter, Order, Row, TableRef};
use stela_meta_state::plan::plan;
use stela_meta_state::standby::StandbyChange;
use stela_meta_state::state::State;
use stela_types::ids::PartitionKey;
use stela_types::level::Level;
use stela_types::route::murmur64;

use super::super::World;
use super::super::random::{all_reported, outline, step, world_after};
use super::{
    access_changes, after_loss, commands, decode, encode, level_3, level_4, level_5, level_6,
    mirror_changes, objects, orders, replication_changes, standbys,
};

/// The number of random batches. Planned commands and definition changes are interleaved with them.
const STEPS: usize = 240;

fn hash(state: &State) -> String {
    format!("{:016x}", murmur64(&encode(state), 0))
}

/// Returns the next definition change in a cycle. They are needed because the random tables have no schema.
fn definition(turn: usize) -> Command {
    let (db, name) = ("db".to_owned(), "defined".to_owned());
    let table = TableRef::Name { db: db.clone(), name: name.clone() };
    let alter = |change| Command::Order(Order::Alter { table: table.clone(), change });
    let mut definition = objects::table(1);
    let index = definition.indexes.remove(1);
    let column = definition.columns[2].clone();
    match turn % 12 {
        0 => Command::CreateDatabase { name: "other".into() },
        1 => {
            (definition.db, definition.name) = (db, name);
            (definition.partition_num, definition.replica_num) = (1, 1);
            definition.columns.truncate(2);
            definition.indexes[0].deleted = false;
            definition.indexes[0].added = Default::default();
            definition.options = Default::default();
            let placement = vec![vec![super::tablet(1)]];
            Command::CreateTable { table: definition, placement }
        }
        2 => alter(Alter::AddColumn(column)),
        3 => alter(Alter::AddIndex(stela_types::schema::Index {
            deleted: false,
            added: Default::default(),
            ..index
        })),
        4 => alter(Alter::Ttl { ttl: index.ttl, index: String::new() }),
        5 => alter(Alter::DeleteIndex(index.name)),
        6 => Command::Order(Order::SetSdkEndpoint {
            server: "a:1".into(),
            endpoint: format!("1.2.3.4:{turn}"),
        }),
        7 => Command::Order(Order::SetPartition {
            table,
            pid: 0,
            rows: vec![Row { endpoint: "a:1".into(), leader: true, alive: true }],
        }),
        8 => Command::DropDatabase { name: "other".into() },
        9 => Command::SetConfig {
            key: "auto_failover".into(),
            value: "false".into(),
            by: "me".into(),
        },
        10 => Command::DropTable { db, name },
        _ => Command::SetConfig {
            key: "auto_failover".into(),
            value: "true".into(),
            by: "me".into(),
        },
    }
}

/// Applies the orders that need `auto_failover` off to a healthy partition.
fn apply_manual_orders(world: &mut World) {
    world.auto_failover("false");
    let tablets = ["a:1", "b:1", "c:1", "d:1"].map(|endpoint| world.register(endpoint));
    let tid = world.create("by_hand", &[&tablets[..3]]);
    let (key, table) = (PartitionKey { tid, pid: 0.into() }, TableRef::Id(tid));
    world.done(Command::Switch { key, target: Some(tablets[1]) });
    let op = world.of(key).queue[0];
    world.apply(Command::StartOp { op });
    world.done(Command::EndSwitch { key, op, why: "it took too long".into() });
    let (endpoint, pids) = ("c:1".to_owned(), vec![0]);
    let row = |endpoint: &str, leader| Row { endpoint: endpoint.into(), leader, alive: true };
    let rows = vec![row("a:1", true), row("b:1", false), row("c:1", false)];
    for order in [
        Order::SetAlive {
            table: table.clone(),
            pid: None,
            endpoint: endpoint.clone(),
            alive: false,
        },
        Order::SetPartition { table: table.clone(), pid: 0, rows },
        Order::RecoverEndpoint { endpoint: endpoint.clone(), need_restore: true, concurrency: 1 },
        Order::Migrate {
            from: endpoint,
            table: table.clone(),
            pids: pids.clone(),
            to: "d:1".into(),
        },
        Order::DelReplica { table, pids, endpoint: "b:1".into() },
    ] {
        world.done(Command::Order(order));
    }
}

fn raise(world: &mut World, level: u32) {
    for next in 2..=level {
        world.done(Command::SetLevel { level: Level(next) });
    }
}

/// Returns a new cluster at the given format level.
pub(super) fn world_at(level: u32) -> World {
    let mut world = World::new();
    raise(&mut world, level);
    world
}

fn record(level: u32) -> String {
    let outlines = prop::collection::vec(prop::collection::vec(outline(), 1..3), STEPS);
    let outlines = outlines.new_tree(&mut TestRunner::deterministic()).unwrap().current();
    let mut world = world_after(&[]);
    raise(&mut world, level);
    for (turn, batch) in outlines.iter().enumerate() {
        step(&mut world, batch);
        if turn.is_multiple_of(3) {
            let commands = plan(&world.state, &all_reported(&world));
            world.propose(commands);
        }
        if turn.is_multiple_of(4) {
            world.propose(vec![definition(turn / 4)]);
        }
    }
    apply_manual_orders(&mut world);
    let mut text = lines(State::default(), &world.log);
    if level >= 2 {
        let (start, world) = after_loss::history(level);
        text += &from_snapshot(start, &world.log);
    }
    if level >= 3 {
        text += &from_snapshot(State::default(), &level_3::history().log);
    }
    if level >= 4 {
        for world in [level_4::history(), standbys::primary_history(), standbys::standby_history()]
        {
            text += &from_snapshot(State::default(), &world.log);
        }
    }
    if level >= 5 {
        text += &from_snapshot(State::default(), &level_5::history().log);
        text += &from_snapshot(State::default(), &standbys::repair_history().log);
    }
    if level >= 6 {
        for world in [
            level_6::history(),
            level_6::recovery_history(),
            crate::split::canceled_between_doublings(),
            standbys::removal_history(),
        ] {
            text += &from_snapshot(State::default(), &world.log);
        }
    }
    text
}

/// Formats a snapshot and the batches that were applied to it.
fn from_snapshot(start: State, log: &[Batch]) -> String {
    golden::line(&format!("snapshot-{}", hash(&start)), &encode(&start)) + &lines(start, log)
}

/// Formats the batches that were applied to a state.
fn lines(mut state: State, log: &[Batch]) -> String {
    let line = |batch| {
        let index = state.applied + 1;
        state.apply(index, batch);
        golden::line(&format!("{index}-{}", hash(&state)), &encode(batch))
    };
    log.iter().map(line).collect()
}

/// The name of an enum and of one of its variants.
type Name = (&'static str, &'static str);

fn name<T>(variants: &Variants<T>, it: &T) -> Name {
    (variants.kind, (variants.of)(it))
}

fn names<T>(variants: &Variants<T>, level: u32) -> BTreeSet<Name> {
    variants.up_to(level).map(|name| (variants.kind, name)).collect()
}

/// Applies a history and returns the names of the commands that succeeded.
fn replay(history: &str) -> BTreeSet<Name> {
    let (commands, orders, access_changes) = (commands(), orders(), access_changes());
    let (mut state, mut carried_out) = (State::default(), BTreeSet::new());
    for line in history.lines() {
        let (of, bytes) = line.split_once(' ').unwrap();
        let (index, want) = of.split_once('-').unwrap();
        let bytes = golden::unescape_bytes(bytes).unwrap();
        if index == "snapshot" {
            state = decode(&bytes).unwrap();
            assert!(encode(&state) == bytes, "the snapshot is written in another way");
            assert_eq!(hash(&state), want, "another hash of the snapshot");
            continue;
        }
        let batch: Batch = decode(&bytes).unwrap();
        assert!(encode(&batch) == bytes, "batch {index} is written in another way");
        let replies = state.apply(index.parse().unwrap(), &batch);
        assert_eq!(
            hash(&state),
            want,
            "another state after batch {index}: {batch:#?}\n{replies:#?}"
        );
        for (proposal, _) in
            batch.commands.iter().zip(replies).filter(|(_, r)| r.refusal().is_none())
        {
            carried_out.insert(name(&commands, &proposal.command));
            match &proposal.command {
                Command::Order(order) => carried_out.insert(name(&orders, order)),
                Command::ChangeAccess(change) => carried_out.insert(name(&access_changes, change)),
                Command::Replication(change) => {
                    if let StandbyChange::Mirror(_, mirrored) = change {
                        carried_out.insert(name(&mirror_changes(), mirrored));
                    }
                    carried_out.insert(name(&replication_changes(), change))
                }
                _ => false,
            };
        }
    }
    carried_out
}

#[test]
fn released_histories_replay_to_the_same_states() {
    let mut carried_out = BTreeSet::new();
    for level in golden::levels() {
        let file = format!("level-{level}/history.txt");
        carried_out.extend(replay(&golden::text(&file, || record(level))));
        let mut missing = names(&commands(), level);
        missing.extend(names(&orders(), level));
        missing.extend(names(&access_changes(), level));
        missing.extend(names(&replication_changes(), level));
        missing.extend(names(&mirror_changes(), level));
        missing.retain(|name| !carried_out.contains(name));
        assert!(missing.is_empty(), "no history up to {file} carries out {missing:?}");
    }
}

//! The commands of level 6, and a history that applies them.

use stela_meta_state::command::{ChangeInSync, Command, Elect};
use stela_meta_state::job::JobKind;
use stela_meta_state::order::Order;
use stela_meta_state::plan::plan;
use stela_types::drill::{Changes, DrillRecord, Verdict};
use stela_types::ids::{Epoch, Incarnation, PartitionKey, TabletId, Version};
use stela_types::schema::Table;
use stela_types::standby::read_only::ReadOnly;

use super::super::random::all_reported;
use super::super::{World, table};
use super::history::world_at;
use super::key;
use crate::drills::record;
use crate::replica_count::set_table;

fn by_user(command: Command) -> Command {
    Command::ByUser { command: Box::new(command), user: "alice".into() }
}

pub(super) fn commands() -> Vec<(&'static str, Command)> {
    let removal = ChangeInSync {
        key: key(),
        epoch: Epoch(4),
        expected: Version(400),
        in_sync: Vec::new(),
        by: TabletId(1),
        by_incarnation: Incarnation(1 << 40),
        eligibility: Default::default(),
        silent: vec![TabletId(2)],
    };

    vec![
        ("silent", Command::ChangeInSync(removal)),
        ("replicas", set_table(&["replicas=5", "min_insync=majority"])),
        ("", Command::CompleteReplicas { tid: key().tid, replicas: 3 }),
        ("", by_user(Command::CreateDatabase { name: "db1".into() })),
    ]
}

/// A cluster in which a table gets its declared replicas, is changed by a user, and has a drill and a planned restart.
pub(super) fn history() -> World {
    let mut world = world_at(6);
    let [first, second, _] = ["a:1", "b:1", "c:1"].map(|endpoint| world.register(endpoint));
    let tid = world.create_as(Table { declared_replicas: 3, ..table("t", 1, 1) }, &[&[first]]);

    world.done(Command::CompleteReplicas { tid, replicas: 2 });
    world.done(by_user(set_table(&["replicas=3", "min_insync=majority"])));

    world.done(record(1, 0, None));
    world.done(record(1, 1, Some(Verdict::Passed)));

    world.auto_failover("false");
    let endpoints = vec!["b:1".to_owned()];
    let kind = JobKind::PreUpgrade;
    world.done(Command::Order(Order::StartJob { kind, endpoints, allow_single_replica: false }));
    for _ in 0..3 {
        let commands = plan(&world.state, &all_reported(&world));
        world.propose(commands);
    }
    world.restart(second);
    world
}

/// A cluster that elects an unassigned copy, and skips table IDs after a change of the controller.
pub(super) fn recovery_history() -> World {
    let mut world = world_at(6);
    let [assigned, unassigned] = ["a:1", "b:1"].map(|endpoint| world.register(endpoint));
    let tid = world.create("t", &[&[assigned]]);
    let key = PartitionKey { tid, pid: 0.into() };

    world.offline(assigned);
    let unclean = Some("b:1 has the only copy".to_owned());
    world.done(Command::Elect(Elect { auto: false, unclean, ..world.elect(key, unassigned) }));

    world.done(Command::TakeOver { node: super::node() });
    assert!(world.create("next", &[&[unassigned]]).0 > tid.0 + 1);
    world
}

/// Returns the record of a drill with every field set.
pub(super) fn drill_record(verdict: Verdict) -> DrillRecord {
    let changes = Changes {
        table: Some("stela_drill_temporary_0000002a".into()),
        disabled_auto_failover: true,
        nameservers: vec!["n:1".into()],
        tablets: vec!["a:1".into()],
    };
    DrillRecord {
        owner: u64::MAX,
        revision: 3,
        updated_ms: 1_700_000_000_000,
        scenario: Some("kill-all".into()),
        changes,
        verdict: Some(verdict),
        summary: "no row was lost".into(),
    }
}

pub(super) fn read_only() -> ReadOnly {
    ReadOnly { databases: ["db1".to_owned()].into(), former_primary: "east".into() }
}

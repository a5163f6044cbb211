//! A table's ID is not reused after a rollback of all disks (R37).

use std::collections::BTreeSet;

use stela_meta_state::command::Command;
use stela_types::ids::{NodeId, TabletId};
use stela_types::level::Level;

use super::World;

fn cluster(level: u32) -> (World, TabletId) {
    let mut world = World::new();
    world.done(Command::SetLevel { level: Level(level) });
    world.done(Command::TakeOver { node: NodeId(1) });
    let tablet = world.register("a:1");
    (world, tablet)
}

fn create(world: &mut World, name: &str, tablet: TabletId) -> u32 {
    world.create(name, &[&[tablet]]).0
}

#[test]
fn a_new_cluster_counts_from_one_even_after_an_election() {
    let (mut world, tablet) = cluster(6);
    world.done(Command::TakeOver { node: NodeId(2) });
    assert_eq!(["a", "b"].map(|name| create(&mut world, name, tablet)), [1, 2]);
}

#[test]
fn repeated_rollbacks_to_one_snapshot_assign_different_ids() {
    for (level, expected_ids) in [(5, 3), (6, 12)] {
        let mut ids = BTreeSet::new();
        for rollbacks in 0..4 {
            let (mut world, tablet) = cluster(level);
            if rollbacks > 0 {
                world.now += rollbacks * 10_000;
                world.done(Command::TakeOver { node: NodeId(1) });
                world.restart(tablet);
            }
            ids.extend(["a", "b", "c"].map(|name| create(&mut world, name, tablet)));
        }
        assert_eq!(ids.len(), expected_ids, "level {level}: {ids:?}");
    }
}

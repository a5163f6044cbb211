//! The placement of a new table on tablets without zones.

use stela_meta_state::observed::Observed;
use stela_meta_state::placement;
use stela_meta_state::state::State;
use stela_types::ids::TabletId;

use super::{World, table};

fn place(state: &State, partitions: u32, replicas: u32) -> Option<Vec<Vec<TabletId>>> {
    placement::place(
        state,
        &Observed::default(),
        &table("new", partitions as usize, replicas as usize),
    )
}

fn world(tablets: u32) -> (World, Vec<TabletId>) {
    let mut world = World::new();
    let ids = (0..tablets).map(|n| world.register(&format!("t:{n}"))).collect();
    (world, ids)
}

#[test]
fn leaders_rotate_and_followers_come_after_them() {
    let (world, t) = world(3);
    let rows = place(&world.state, 3, 3).unwrap();
    assert_eq!(rows, [[t[0], t[1], t[2]], [t[1], t[2], t[0]], [t[2], t[0], t[1]]]);
}

#[test]
fn leaders_and_replicas_are_even_whatever_the_sizes() {
    for tablets in 1..7 {
        for replicas in 1..=tablets {
            for partitions in [1, 2, 5, 8, 30] {
                let (world, ids) = world(tablets);
                let rows = place(&world.state, partitions, replicas).unwrap();
                let leads = |t: &TabletId| rows.iter().filter(|row| row[0] == *t).count();
                let holds = |t: &TabletId| rows.iter().filter(|row| row.contains(t)).count();
                let spread = |count: &dyn Fn(&TabletId) -> usize| {
                    let counts: Vec<usize> = ids.iter().map(count).collect();
                    counts.iter().max().unwrap() - counts.iter().min().unwrap()
                };
                assert!(
                    spread(&holds) <= 1,
                    "{tablets} tablets, {replicas} replicas, {partitions} partitions: {rows:?}"
                );
                assert!(
                    spread(&leads) <= 1,
                    "{tablets} tablets, {replicas} replicas, {partitions} partitions: {rows:?}"
                );
            }
        }
    }
}

#[test]
fn placement_counts_existing_load_and_skips_offline_tablets() {
    let (mut world, t) = world(3);
    world.create("first", &[&[t[0]]]);
    assert_eq!(place(&world.state, 2, 1).unwrap(), [[t[1]], [t[2]]]);
    world.offline(t[2]);
    assert_eq!(place(&world.state, 1, 2).unwrap(), [[t[1], t[0]]]);
    assert_eq!(place(&world.state, 1, 3), None);
}

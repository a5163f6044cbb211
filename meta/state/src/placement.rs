//! Chooses the tablets for the replicas of a new table.
//!
//! Invariants: the replicas of a partition are on distinct healthy tablets. The leader is the tablet that leads the
//! fewest partitions, or the most if leaders are kept together. The followers are the tablets with the fewest replicas.
//! Ties are broken by endpoint, so the same state always yields the same placement.

use std::collections::BTreeMap;

use stela_types::ids::TabletId;

use crate::state::State;

/// The load of a tablet.
#[derive(Clone, Copy, Default)]
struct Load {
    replicas: usize,
    leaders: usize,
}

/// Returns the tablets of each partition, leader first, or `None` if there are fewer healthy tablets than replicas.
#[must_use]
pub fn place(state: &State, partitions: u32, replicas: u32) -> Option<Vec<Vec<TabletId>>> {
    let mut tablets: Vec<(&str, TabletId)> = state
        .tablets
        .iter()
        .filter(|(_, t)| t.healthy && !t.leaving)
        .map(|(id, t)| (t.endpoint.as_str(), *id))
        .collect();
    tablets.sort_unstable();
    let wanted = replicas as usize;
    if wanted == 0 || tablets.len() < wanted {
        return None;
    }
    let mut load = loads(state, &tablets);
    let named = |row: Vec<usize>| row.into_iter().map(|at| tablets[at].1).collect();
    let together = state.leaders_together();
    Some((0..partitions).map(|_| named(place_partition(&mut load, wanted, together))).collect())
}

/// Returns the current load of each tablet, in the order of `tablets`.
fn loads(state: &State, tablets: &[(&str, TabletId)]) -> Vec<Load> {
    let mut by_id: BTreeMap<TabletId, Load> = BTreeMap::new();
    for partition in state.partitions.values() {
        for replica in &partition.replicas {
            by_id.entry(replica.tablet).or_default().replicas += 1;
        }
        by_id.entry(partition.leader).or_default().leaders += 1;
    }
    tablets.iter().map(|(_, id)| by_id.get(id).copied().unwrap_or_default()).collect()
}

/// Places one partition. Returns the leader, then the followers in cyclic order after it.
fn place_partition(load: &mut [Load], wanted: usize, together: bool) -> Vec<usize> {
    let count = load.len();
    let rank = |at: &usize| {
        let Load { leaders, replicas } = load[*at];
        (if together { usize::MAX - leaders } else { leaders }, replicas, *at)
    };
    let leader = (0..count).min_by_key(rank).unwrap_or(0);
    let after = |at: usize| (at + count - leader) % count;
    let mut followers: Vec<usize> = (0..count).filter(|at| *at != leader).collect();
    followers.sort_by_key(|at| (load[*at].replicas, after(*at)));
    followers.truncate(wanted - 1);
    followers.sort_by_key(|at| after(*at));
    let row: Vec<usize> = std::iter::once(leader).chain(followers).collect();
    for at in &row {
        load[*at].replicas += 1;
    }
    load[leader].leaders += 1;
    row
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::World;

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
                    let leads = |t: &TabletId| rows.iter().filter(|r| r[0] == *t).count();
                    let holds = |t: &TabletId| rows.iter().filter(|r| r.contains(t)).count();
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
}

//! Measures the fault tolerance of a set of replicas.

use stela_types::ids::TabletId;

use crate::placement::cluster::Cluster;

/// The failures that a set of replicas survives. Greater is better, and earlier fields take precedence.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Tolerance {
    replicas: usize,
    /// The replicas that remain after the worst loss of one zone, of two zones, and so on.
    after_zone_losses: Vec<usize>,
    /// The replicas that remain after the worst loss of one host, of two hosts, and so on.
    after_host_losses: Vec<usize>,
}

impl Tolerance {
    /// Returns the tolerance of replicas on the given tablets.
    pub fn of(cluster: &Cluster, tablets: &[TabletId]) -> Self {
        let machines = || tablets.iter().map(|id| cluster.tablets[id].machine);
        Self {
            replicas: tablets.len(),
            after_zone_losses: survivors(machines().map(|machine| machine.zone).collect()),
            after_host_losses: survivors(machines().map(|machine| machine.host).collect()),
        }
    }

    /// Returns the tolerance that the replicas would have after one of them has moved.
    pub fn after_move(
        cluster: &Cluster,
        tablets: &[TabletId],
        from: TabletId,
        to: TabletId,
    ) -> Self {
        let moved = tablets.iter().map(|id| if *id == from { to } else { *id });
        Self::of(cluster, &moved.collect::<Vec<_>>())
    }
}

/// Destroys the failure domains one by one, fullest first, and returns how many replicas remain after each.
fn survivors(mut domains: Vec<u32>) -> Vec<usize> {
    domains.sort_unstable();
    let mut sizes: Vec<usize> = domains.chunk_by(|a, b| a == b).map(<[u32]>::len).collect();
    sizes.sort_unstable_by(|a, b| b.cmp(a));
    let mut remaining = domains.len();
    let destroy = |size: usize| {
        remaining -= size;
        remaining
    };
    sizes.into_iter().map(destroy).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_even_distributions_have_more_survivors() {
        assert_eq!(survivors(vec![7, 3, 7, 7, 9]), [2, 1, 0]);
        let worst_first = [[1, 1, 1, 1], [1, 1, 1, 2], [1, 1, 2, 2], [1, 1, 2, 3], [1, 2, 3, 4]];
        let measured = worst_first.map(|domains| survivors(domains.to_vec()));
        assert!(measured.is_sorted_by(|a, b| a < b), "{measured:?}");
    }
}

//! Tests how a diverged replica becomes leader. A replica is diverged if its leader lacks entries that the replica
//! knows to be committed.

use stela_proto::heartbeat as pb;

use crate::control::Cluster;
use crate::nodes::until;

/// Starts two tablets that support format level 3, with a table replicated on both. Also returns the index of the
/// leading tablet.
fn start_two_tablets(auto_failover: bool) -> (Cluster, usize) {
    let mut cluster = Cluster::start(1, 2);
    cluster.upgrade_tablets(3);
    until("level 3 is active", || cluster.level() == Some(3));
    let auto = if auto_failover { "true" } else { "false" };
    cluster.block_on(cluster.client.admin().conf_set("auto_failover", auto)).unwrap();
    cluster.create("t", 1, 2);
    let leader = cluster.leader_of(&cluster.show_partitions("t")[0]);
    (cluster, leader)
}

fn mark_diverged(cluster: &Cluster, tablet: usize) {
    let mut state = cluster.tablets[tablet].state.lock();
    state.diverged = state.views.keys().copied().collect();
    drop(state);
    until("the replica is reported as diverged", || {
        cluster.show_partitions("t")[0].replicas.iter().any(|replica| replica.set_aside)
    });
}

/// A single command replaces a running leader with a diverged replica. The leader surrenders first, and no other
/// election happens in between (R16).
#[test]
fn operator_replaces_a_running_leader_with_a_diverged_replica() {
    let (cluster, leader) = start_two_tablets(false);
    let chosen = cluster.tablets[1 - leader].endpoint.clone();
    assert_eq!(cluster.shrink_to_itself(leader).verdict(), pb::Verdict::Applied);
    let elect = || {
        let version =
            cluster.block_on(cluster.client.admin().candidates("db", "t", 0)).unwrap().version;
        cluster.block_on(cluster.client.admin().elect("db", "t", 0, &chosen, version))
    };

    let refused = elect().unwrap_err();
    assert!(refused.text.contains("use changeleader, which loses nothing"), "{refused}");

    mark_diverged(&cluster, 1 - leader);
    elect().unwrap();
    until("the new leader serves", || cluster.show_partitions("t")[0].serving);
    let row = cluster.show_partitions("t").remove(0);
    assert_eq!((cluster.leader_of(&row), row.epoch), (1 - leader, 2));

    let state = cluster.tablets[leader].state.lock();
    assert_eq!(state.surrendered.values().collect::<Vec<_>>(), [&1]);
    assert!(
        cluster.is_healthy(&cluster.tablets[leader].endpoint),
        "the old leader's tablet must stay healthy"
    );
}

/// A diverged member of the in-sync set has every acknowledged write, so it is elected when its leader tries to remove
/// it (R20b).
#[test]
fn diverged_in_sync_replica_is_elected_when_its_leader_removes_it() {
    let (cluster, leader) = start_two_tablets(true);
    mark_diverged(&cluster, 1 - leader);
    assert_eq!(cluster.shrink_to_itself(leader).verdict(), pb::Verdict::Rejected);
    until("the diverged replica leads", || {
        let row = cluster.show_partitions("t").remove(0);
        row.serving && cluster.leader_of(&row) == 1 - leader
    });
}

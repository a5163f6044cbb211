//! Tests of interleavings in which other systems lose data or stall, limited to those that the nameserver prevents.
//!
//! The numbers refer to docs/internals/interleavings.md. Interleavings that the tests of a rule already cover are not
//! repeated here.

use std::time::{Duration, Instant};

use stela_proto::heartbeat as pb;
use stela_test_support::member::FakeTabletState;

use crate::control::{Cluster, LEASE_MS};
use crate::nodes::until;

/// Starts three nameservers and a tablet, then kills all nameservers but the leader. Returns `None` if leadership
/// changed before the others were killed.
fn leader_without_quorum() -> Option<Cluster> {
    let mut cluster = Cluster::start(3, 1);
    let leader = cluster.block_on(cluster.client.leader()).unwrap();
    for other in cluster.nameservers.extract_if(.., |n| n.endpoint != leader) {
        other.kill();
    }
    let state = cluster.tablets[0].state.clone();
    // Leases that the leader confirmed before the others were killed may still be in flight.
    let unanswered =
        |state: &FakeTabletState, beats| state.sent > state.leases.last().unwrap() + beats;
    until("the nameserver stops granting leases", || unanswered(&state.lock(), 10));
    let leads = state.lock().leader == leader;
    leads.then_some(cluster)
}

/// A nameserver that is partitioned from its Raft group still receives heartbeats, but must not overrule the new leader
/// (H2).
#[test]
fn h2_a_nameserver_without_a_quorum_grants_no_lease() {
    let cluster =
        (0..5).find_map(|_| leader_without_quorum()).expect("leadership changed in every attempt");
    let state = &cluster.tablets[0].state;
    let sent = state.lock().sent;
    until("the tablet has sent more heartbeats", || state.lock().sent > sent + 20);
    let answered = *state.lock().leases.last().unwrap();
    assert!(
        answered <= sent,
        "a lease was granted for heartbeat {answered}, but none is allowed after {sent}"
    );
}

/// The old leader's closed port starts an election immediately, but its lease may still be valid. An unclean leader has
/// no read permits to wait for, so the election must wait for the lease to expire (H31).
#[test]
fn h31_an_unclean_election_waits_for_the_lease_of_the_old_leader() {
    let mut cluster = Cluster::start(1, 2);
    cluster.create("t", 1, 2);
    let row = cluster.show_partitions("t").remove(0);
    let leader = cluster.leader_of(&row);
    let endpoint = cluster.tablets[1 - leader].endpoint.clone();

    // The follower leaves the in-sync set, so only an unclean election can make it the leader.
    cluster.tablets[1 - leader].kill();
    assert_eq!(cluster.shrink_to_itself(leader).verdict(), pb::Verdict::Applied);
    cluster.tablets[1 - leader].restart();
    until("the follower is back online", || cluster.is_healthy(&endpoint));

    let elect = |cluster: &Cluster| {
        let version =
            cluster.block_on(cluster.client.admin().candidates("db", "t", 0)).unwrap().version;
        cluster.block_on(cluster.client.admin().elect("db", "t", 0, &endpoint, version))
    };
    let refused = elect(&cluster).unwrap_err();
    assert!(refused.text.contains("the leader is running"), "{refused}");

    // The last lease must begin after this time.
    let since = Instant::now();
    cluster.wait_for_running_tablets();
    cluster.tablets[leader].kill();
    // Heartbeats sent before the kill may arrive late, so the old leader may go offline more than once.
    until("the old leader is offline and the follower is elected", || elect(&cluster).is_ok());
    assert!(since.elapsed() >= Duration::from_millis(LEASE_MS), "{:?}", since.elapsed());

    let row = cluster.show_partitions("t").remove(0);
    assert_eq!(cluster.leader_of(&row), 1 - leader);
    assert_eq!(row.replicas.iter().filter(|replica| replica.in_sync).count(), 1);
}

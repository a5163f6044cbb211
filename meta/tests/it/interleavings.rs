//! Interleavings in which other systems lose data or stop, as far as a nameserver prevents them. The names are those of
//! docs/interleavings.md. Those that the tests of a rule cover are not repeated here.

use std::time::{Duration, Instant};

use stela_proto::heartbeat as pb;
use stela_test_support::member::Known;

use crate::control::{Cluster, LEASE};
use crate::nodes::until;

/// One of three nameservers, alone with a tablet that it leads. `None`: another one was elected before the others were
/// gone.
fn alone() -> Option<Cluster> {
    let mut cluster = Cluster::start(3, 1);
    let leader = cluster.ask(cluster.client.leader()).unwrap();
    for other in cluster.nameservers.extract_if(.., |n| n.endpoint != leader) {
        other.kill();
    }
    let known = cluster.tablets[0].known.clone();
    // What it confirmed before they were gone is still on its way.
    let unanswered = |known: &Known, beats| known.sent > known.leases.last().unwrap() + beats;
    until("it grants nothing more", || unanswered(&known.lock(), 10));
    let leads = known.lock().leader == leader;
    leads.then_some(cluster)
}

/// H2: a nameserver that is cut off from its group still gets heartbeats, and must not overrule the new leader.
#[test]
fn h2_a_nameserver_without_a_quorum_grants_no_lease() {
    let cluster = (0..5).find_map(|_| alone()).expect("others are elected again and again");
    let known = &cluster.tablets[0].known;
    let sent = known.lock().sent;
    until("it hears more", || known.lock().sent > sent + 20);
    let answered = *known.lock().leases.last().unwrap();
    assert!(
        answered <= sent,
        "it grants a lease for heartbeat {answered}, {sent} were sent before"
    );
}

/// H31: the old leader's port refuses, which starts elections at once; its lease may hold all the same, and an unclean
/// leader has no permits to wait for.
#[test]
fn h31_an_unclean_election_waits_for_the_lease_of_the_old_leader() {
    let mut cluster = Cluster::start(1, 2);
    cluster.create("t", 1, 2);
    let row = cluster.shown("t").remove(0);
    let leader = cluster.leader_of(&row);
    let endpoint = cluster.tablets[1 - leader].endpoint.clone();
    cluster.tablets[1 - leader].kill();
    assert_eq!(cluster.shrink_to_itself(leader).verdict(), pb::Verdict::Applied);
    cluster.tablets[1 - leader].restart();
    until("the other one is back", || cluster.healthy(&endpoint));
    let elect = |cluster: &Cluster| {
        let version = cluster.ask(cluster.client.admin().candidates("db", "t", 0)).unwrap().version;
        cluster.ask(cluster.client.admin().elect("db", "t", 0, &endpoint, version))
    };
    let refused = elect(&cluster).unwrap_err();
    assert!(refused.text.contains("the leader is there"), "{refused}");
    let killed = Instant::now();
    cluster.tablets[leader].kill();
    // What it sent before its end may be heard later, so it may be offline more than once.
    until("it is offline, and the other one is elected", || elect(&cluster).is_ok());
    assert!(killed.elapsed() >= Duration::from_millis(LEASE), "{:?}", killed.elapsed());
    let row = cluster.shown("t").remove(0);
    assert_eq!(cluster.leader_of(&row), 1 - leader);
    assert_eq!(row.replicas.iter().filter(|r| r.in_sync).count(), 1);
}

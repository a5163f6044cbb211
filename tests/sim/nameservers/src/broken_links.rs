//! Cuts one follower off from all members except the leader. The group still commits, so only the checks of the links
//! can reveal that this follower could not replace the leader.

use stela_meta::readiness::BROKEN_LINKS;
use stela_proto::nameserver::change_members_request::Change;
use stela_types::code::Refusal;

use crate::cluster::Cluster;
use crate::network::{Host, network};
use crate::oracle::{Violation, report};

/// Breaks the links, and checks the readiness and the operator's requests. The cluster must have one spare.
pub fn check(cluster: &mut Cluster) {
    let (leader, _) = cluster.leader().expect("the group has just committed");
    let spare = Host(cluster.founders);
    let mut followers: Vec<Host> = (0..cluster.founders).map(Host).collect();
    followers.retain(|host| *host != leader);
    let victim = followers.swap_remove(cluster.random.index(followers.len()));
    break_links(cluster, victim, &[&followers[..], &[spare]].concat());

    let readiness = cluster.readiness(victim);
    if !readiness.as_ref().is_err_and(|reason| reason.starts_with(BROKEN_LINKS)) {
        report(Violation::Truth, &format!("the readiness of {victim} is {readiness:?}"));
    }

    let unsafe_changes = [
        (Change::Lead, victim, None),
        (Change::Remove, leader, None),
        (Change::Promote, spare, None),
        (Change::Replace, spare, Some(followers[0])),
    ];
    for (change, member, instead_of) in unsafe_changes {
        let outcome = request(cluster, leader, change, Some(member), instead_of);
        if !outcome.as_ref().is_err_and(|refusal| refusal.text.contains("does not reach")) {
            report(Violation::Truth, &format!("{change:?} of {member} has ended in {outcome:?}"));
        }
    }

    // With five voters, the other followers are a quorum. With three, replacing the victim is the remedy.
    let outcome = match cluster.founders {
        3 => request(cluster, leader, Change::Replace, Some(spare), Some(victim)),
        _ => request(cluster, leader, Change::Lead, None, None),
    };
    if outcome.is_err() || cluster.leader().is_some_and(|(host, _)| host == victim) {
        report(Violation::Truth, &format!("a safe change has ended in {outcome:?}"));
    }
}

/// Blocks the links from `victim` to the `others`, or makes them drop large packets.
fn break_links(cluster: &mut Cluster, victim: Host, others: &[Host]) {
    let drops_everything = cluster.random.chance(500);
    let max_packet_bytes = cluster.random.between(500, 8_000) as usize;
    tracing::info!(drops_everything, max_packet_bytes, "---- {victim} keeps only the leader");

    for other in others {
        let mut network = network();
        let link = network.link(victim, *other);
        link.is_blocked = drops_everything;
        link.max_packet_bytes = Some(max_packet_bytes);
    }
}

fn request(
    cluster: &mut Cluster,
    leader: Host,
    change: Change,
    member: Option<Host>,
    instead_of: Option<Host>,
) -> Result<(), Refusal> {
    let request = cluster.new_client().change_members_at(leader, change, member, instead_of);
    let request = cluster.clients.spawn(request);
    cluster.complete(request)
}

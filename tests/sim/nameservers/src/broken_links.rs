//! Breaks the links of one follower so that the group still commits. Only the probes of the links can then reveal that
//! the group cannot rely on this follower.

use stela_doctor::readiness::BROKEN_LINKS;
use stela_meta::readiness::RequiredLinks;
use stela_proto::nameserver::change_members_request::Change;
use stela_types::code::Refusal;

use crate::cluster::Cluster;
use crate::network::{Host, Link, network};
use crate::oracle::{Violation, report};

/// A round trip with which a leader never has a lease.
const EXCESSIVE_DELAY_MS: u64 = 520;

/// A change of the members, the member that it concerns, and the one that this replaces.
type Request = (Change, Option<Host>, Option<Host>);

/// The parts that the nameservers play.
struct Roles {
    leader: Host,
    /// The follower whose links break.
    victim: Host,
    other_followers: Vec<Host>,
    spare: Host,
}

/// Breaks the links, and checks the readiness and the operator's requests. The cluster must have one spare.
pub fn check(cluster: &mut Cluster) {
    let (leader, _) = cluster.leader().expect("the group has just committed");
    let mut other_followers: Vec<Host> = (0..cluster.founders).map(Host).collect();
    other_followers.retain(|host| *host != leader);
    let victim = other_followers.swap_remove(cluster.random.index(other_followers.len()));
    let roles = Roles { leader, victim, other_followers, spare: Host(cluster.founders) };

    match cluster.random.below(5) {
        0 => cut_from_followers(cluster, &roles),
        1 => drop_large_packets_of_leader(cluster, &roles),
        2 => drop_large_packets_to_leader(cluster, &roles),
        3 if cluster.founders == 5 => drop_large_packets_to_one_follower(cluster, &roles),
        _ => cut_from_spare(cluster, &roles),
    }
}

fn cut_from_followers(cluster: &mut Cluster, roles: &Roles) {
    let Roles { leader, victim, spare, .. } = *roles;
    let link = match cluster.random.below(3) {
        0 => Link { is_blocked: true, ..Link::default() },
        1 => Link { delay_ms: EXCESSIVE_DELAY_MS, ..Link::default() },
        _ => small_packets_only(cluster),
    };
    for other in roles.other_followers.iter().chain([&spare]) {
        break_link(victim, *other, link);
    }

    expect_unready(cluster, victim, RequiredLinks::Quorum);
    expect_refusal(cluster, leader, (Change::Lead, Some(victim), None));
    expect_refusal(cluster, leader, (Change::Remove, Some(leader), None));
    expect_refusal(cluster, leader, (Change::Promote, Some(spare), None));
    expect_refusal(cluster, leader, (Change::Replace, Some(spare), Some(roles.other_followers[0])));

    // With five voters, the other followers are a quorum. With three, replacing the victim is the remedy.
    match cluster.founders {
        3 => expect_success(cluster, roles, (Change::Replace, Some(spare), Some(victim))),
        _ => expect_success(cluster, roles, (Change::Lead, None, None)),
    }
}

fn drop_large_packets_of_leader(cluster: &mut Cluster, roles: &Roles) {
    let Roles { leader, victim, .. } = *roles;
    break_link(leader, victim, small_packets_only(cluster));

    expect_unready(cluster, victim, RequiredLinks::Quorum);
    if let [other] = roles.other_followers[..] {
        expect_refusal(cluster, leader, (Change::Remove, Some(other), None));
    }
    expect_success(cluster, roles, (Change::Lead, None, None));
}

/// The victim stores every entry, but could not send one to its predecessor if it became the leader.
fn drop_large_packets_to_leader(cluster: &mut Cluster, roles: &Roles) {
    let Roles { leader, victim, .. } = *roles;
    break_link(victim, leader, small_packets_only(cluster));

    expect_unready(cluster, victim, RequiredLinks::Quorum);
    expect_refusal(cluster, leader, (Change::Lead, Some(victim), None));
    expect_refusal(cluster, leader, (Change::Remove, Some(leader), None));
    expect_success(cluster, roles, (Change::Lead, None, None));
}

/// Among five voters, no quorum needs this link.
fn drop_large_packets_to_one_follower(cluster: &mut Cluster, roles: &Roles) {
    let Roles { leader, victim, .. } = *roles;
    break_link(victim, roles.other_followers[0], small_packets_only(cluster));

    if let Err(reason) = cluster.readiness(victim, RequiredLinks::Quorum) {
        report(Violation::Truth, &format!("{victim} is not ready: {reason}"));
    }
    expect_unready(cluster, victim, RequiredLinks::All);
    expect_refusal(cluster, leader, (Change::Lead, Some(victim), None));
}

/// The leader must keep its role, because its successor could not complete the change either.
fn cut_from_spare(cluster: &mut Cluster, roles: &Roles) {
    let Roles { leader, victim, spare, .. } = *roles;
    break_link(victim, spare, Link { is_blocked: true, ..Link::default() });

    expect_refusal(cluster, leader, (Change::Replace, Some(spare), Some(leader)));
    expect_success(cluster, roles, (Change::Replace, Some(spare), Some(victim)));
}

/// Returns a link that carries the entries of the workload, but not the largest possible ones.
fn small_packets_only(cluster: &mut Cluster) -> Link {
    let max_packet_bytes = cluster.random.between(4_000, 9_000) as usize;
    Link { max_packet_bytes: Some(max_packet_bytes), ..Link::default() }
}

fn break_link(from: Host, to: Host, link: Link) {
    tracing::info!("---- {from} -> {to}: {link:?}");
    *network().link(from, to) = link;
}

fn expect_unready(cluster: &mut Cluster, host: Host, links: RequiredLinks) {
    let readiness = cluster.readiness(host, links);
    if !readiness.as_ref().is_err_and(|reason| reason.starts_with(BROKEN_LINKS)) {
        report(Violation::Truth, &format!("the readiness of {host} is {readiness:?}"));
    }
}

fn expect_refusal(cluster: &mut Cluster, leader: Host, request: Request) {
    let outcome = send(cluster, leader, request);
    if !outcome.as_ref().is_err_and(|refusal| refusal.text.starts_with("these links")) {
        report(Violation::Truth, &format!("the unsafe {request:?} has ended in {outcome:?}"));
    }
}

fn expect_success(cluster: &mut Cluster, roles: &Roles, request: Request) {
    let outcome = send(cluster, roles.leader, request);
    if outcome.is_err() || cluster.leader().is_some_and(|(host, _)| host == roles.victim) {
        report(Violation::Truth, &format!("the safe {request:?} has ended in {outcome:?}"));
    }
}

fn send(cluster: &mut Cluster, leader: Host, request: Request) -> Result<(), Refusal> {
    let (change, member, instead_of) = request;
    let call = cluster.new_client().change_members_at(leader, change, member, instead_of);
    let call = cluster.clients.spawn(call);
    cluster.complete(call)
}

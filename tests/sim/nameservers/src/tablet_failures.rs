//! Failures of the tablets beside healthy nameservers. Each one needs one of the controller's detectors, whose reaction
//! must come within the time that the manual states.

use stela_sim::replication::external::TABLETS;

use crate::cluster::Cluster;
use crate::network::{Host, network};
use crate::oracle::{Violation, report};
use crate::system::{self, STEP_MS};

/// The time in which the tablets' heartbeats become regular.
const WARM_UP_MS: u64 = 3_000;
/// The limit for the failover of a tablet whose process has exited.
const EXIT_LIMIT_MS: u64 = 900;
/// The limit for the failover of a frozen tablet, which is shorter than its lease.
const FREEZE_LIMIT_MS: u64 = 1_800;
/// The limit for the failover of a tablet that has closed its port. A reachable tablet is probed every 10 s.
const CLOSED_PORT_LIMIT_MS: u64 = 13_000;
/// The limit for a failover that first needs another leading nameserver.
const HANDOVER_LIMIT_MS: u64 = 10_000;
/// The limit for the replacement of a leader that does not start serving.
const SERVE_LIMIT_MS: u64 = 2_500;
/// An outage of all tablets that is longer than one lease, and leaves them time to reconnect before the second ends.
const OUTAGE_MS: u64 = 2_400;
/// The longest time between the returns of two tablets from that outage.
const MAX_RETURN_GAP_MS: u64 = 200;

#[derive(Clone, Copy, Debug)]
enum Failure {
    /// The process of a leader exits.
    Exit,
    /// The process of a leader stops running, and its port stays open.
    Freeze,
    /// A leader sends heartbeats, but accepts no connections.
    ClosedPort,
    /// A leader exits while the leading nameserver reaches no tablet.
    CutOffNameserver,
    /// A leader exits, and the disk of its successor hangs at the election.
    StuckSuccessor,
    /// All tablets briefly lose their links to all nameservers.
    Outage,
}

/// Injects one failure, and checks the reaction. The failure may outlast this call.
pub fn check(cluster: &mut Cluster) {
    use Failure::{ClosedPort, CutOffNameserver, Exit, Freeze, Outage, StuckSuccessor};

    let failures = [Exit, Freeze, ClosedPort, CutOffNameserver, StuckSuccessor, Outage];
    let failure = failures[cluster.random.index(failures.len())];
    cluster.tablets.heal();
    run_for(cluster, WARM_UP_MS);

    let (victim, _) = cluster.tablets.leaders()[0];
    tracing::info!("---- {failure:?} hits tablet {victim}");
    match failure {
        Exit => {
            kill(cluster, victim);
            await_failover(cluster, victim, EXIT_LIMIT_MS);
        }
        Freeze => {
            cluster.tablets.freeze(victim);
            await_failover(cluster, victim, FREEZE_LIMIT_MS);
        }
        ClosedPort => {
            network().close_port(Host::tablet(victim));
            await_failover(cluster, victim, CLOSED_PORT_LIMIT_MS);
            kill(cluster, victim);
        }
        CutOffNameserver => {
            let (leader, _) = cluster.leader().expect("the nameservers are healthy");
            (0..TABLETS).for_each(|node| set_blocked(&[leader], node, true));
            kill(cluster, victim);
            await_failover(cluster, victim, HANDOVER_LIMIT_MS);
        }
        StuckSuccessor => check_stuck_successor(cluster, victim),
        Outage => check_outage(cluster),
    }
}

fn check_stuck_successor(cluster: &mut Cluster, victim: usize) {
    // The followers are idle, so nothing shows the state of their disks before one of them is elected.
    (0..TABLETS).for_each(|node| cluster.tablets.delay_syncs(node, 2 * SERVE_LIMIT_MS));
    kill(cluster, victim);

    let await_election = |cluster: &mut Cluster, limit_ms: u64| {
        let former = cluster.tablets.leaders()[0];
        cluster.run_until_clear(limit_ms, |cluster| {
            let is_unchanged = cluster.tablets.leaders()[0] == former;
            is_unchanged.then(|| format!("tablet {} is not replaced as the leader", former.0))
        });
    };
    await_election(cluster, EXIT_LIMIT_MS);
    await_election(cluster, SERVE_LIMIT_MS);

    // The running syncs must end before the next check.
    cluster.tablets.heal();
    run_for(cluster, 2 * SERVE_LIMIT_MS);
}

fn check_outage(cluster: &mut Cluster) {
    let leaders = cluster.tablets.leaders();
    let nameservers = cluster.hosts();
    (0..TABLETS).for_each(|node| set_blocked(&nameservers, node, true));
    run_for(cluster, OUTAGE_MS);

    for node in (0..TABLETS).rev() {
        set_blocked(&nameservers, node, false);
        let gap_ms = cluster.random.below(MAX_RETURN_GAP_MS);
        run_for(cluster, gap_ms);
    }
    run_for(cluster, WARM_UP_MS);

    if cluster.tablets.leaders() != leaders {
        report(Violation::Stability, "a brief outage of all tablets has changed a leader");
    }
}

fn kill(cluster: &mut Cluster, node: usize) {
    cluster.tablets.kill(node);
    cluster.follow_tablet_machine(node);
}

fn await_failover(cluster: &mut Cluster, victim: usize, limit_ms: u64) {
    let started_at = system::now();
    cluster.run_until_clear(limit_ms, |cluster| cluster.tablets.failover_blocker(victim));
    tracing::info!("the failover took {} ms", system::now() - started_at);
}

/// Blocks or unblocks both directions between a tablet and some nameservers.
fn set_blocked(nameservers: &[Host], node: usize, is_blocked: bool) {
    let tablet = Host::tablet(node);
    for nameserver in nameservers {
        network().link(tablet, *nameserver).is_blocked = is_blocked;
        network().link(*nameserver, tablet).is_blocked = is_blocked;
    }
}

fn run_for(cluster: &mut Cluster, duration_ms: u64) {
    for _ in 0..duration_ms.div_ceil(STEP_MS) {
        cluster.step();
    }
}

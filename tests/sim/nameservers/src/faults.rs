//! The faults of the nameservers, their disks and their links.
//!
//! **Invariant**: a disk loses synced data only as far as Stela promises to tolerate that. At most one directory is
//! damaged at a time, and one is rolled back only if all others have everything that it has promised.

use std::collections::BTreeMap;

use stela_proto::nameserver::change_members_request::Change;
use stela_sim::replication::external::TABLETS;
use tokio::task::JoinHandle;

use crate::cluster::Cluster;
use crate::disk::{Image, Speed};
use crate::nameserver::Stutter;
use crate::network::{Host, Link, network};
use crate::system;

/// The duration of a fault that only [`Faults::heal`] ends.
pub const LASTING: u64 = 1 << 40;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fault {
    Kill,
    PowerCut,
    /// The process shuts down cleanly, after transferring its leadership.
    Stop,
    Pause,
    /// The process pauses again and again.
    Stutter,
    /// All nameservers stutter.
    Overload,
    /// The nameserver reaches no other server.
    Isolate,
    /// The nameserver reaches no other nameserver.
    CutFromPeers,
    /// Both directions between the nameserver and one peer are blocked.
    Cut,
    /// The nameserver reaches only one peer.
    KeepOnePeer,
    /// Everything that the nameserver sends to its peers is lost.
    Mute,
    /// Everything that its peers send to the nameserver is lost.
    Deaf,
    /// One direction between the nameserver and one peer is blocked.
    CutOneWay,
    CutFromTablets,
    Delay,
    LimitBandwidth,
    DropLargePackets,
    SlowDisk,
    HungDisk,
    Wipe,
    /// An image of the disk is taken, to which [`RollBack`](Self::RollBack) can return.
    TakeImage,
    RollBack,
    /// The nameserver and another one restart, each at the other's address.
    ExchangeAddresses,
    /// The operator promotes, removes or replaces a member.
    ChangeMembers,
    TransferLeadership,
}

impl Fault {
    /// The faults that lose no synced data, and need no operator.
    pub const OUTAGES: &[Self] = &[
        Self::Kill,
        Self::PowerCut,
        Self::Stop,
        Self::Pause,
        Self::Pause,
        Self::Stutter,
        Self::Isolate,
        Self::CutFromPeers,
        Self::Cut,
        Self::KeepOnePeer,
        Self::Mute,
        Self::Deaf,
        Self::CutOneWay,
        Self::CutFromTablets,
        Self::Delay,
        Self::LimitBandwidth,
        Self::DropLargePackets,
        Self::SlowDisk,
        Self::HungDisk,
    ];
    pub const DATA_LOSSES: &[Self] = &[Self::Wipe, Self::TakeImage, Self::RollBack, Self::RollBack];
}

/// What must be undone when a fault ends.
enum Repair {
    Routes(Vec<(Host, Host)>),
    Disk(Host),
}

/// The reason why the group cannot rely on a directory yet.
#[derive(Clone, Copy)]
enum Damage {
    /// The directory was wiped, and is repaired once its successor has taken over its vote.
    Wiped,
    /// The directory was rolled back, and is repaired once its log has this length again.
    RolledBack(u64),
}

#[derive(Default)]
pub struct Faults {
    /// The one-way delay of a healthy link between nameservers.
    pub base_delay_ms: u64,
    /// The time that an operation takes on each healthy disk that is not instantaneous.
    pub base_sync_ms: BTreeMap<Host, u64>,
    repairs: Vec<(u64, Repair)>,
    images: BTreeMap<Host, Image>,
    damaged: Option<(Host, Damage)>,
    /// The operator's requests to transfer the leadership.
    transfers: Vec<JoinHandle<()>>,
    /// How often each fault has taken effect.
    pub counts: BTreeMap<Fault, u64>,
}

impl Faults {
    /// Returns the nameserver whose directory is damaged, if any.
    pub fn damaged_host(&self) -> Option<Host> {
        self.damaged.map(|(host, _)| host)
    }

    /// Returns the time that an operation takes on the slowest healthy disk.
    pub fn longest_sync_ms(&self) -> u64 {
        self.base_sync_ms.values().copied().max().unwrap_or(0)
    }

    /// Returns whether the operator still waits for a transfer of the leadership.
    pub fn has_pending_transfer(&self) -> bool {
        !self.transfers.iter().all(JoinHandle::is_finished)
    }

    /// Ends the faults that are due.
    pub fn step(&mut self, cluster: &Cluster) {
        let now = system::now();
        let due: Vec<_> = self.repairs.extract_if(.., |(time, _)| *time <= now).collect();
        for (_, repair) in due {
            match repair {
                Repair::Routes(routes) => self.repair_routes(cluster, &routes),
                Repair::Disk(host) => {
                    cluster.nameservers[host.0].disk().set_speed(self.healthy_speed(host))
                }
            }
        }

        self.damaged = self.damaged.filter(|(host, damage)| !is_repaired(cluster, *host, *damage));
    }

    /// Ends all faults of these nameservers, of the links between them, and of their links with the tablets. All other
    /// faults become lasting.
    pub fn heal(&mut self, cluster: &mut Cluster, healthy: &[Host]) {
        let names: Vec<String> = healthy.iter().map(Host::to_string).collect();
        tracing::info!(
            self.base_delay_ms,
            ?self.base_sync_ms,
            "==== healthy from now on: {}",
            names.join(", ")
        );
        self.repairs.clear();

        for host in healthy {
            let nameserver = &mut cluster.nameservers[host.0];
            nameserver.paused_until = 0;
            nameserver.stutter = Stutter::default();
            nameserver.starts_at = 0;
            nameserver.disk().set_speed(self.healthy_speed(*host));

            let others = healthy.iter().copied().chain(tablet_hosts());
            self.repair_routes(cluster, &both_ways(*host, others));
        }
    }

    fn healthy_speed(&self, host: Host) -> Speed {
        Speed::Latency(self.base_sync_ms.get(&host).copied().unwrap_or(0))
    }

    fn repair_routes(&self, cluster: &Cluster, routes: &[(Host, Host)]) {
        for (from, to) in routes {
            let is_between_nameservers = from.0.max(to.0) < cluster.nameservers.len();
            let delay_ms = if is_between_nameservers { self.base_delay_ms } else { 0 };
            *network().link(*from, *to) = Link { delay_ms, ..Link::default() };
        }
    }

    /// Makes a fault hit a nameserver for `duration_ms`, unless the failure model forbids that now.
    pub fn inject(&mut self, cluster: &mut Cluster, fault: Fault, victim: Host, duration_ms: u64) {
        if !self.is_allowed(cluster, fault, victim) {
            return;
        }
        tracing::info!("---- {fault:?} hits {victim} for {duration_ms} ms");
        *self.counts.entry(fault).or_default() += 1;

        let end = system::now() + duration_ms;
        match fault {
            Fault::Kill | Fault::PowerCut | Fault::Stop | Fault::Wipe | Fault::RollBack => {
                self.end_process(cluster, fault, victim);
                cluster.nameservers[victim.0].starts_at = end;
            }
            Fault::Pause => cluster.nameservers[victim.0].paused_until = end,
            Fault::Stutter | Fault::Overload => {
                for nameserver in &mut cluster.nameservers {
                    if nameserver.host == victim || fault == Fault::Overload {
                        let pause_ms = cluster.random.between(50, 900);
                        nameserver.stutter = Stutter { until: end, pause_ms };
                        tracing::info!(pause_ms, "{} stutters", nameserver.host);
                    }
                }
            }
            Fault::SlowDisk | Fault::HungDisk => {
                let slow = Speed::Latency(cluster.random.between(20, 800));
                let speed = if fault == Fault::SlowDisk { slow } else { Speed::Hung };
                tracing::info!(?speed);
                cluster.nameservers[victim.0].disk().set_speed(speed);
                self.repairs.push((end, Repair::Disk(victim)));
            }
            Fault::TakeImage => {
                self.images.insert(victim, cluster.nameservers[victim.0].disk().image());
            }
            Fault::ExchangeAddresses => exchange_addresses(cluster, victim, end),
            Fault::ChangeMembers => drop(request_change(cluster, fault, victim)),
            Fault::TransferLeadership => {
                self.transfers.push(request_change(cluster, fault, victim))
            }
            _ => {
                let routes = impair_routes(cluster, fault, victim);
                self.repairs.push((end, Repair::Routes(routes)));
            }
        }
    }

    fn is_allowed(&self, cluster: &Cluster, fault: Fault, victim: Host) -> bool {
        match fault {
            Fault::Wipe => self.damaged.is_none(),
            Fault::TakeImage => self.damaged_host() != Some(victim),
            Fault::RollBack => {
                self.damaged.is_none()
                    && self.images.contains_key(&victim)
                    && has_only_replicated_data(cluster, victim)
            }
            _ => true,
        }
    }

    fn end_process(&mut self, cluster: &mut Cluster, fault: Fault, victim: Host) {
        let nameserver = &mut cluster.nameservers[victim.0];
        match fault {
            Fault::PowerCut => nameserver.cut_power(&mut cluster.random),
            Fault::Stop => nameserver.stop(),
            Fault::Wipe => {
                self.images.remove(&victim);
                self.damaged = Some((victim, Damage::Wiped));
                nameserver.restore(Image::default());
            }
            Fault::RollBack => {
                self.damaged =
                    Some((victim, Damage::RolledBack(nameserver.disk().written().length)));
                nameserver.restore(self.images[&victim].clone());
            }
            _ => nameserver.kill(),
        }
    }
}

fn tablet_hosts() -> impl Iterator<Item = Host> {
    (0..TABLETS).map(Host::tablet)
}

fn both_ways(host: Host, others: impl IntoIterator<Item = Host>) -> Vec<(Host, Host)> {
    others.into_iter().flat_map(|other| [(host, other), (other, host)]).collect()
}

/// Applies a fault of the network, and returns the routes that it has impaired.
fn impair_routes(cluster: &mut Cluster, fault: Fault, victim: Host) -> Vec<(Host, Host)> {
    let mut peers = cluster.hosts();
    peers.retain(|host| *host != victim);
    let random = &mut cluster.random;
    let chosen = peers[random.index(peers.len())];
    let outgoing = peers.iter().map(|peer| (victim, *peer)).collect();
    let incoming = peers.iter().map(|peer| (*peer, victim)).collect();

    let routes = match fault {
        Fault::Isolate => both_ways(victim, peers.into_iter().chain(tablet_hosts())),
        Fault::CutFromPeers => both_ways(victim, peers),
        Fault::Cut => both_ways(victim, [chosen]),
        Fault::KeepOnePeer => both_ways(victim, peers.into_iter().filter(|peer| *peer != chosen)),
        Fault::Mute => outgoing,
        Fault::Deaf => incoming,
        Fault::CutOneWay if random.chance(500) => vec![(victim, chosen)],
        Fault::CutOneWay => vec![(chosen, victim)],
        Fault::CutFromTablets => both_ways(victim, tablet_hosts()),
        _ if random.chance(500) => outgoing,
        _ => both_ways(victim, peers),
    };

    let delay_ms = random.between(20, 600);
    let bytes_per_second = random.between(1_000, 30_000);
    let max_packet_bytes = random.between(200, 600) as usize;
    for (from, to) in &routes {
        let mut network = network();
        let link = network.link(*from, *to);
        match fault {
            Fault::Delay => link.delay_ms = delay_ms,
            Fault::LimitBandwidth => link.bytes_per_second = Some(bytes_per_second),
            Fault::DropLargePackets => link.max_packet_bytes = Some(max_packet_bytes),
            _ => link.is_blocked = true,
        }
        tracing::info!("{from} -> {to}: {link:?}");
    }
    routes
}

/// Swaps the disks of `victim` and a random nameserver, and restarts both at `restart_at`.
fn exchange_addresses(cluster: &mut Cluster, victim: Host, restart_at: u64) {
    let other = Host(cluster.random.index(cluster.nameservers.len()));
    tracing::info!("{victim} and {other} exchange their disks");

    let images = [other, victim].map(|host| cluster.nameservers[host.0].disk().image());
    for (host, image) in [victim, other].into_iter().zip(images) {
        let nameserver = &mut cluster.nameservers[host.0];
        nameserver.kill();
        nameserver.disk().restore(image);
        nameserver.starts_at = restart_at;
    }
}

/// Lets the operator request a change that concerns `member`. The operator keeps at least three voters.
fn request_change(cluster: &mut Cluster, fault: Fault, member: Host) -> JoinHandle<()> {
    let voters = cluster.most_advanced().map_or(0, |group| group.voters().len());
    let other = Host(cluster.random.index(cluster.nameservers.len()));
    let (change, instead_of) = match cluster.random.below(3) {
        _ if fault == Fault::TransferLeadership => (Change::Lead, None),
        0 if voters > 3 => (Change::Remove, None),
        1 => (Change::Promote, None),
        _ => (Change::Replace, Some(other)),
    };

    // A member that votes already cannot be promoted, so a learner is preferred.
    let learner = cluster.groups().find(|(_, group)| !group.is_voter()).map(|(host, _)| host);
    let is_promotion = matches!(change, Change::Promote | Change::Replace);
    let member = learner.filter(|_| is_promotion).unwrap_or(member);

    let client = cluster.new_client();
    cluster.clients.spawn(client.change_members(change, member, instead_of))
}

/// Returns whether all other nameservers have synced the last vote and the last entry of this one.
fn has_only_replicated_data(cluster: &Cluster, host: Host) -> bool {
    let own = cluster.nameservers[host.0].disk().written();
    cluster.nameservers.iter().filter(|other| other.host != host).all(|other| {
        let other = other.disk().durable();
        (other.term, other.last_term) == (own.term, own.last_term) && other.length >= own.length
    })
}

fn is_repaired(cluster: &Cluster, host: Host, damage: Damage) -> bool {
    let nameserver = &cluster.nameservers[host.0];
    match damage {
        Damage::RolledBack(length) => nameserver.disk().durable().length > length,
        Damage::Wiped => nameserver.group().is_some_and(|group| {
            let voters = group.voters();
            voters.len() == cluster.founders
                && group.node().is_some_and(|id| voters.contains(&id.0))
        }),
    }
}

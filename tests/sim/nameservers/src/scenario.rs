//! The course of one execution.
//!
//! 1. The nameservers found their group, the tablets register, and a table is created.
//! 2. Faults hit the cluster, as the seed's [`Profile`] determines.
//! 3. A majority is healed, while the others keep their faults and a tablet dies. After [`SETTLE_MS`], the majority
//!    must commit a change and fail the tablet over.
//! 4. Everything is healed, and must recover completely.

use std::collections::{BTreeMap, BTreeSet};

use futures::FutureExt as _;
use futures::future::select_all;
use stela_meta::Group;
use stela_meta::host::Mistake;
use stela_proto::nameserver::change_members_request::Change;
use stela_sim::random::Random;
use stela_sim::replication::external::TABLETS;
use stela_types::level::Level;

use crate::cluster::Cluster;
use crate::disk::Image;
use crate::faults::{Fault, Faults, LASTING};
use crate::network::Host;
use crate::oracle::{Violation, report};
use crate::system::{self, STEP_MS};
use crate::{broken_links, tablet_failures};

const FORMATION_LIMIT_MS: u64 = 5_000;
const FAULT_PHASE_MS: u64 = 8_000;
/// The time for which a majority must have been running and connected.
const SETTLE_MS: u64 = 3_000;
/// The longest round trip within that majority.
const MAX_ROUND_TRIP_MS: u64 = 300;
/// The longest round trip for which the manual recommends the default timing.
const MAX_LOCAL_ROUND_TRIP_MS: u64 = 130;
/// The longest sync of a healthy disk.
const MAX_SYNC_MS: u64 = 700;
/// A change must then be acknowledged within this time and [`COMMIT_ROUND_TRIPS`].
const COMMIT_LIMIT_MS: u64 = 500;
const COMMIT_ROUND_TRIPS: u64 = 8;
/// The additional time for each faulty nameserver that leads during the change, or in the [`ELECTION_MS`] before it. It
/// may commit slowly, or be replaced once the change stalls.
const FAULTY_LEADER_MS: u64 = 4_000;
/// The longest election timeout.
const ELECTION_MS: u64 = 1_000;
/// After that change, a dead tablet must be failed over within this time and [`FAILOVER_SYNCS`].
const FAILOVER_LIMIT_MS: u64 = 10_000;
/// A failover takes up to four changes in turn, each of which may queue behind two entries.
const FAILOVER_SYNCS: u64 = 12;
const RECOVERY_LIMIT_MS: u64 = 15_000;
const WORKLOAD_CLIENTS: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Profile {
    /// Any fault hits any nameserver.
    Mixed,
    /// Faults hit only a minority without the leader, which must therefore keep its role.
    Minority,
    /// The operator changes the members and their addresses during outages.
    Membership,
    /// Rolled-back disks and lagging members form a majority that lacks committed entries (O20).
    StaleMajority,
    /// A majority of the founders is replaced, and then returns from disk snapshots (O20).
    ReplacedMajority,
    /// An isolated leader is replaced, and must exit when it returns.
    ReplacedLeader,
    /// Some links of a follower break, and the operator requests changes.
    BrokenLinks,
    /// All nameservers restart, and the one with the longest log cannot store a vote (O20).
    LongerLog,
    /// The entries of a minority with the leader are lost, while its votes and heartbeats are the first to arrive (O23).
    StalledLeader,
    /// The nameservers are healthy, and must react to one failure of the tablets in the documented time.
    TabletFailure,
}

impl Profile {
    fn of_seed(seed: u64) -> Self {
        match (seed % 40, seed % 10) {
            (4, _) => Self::LongerLog,
            (24, _) => Self::StalledLeader,
            (18, _) => Self::ReplacedLeader,
            (19, _) => Self::BrokenLinks,
            (14 | 34, _) => Self::TabletFailure,
            (39, _) => Self::ReplacedMajority,
            (_, 0..=4) => Self::Mixed,
            (_, 5 | 6) => Self::Minority,
            (_, 7 | 8) => Self::Membership,
            _ => Self::StaleMajority,
        }
    }
}

/// Returns whether a seed is worth running in search of a mistake. Some mistakes hardly ever show in other profiles.
pub fn may_detect(seed: u64, mistake: Mistake) -> bool {
    match mistake {
        Mistake::NoVotePadding => Profile::of_seed(seed) == Profile::StalledLeader,
        Mistake::NoLinkChecks => Profile::of_seed(seed) == Profile::BrokenLinks,
        Mistake::NoExitProbes
        | Mistake::NoSuspicions
        | Mistake::NoReachability
        | Mistake::NoMassFailure
        | Mistake::NoHandover
        | Mistake::NoLeaderTimeout => Profile::of_seed(seed) == Profile::TabletFailure,
        _ => true,
    }
}

/// The counters and measurements of an execution, by name.
pub type Figures = BTreeMap<String, u64>;

struct Execution {
    profile: Profile,
    cluster: Cluster,
    faults: Faults,
    figures: Figures,
}

/// Runs one seed. A violation ends the process.
pub fn run(seed: u64, mistake: Option<Mistake>, is_traced: bool) -> Figures {
    let mut random = Random::new(seed);
    let profile = Profile::of_seed(seed);
    let founders = if random.chance(400) { 5 } else { 3 };
    let spares = match profile {
        Profile::Membership | Profile::BrokenLinks | Profile::ReplacedLeader => 1,
        Profile::ReplacedMajority => founders / 2 + 1,
        _ => 0,
    };
    tracing::info!(?profile, founders, "==== seed {seed}");

    let cluster = Cluster::new(random, founders, spares, mistake, is_traced);
    let mut execution =
        Execution { profile, cluster, faults: Faults::default(), figures: Figures::new() };
    execution.form_cluster();
    let (leader, _) = execution.cluster.leader().expect("the group has just committed");
    match profile {
        Profile::Mixed | Profile::Membership => execution.inject_faults_anywhere(),
        Profile::Minority => execution.check_stability(),
        Profile::StaleMajority => execution.form_stale_majority(),
        Profile::ReplacedMajority => execution.revive_replaced_majority(),
        Profile::ReplacedLeader => execution.replace_isolated_leader(leader),
        Profile::BrokenLinks => execution.break_links_of_follower(),
        Profile::LongerLog => execution.restart_with_longer_log(leader),
        Profile::StalledLeader => {}
        Profile::TabletFailure => tablet_failures::check(&mut execution.cluster),
    }

    let lasting_faults = match profile {
        Profile::Mixed | Profile::Minority => execution.pick_lasting_faults(),
        Profile::LongerLog => vec![(leader, Fault::HungDisk)],
        Profile::StalledLeader => {
            let minority = (0..founders / 2).map(|offset| Host((leader.0 + offset) % founders));
            minority.map(|host| (host, Fault::DropLargePackets)).collect()
        }
        _ => Vec::new(),
    };
    execution.check_liveness(&lasting_faults);
    execution.check_recovery();
    execution.into_figures()
}

impl Execution {
    fn form_cluster(&mut self) {
        let cluster = &mut self.cluster;
        if self.profile == Profile::ReplacedMajority {
            // The founders' disk snapshots must not know the spares, which would otherwise be witnesses too.
            for spare in &mut cluster.nameservers[cluster.founders..] {
                spare.starts_at = LASTING;
            }
        }

        for node in 0..TABLETS {
            cluster.tablets.start(node);
            cluster.follow_tablet_machine(node);
            cluster.run_until_clear(FORMATION_LIMIT_MS, |cluster| {
                let registered = cluster.tablets.metadata().tablets.len();
                (registered <= node).then(|| format!("tablet {node} is not registered"))
            });
        }
        cluster.run_until_clear(FORMATION_LIMIT_MS, |cluster| {
            let is_current = cluster.tablets.metadata().level == Level::KNOWN;
            (!is_current).then(|| "the format level is not raised".to_owned())
        });

        let command = cluster.tablets.create_table_command();
        let nameserver = &cluster.nameservers[0];
        let group = nameserver.group().expect("no fault has hit yet");
        let process = nameserver.process().expect("no fault has hit yet");
        let creation = process.spawn(async move { group.propose(command, None).await });
        let reply = cluster.complete(creation).expect("a healthy group commits").reply;
        assert_eq!(reply.refusal(), None);
        cluster.run_until_clear(FORMATION_LIMIT_MS, |cluster| cluster.tablets.recovery_blocker());

        // The tablets of these profiles have no random faults, because they are the only witnesses or the subject.
        let needs_healthy_tablets = matches!(
            self.profile,
            Profile::StaleMajority | Profile::ReplacedMajority | Profile::TabletFailure
        );
        cluster.tablets.start_workload(!needs_healthy_tablets);
        for _ in 0..WORKLOAD_CLIENTS {
            let client = cluster.new_client();
            cluster.clients.spawn(client.run_workload());
        }
        for host in cluster.hosts() {
            self.faults.inject(cluster, Fault::TakeImage, host, 0);
        }
    }

    /// Picks the delays of the healthy links and disks. Most groups have none.
    fn pick_base_delays(&mut self) {
        let random = &mut self.cluster.random;
        let max_delay_ms = MAX_ROUND_TRIP_MS / 2 - STEP_MS;
        self.faults.base_delay_ms = match random.below(10) {
            _ if self.profile == Profile::StalledLeader => max_delay_ms,
            0 => max_delay_ms,
            1..=3 => random.below(max_delay_ms),
            _ => 0,
        };

        self.faults.base_sync_ms.clear();
        if random.chance(150) {
            for host in (0..self.cluster.founders).map(Host) {
                let sync_ms = if random.chance(500) { random.below(MAX_SYNC_MS) } else { 0 };
                self.faults.base_sync_ms.insert(host, sync_ms);
            }
        }
    }

    fn run_for(&mut self, duration_ms: u64) {
        for _ in 0..duration_ms.div_ceil(STEP_MS) {
            self.faults.step(&self.cluster);
            self.cluster.step();
        }
    }

    /// Injects faults for the length of the fault phase. Half of them hit the leader, if it is among the `victims`.
    fn inject_random_faults(&mut self, faults: &[Fault], victims: &[Host]) {
        let end = system::now() + FAULT_PHASE_MS;
        let max_interval_ms = self.cluster.random.between(300, 2500);
        while system::now() < end {
            let leader = self.cluster.leader().map(|(host, _)| host);
            let random = &mut self.cluster.random;
            let fault = faults[random.index(faults.len())];
            let leader = leader.filter(|leader| victims.contains(leader) && random.chance(500));
            let victim = leader.unwrap_or_else(|| victims[random.index(victims.len())]);
            let max_duration_ms = if random.chance(500) { 500 } else { 5000 };
            let duration_ms = random.between(50, max_duration_ms);
            let interval_ms = random.below(max_interval_ms);

            self.faults.inject(&mut self.cluster, fault, victim, duration_ms);
            self.run_for(interval_ms);
        }
    }

    fn inject_faults_anywhere(&mut self) {
        let hosts = self.cluster.hosts();
        self.pick_base_delays();
        self.faults.heal(&mut self.cluster, &hosts);

        let mut faults = [Fault::OUTAGES, &[Fault::TransferLeadership, Fault::Overload]].concat();
        if self.profile == Profile::Membership {
            faults.extend([Fault::ChangeMembers; 15]);
            faults.extend([Fault::ExchangeAddresses; 3]);
        } else {
            faults.extend(Fault::DATA_LOSSES);
        }
        self.inject_random_faults(&faults, &hosts);

        // Healing does not end a transfer, which could depose the healed leader seconds later.
        while self.faults.has_pending_transfer() {
            self.run_for(STEP_MS);
        }

        // Harmless trouble just before the last failure must not slow down the recovery from it.
        if self.cluster.random.chance(200) {
            self.faults.inject(&mut self.cluster, Fault::Overload, hosts[0], SETTLE_MS);
            self.run_for(SETTLE_MS);
        }
    }

    fn check_stability(&mut self) {
        let hosts = self.cluster.hosts();
        self.pick_base_delays();
        self.faults.heal(&mut self.cluster, &hosts);

        let (leader, term) = self.cluster.leader().expect("the group has just committed");
        let elections = self.cluster.oracle.elections();
        let mut minority = hosts;
        minority.retain(|host| *host != leader);
        while minority.len() > self.cluster.founders / 2 {
            minority.swap_remove(self.cluster.random.index(minority.len()));
        }

        // A member that returns is the most likely one to disrupt the leader.
        self.inject_random_faults(&[Fault::OUTAGES, Fault::DATA_LOSSES].concat(), &minority);
        let hosts = self.cluster.hosts();
        self.faults.heal(&mut self.cluster, &hosts);
        self.run_for(SETTLE_MS);

        if self.cluster.leader() != Some((leader, term))
            || self.cluster.oracle.elections() > elections
        {
            report(
                Violation::Stability,
                &format!("{leader} has lost its leadership of term {term}"),
            );
        }
    }

    /// Lets the leader commit while some followers lag, and then loses the recent entries of a majority, together with the
    /// minority that still has them. Only the tablets can tell that majority that it must wait.
    fn form_stale_majority(&mut self) {
        let (leader, _) = self.cluster.leader().expect("the group has just committed");
        let mut complete = self.cluster.hosts();
        let mut stale = Vec::new();
        while stale.len() <= self.cluster.founders / 2 {
            let index = self.cluster.random.index(complete.len());
            if complete[index] != leader {
                stale.push(complete.remove(index));
            }
        }

        // At least one member is rolled back, and each returns to another time.
        let outages = [Fault::Kill, Fault::PowerCut, Fault::Pause, Fault::Isolate];
        let mut images = Vec::new();
        for host in &stale {
            if images.is_empty() || self.cluster.random.chance(400) {
                images.push((*host, self.cluster.nameservers[host.0].disk().image()));
            } else {
                let outage = outages[self.cluster.random.index(outages.len())];
                self.faults.inject(&mut self.cluster, outage, *host, LASTING);
            }
            let lag_ms = self.cluster.random.between(100, 1000);
            self.run_for(lag_ms);
        }

        self.cluster.run_until_clear(FAULT_PHASE_MS, |cluster| {
            let length = cluster.nameservers[leader.0].disk().written().length;
            let is_known = (0..TABLETS).all(|node| cluster.tablets.known_index(node) + 1 >= length);
            (!is_known).then(|| "the tablets do not learn of the last entry".to_owned())
        });
        for host in complete {
            self.faults.inject(&mut self.cluster, Fault::PowerCut, host, LASTING);
        }
        for (host, image) in images {
            self.cluster.nameservers[host.0].restore(image);
        }
        self.faults.heal(&mut self.cluster, &stale);
        self.run_for(FAULT_PHASE_MS / 2);
    }

    /// Replaces a majority of the founders with the spares, stops the other founders, and starts the replaced ones from
    /// old disk snapshots. The tablets follow the spares, so they never connect to the replaced members.
    fn revive_replaced_majority(&mut self) {
        let hosts = self.cluster.hosts();
        let (founders, spares) = hosts.split_at(self.cluster.founders);
        let (replaced, remaining) = founders.split_at(spares.len());
        let images = Vec::from_iter(
            replaced.iter().map(|host| self.cluster.nameservers[host.0].disk().image()),
        );

        self.faults.heal(&mut self.cluster, &hosts);
        for (old, new) in replaced.iter().zip(spares) {
            self.replace_voter(*old, *new);
        }
        for host in remaining.iter().chain(replaced) {
            self.faults.inject(&mut self.cluster, Fault::PowerCut, *host, LASTING);
        }
        self.run_for(SETTLE_MS);

        for (host, image) in replaced.iter().zip(images) {
            self.cluster.nameservers[host.0].restore(image);
        }
        self.faults.heal(&mut self.cluster, replaced);
        self.run_for(FAULT_PHASE_MS / 2);

        // The operator finally empties their directories.
        for host in replaced {
            self.cluster.nameservers[host.0].restore(Image::default());
        }
    }

    /// The group rejects the calls of a removed member, so this one never learns of a higher term.
    fn replace_isolated_leader(&mut self, leader: Host) {
        self.cluster.await_readiness(FORMATION_LIMIT_MS);
        self.faults.inject(&mut self.cluster, Fault::Isolate, leader, LASTING);
        self.run_for(SETTLE_MS);
        self.replace_voter(leader, Host(self.cluster.founders));
    }

    fn break_links_of_follower(&mut self) {
        let hosts = self.cluster.hosts();
        self.faults.base_delay_ms = self.cluster.random.below(MAX_LOCAL_ROUND_TRIP_MS / 2);
        self.faults.heal(&mut self.cluster, &hosts);
        self.cluster.await_readiness(FORMATION_LIMIT_MS);
        broken_links::check(&mut self.cluster);
    }

    /// Repeats the operator's request until the learner `new` votes instead of `old`.
    fn replace_voter(&mut self, old: Host, new: Host) {
        let deadline = system::now() + RECOVERY_LIMIT_MS;
        let votes = |group: Group| group.node().is_some_and(|id| group.voters().contains(&id.0));
        while !self.cluster.nameservers[new.0].group().is_some_and(votes) {
            if system::now() >= deadline {
                report(Violation::Liveness, &format!("{new} has not replaced {old}"));
            }
            let request = self.cluster.new_client().change_members(Change::Replace, new, Some(old));
            let request = self.cluster.clients.spawn(request);
            self.cluster.complete(request);
        }
    }

    /// Lets the leader append entries that no follower receives, and restarts it before the others.
    fn restart_with_longer_log(&mut self, leader: Host) {
        self.faults.inject(&mut self.cluster, Fault::Mute, leader, LASTING);
        self.run_for(ELECTION_MS / 2);

        let hosts = self.cluster.hosts();
        self.faults.heal(&mut self.cluster, &hosts);
        for host in hosts {
            let downtime_ms = if host == leader { 0 } else { LASTING };
            self.faults.inject(&mut self.cluster, Fault::PowerCut, host, downtime_ms);
        }
        self.run_for(ELECTION_MS);
    }

    /// Picks the nameservers that keep their faults, and a further fault for each. The others are a majority of intact
    /// voters.
    fn pick_lasting_faults(&mut self) -> Vec<(Host, Fault)> {
        let leader = self.cluster.leader().map(|(host, _)| host);
        let random = &mut self.cluster.random;
        let mut candidates = Vec::from_iter(self.faults.damaged_host());
        candidates.extend(leader.filter(|_| random.chance(800)));
        candidates.extend((0..3).map(|_| Host(random.index(self.cluster.founders))));

        let mut minority = Vec::new();
        for host in candidates {
            if minority.len() < self.cluster.founders / 2 && !minority.contains(&host) {
                minority.push(host);
            }
        }
        let with_fault = |host| (host, Fault::OUTAGES[random.index(Fault::OUTAGES.len())]);
        minority.into_iter().map(with_fault).collect()
    }

    fn check_liveness(&mut self, lasting_faults: &[(Host, Fault)]) {
        let minority: Vec<Host> = lasting_faults.iter().map(|(host, _)| *host).collect();
        let mut majority = self.cluster.hosts();
        majority.retain(|host| !minority.contains(host));

        self.pick_base_delays();
        self.faults.heal(&mut self.cluster, &majority);
        self.cluster.tablets.heal();
        for (victim, fault) in lasting_faults.iter().copied() {
            self.faults.inject(&mut self.cluster, fault, victim, LASTING);
        }

        // A healed nameserver may still have to stop, or to open its port.
        self.cluster.run_until_clear(RECOVERY_LIMIT_MS, |cluster| {
            let absent = majority.iter().find(|host| !cluster.nameservers[host.0].is_running());
            absent.map(|host| format!("{host} is not running"))
        });

        let dies_at = system::now() + self.cluster.random.below(SETTLE_MS);
        let settled_at = system::now() + SETTLE_MS;
        let mut dead_tablet = None;
        let mut faulty_leaders = BTreeSet::new();
        while system::now() < settled_at {
            if dead_tablet.is_none() && system::now() + STEP_MS > dies_at {
                let node = self.cluster.tablets.fail_leader();
                self.cluster.follow_tablet_machine(node);
                dead_tablet = Some(node);
            }
            if system::now() + ELECTION_MS >= settled_at {
                faulty_leaders.extend(self.faulty_leader(&minority));
            }
            self.cluster.step();
        }
        let dead_tablet = dead_tablet.expect("the tablet dies before the majority has settled");

        self.commit_change(&minority, faulty_leaders);
        self.figures.insert("commit ms".into(), system::now() - settled_at);

        let failover_limit_ms = FAILOVER_LIMIT_MS + FAILOVER_SYNCS * self.faults.longest_sync_ms();
        self.cluster.run_until_clear(failover_limit_ms, |cluster| {
            cluster.tablets.failover_blocker(dead_tablet)
        });
        self.figures.insert("failover ms".into(), system::now() - settled_at);
    }

    /// Sends one change to each nameserver, and waits for the first acknowledgment. A member of the majority may be cut
    /// off from a leader that commits through the others.
    fn commit_change(&mut self, minority: &[Host], mut faulty_leaders: BTreeSet<Host>) {
        let sync_ms = self.faults.longest_sync_ms();
        let round_trip_ms = 2 * (self.faults.base_delay_ms + STEP_MS) + sync_ms;
        let healthy_limit_ms = COMMIT_LIMIT_MS + COMMIT_ROUND_TRIPS * round_trip_ms;

        tracing::info!("==== a change must commit now");
        let started_at = system::now();
        let hosts = self.cluster.hosts().into_iter();
        let writes = hosts.map(|host| self.cluster.new_client().write_at(host).boxed());
        let first_write = select_all(writes);
        let first_write = self.cluster.clients.spawn(first_write.map(drop));

        while !first_write.is_finished() {
            faulty_leaders.extend(self.faulty_leader(minority));
            let limit_ms = healthy_limit_ms + FAULTY_LEADER_MS * faulty_leaders.len() as u64;
            if system::now() - started_at > limit_ms {
                report(
                    Violation::Liveness,
                    &format!("no change has committed within {limit_ms} ms"),
                );
            }
            self.cluster.step();
        }
    }

    /// Returns the leader, if it is in the minority and the majority still follows it.
    fn faulty_leader(&self, minority: &[Host]) -> Option<Host> {
        let (leader, _) = self.cluster.leader().filter(|(host, _)| minority.contains(host))?;
        let is_followed = self.cluster.groups().any(|(host, group)| {
            !minority.contains(&host) && group.leader_hint() == leader.endpoint()
        });
        is_followed.then_some(leader)
    }

    fn check_recovery(&mut self) {
        let hosts = self.cluster.hosts();
        self.faults.base_delay_ms = 0;
        self.faults.base_sync_ms.clear();
        self.faults.heal(&mut self.cluster, &hosts);
        self.cluster.tablets.heal();

        let committed = self.cluster.most_advanced().map_or(0, |group| group.store().applied());
        self.cluster.run_until_clear(RECOVERY_LIMIT_MS, |cluster| {
            let lagging = cluster.nameservers.iter().find(|nameserver| {
                nameserver.group().is_none_or(|group| group.store().applied() < committed)
            });
            let lagging =
                lagging.map(|nameserver| format!("{} has not caught up", nameserver.host));
            lagging.or_else(|| cluster.tablets.recovery_blocker())
        });

        self.cluster.await_readiness(RECOVERY_LIMIT_MS);

        // The last listing shows that no acknowledged change is lost.
        let mut client = self.cluster.new_client();
        let read = self.cluster.clients.spawn(async move {
            for host in hosts {
                if client.read(host).await {
                    return true;
                }
            }
            false
        });
        if !self.cluster.complete(read) {
            report(Violation::Liveness, "no nameserver of the recovered group answers a read");
        }
    }

    fn into_figures(self) -> Figures {
        let mut figures = self.figures;
        let history = self.cluster.history.lock();
        figures.insert("acknowledged changes".into(), history.acknowledged_writes);
        figures.insert("listings".into(), history.reads);
        figures.insert("acknowledged rows".into(), self.cluster.tablets.acknowledged_writes());
        figures.insert("elections".into(), self.cluster.oracle.elections() as u64);
        figures.insert("simulated ms".into(), system::now());
        for (fault, count) in &self.faults.counts {
            figures.insert(format!("fault {fault:?}"), *count);
        }
        drop(history);

        // Shutting the runtimes down would only take time.
        std::mem::forget(self.cluster);
        figures
    }
}

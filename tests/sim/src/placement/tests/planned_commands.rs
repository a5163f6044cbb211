//! An operator gives random planned commands to a cluster in which some tablets are down. No partition that accepted
//! writes may stop doing so, unless the operator forces the commands (R22c).

use std::collections::BTreeSet;

use stela_meta_state::command::Command;
use stela_meta_state::job::JobKind;
use stela_meta_state::order::{Order, TableRef};
use stela_meta_state::plan::{Loss, impact, planned_harm, removal_blocker};
use stela_types::ids::{PartitionKey, TabletId};
use stela_types::schema::{OptionChanges, Options};

use super::{Cluster, LARGE, MINUTE, SMALL, Verdict, start, zones};
use crate::placement::cluster::STEP;
use crate::placement::tablet::NEVER;
use crate::placement::topology::one_of;
use crate::random::Random;

const SEEDS: u64 = 150;
const COMMANDS_PER_SEED: usize = 25;

/// The replica counts and options of the tables.
const TABLES: [(u32, &str); 6] = [
    (1, "min_insync=majority"),
    (2, "min_insync=1"),
    (3, "min_insync=2"),
    (3, "min_insync=majority"),
    (3, "min_insync_zones=2"),
    (5, "min_insync=majority"),
];

/// Judges by the true state of the tablets whether a partition accepts writes, or will once its leader is replaced.
fn is_writable(cluster: &Cluster, key: PartitionKey) -> bool {
    let partition = &cluster.state.partitions[&key];
    let options = cluster.state.tables[&key.tid].options;
    let members = partition.in_sync.iter().map(|member| &cluster.tablets[&member.tablet]);
    let running: Vec<_> =
        members.filter(|tablet| tablet.is_up() && !partition.is_held(tablet.id)).collect();
    let zones: BTreeSet<_> = running.iter().map(|tablet| tablet.machine.zone).collect();

    let required = match partition.replicas.iter().filter(|replica| !replica.is_new).count() {
        counted @ 3.. if options.min_insync_majority => counted / 2 + 1,
        _ if options.min_insync_majority => 1,
        _ => options.min_insync as usize,
    };
    let gets_leader = cluster.state.auto_failover() || cluster.tablets[&partition.leader].is_up();
    running.len() >= required && zones.len() >= options.min_insync_zones as usize && gets_leader
}

fn damaged_cluster(random: &mut Random) -> Verdict<Cluster> {
    let mut cluster = start(&zones(&[1, 1, 2, 2, 3, 3]))?;
    // The oracle for moves would blame the operator's own choices on the planner.
    cluster.oracle = None;

    for _ in 0..3 {
        let (replicas, option) = one_of(random, TABLES);
        let mut table = cluster.next_table(2, replicas);
        table.options = Options::parse(&[option]).unwrap();
        let tid = cluster.create_table(table)?.unwrap();
        cluster.fill(tid, one_of(random, [SMALL, LARGE]))?;
    }

    for _ in 0..random.below(3) {
        cluster.disconnect(any_tablet(random), NEVER);
    }
    cluster.run_for(MINUTE / 2)?;
    cluster.configure("auto_failover", random.chance(400))?;
    Ok(cluster)
}

fn any_tablet(random: &mut Random) -> TabletId {
    TabletId(random.between(1, 6) as u32)
}

/// Gives one random command, and checks it as the leading nameserver does.
fn give_command(cluster: &mut Cluster, random: &mut Random, is_forced: bool) -> Verdict {
    let keys: Vec<PartitionKey> = cluster.state.partitions.keys().copied().collect();
    let key = *random.pick(&keys).unwrap();
    let tablet = random.pick(&cluster.state.partitions[&key].replicas).unwrap().tablet;
    let [endpoint, other] = [tablet, any_tablet(random)].map(|id| cluster.state.endpoint(id));
    let table = TableRef::Id(key.tid);
    let pids = vec![key.pid.0];
    let job = |kind| Order::StartJob {
        kind,
        endpoints: vec![endpoint.clone()],
        allow_single_replica: false,
    };
    let observed = cluster.controller.volatile.observed();

    let order = match random.below(11) {
        0 | 1 => Order::DelReplica { table, pids, endpoint },
        2 => Order::AddReplica { table, pids, endpoint: other },
        3 | 4 => Order::Migrate { from: endpoint, table, pids, to: other },
        5 => Order::OfflineEndpoint { endpoint, concurrency: 0 },
        6 => job(JobKind::ScaleIn),
        7 => job(one_of(random, [JobKind::PreUpgrade, JobKind::PostUpgrade])),
        8 | 9 => {
            let changes =
                OptionChanges { replicas: Some(random.between(1, 5) as u32), ..Default::default() };
            let name = cluster.state.tables[&key.tid].name.clone();
            return cluster
                .apply(&[Command::SetTable { db: String::new(), name, changes }])
                .map(drop);
        }
        _ => {
            let harms = impact(&cluster.state, observed, Loss::Stop, &[tablet].into(), |_| true).0;
            if is_forced || harms.into_keys().all(|harm| !harm.is_unsafe()) {
                cluster.disconnect(tablet, NEVER);
            }
            return Ok(());
        }
    };

    let is_refused = removal_blocker(&cluster.state, observed, &order).is_some()
        || (!is_forced && planned_harm(&cluster.state, observed, &order).is_some());
    if is_refused { Ok(()) } else { cluster.apply(&[Command::Order(order)]).map(drop) }
}

/// Returns a description of the first partition that stops accepting writes.
fn find_interruption(seed: u64, is_forced: bool) -> Verdict<Option<String>> {
    let random = &mut Random::new(seed);
    let mut cluster = damaged_cluster(random)?;
    let mut writable = BTreeSet::new();

    for round in 0..COMMANDS_PER_SEED + 20 {
        writable.extend(cluster.state.partitions.keys().filter(|key| is_writable(&cluster, **key)));
        if round < COMMANDS_PER_SEED {
            give_command(&mut cluster, random, is_forced)?;
            cluster.run_controller()?;
        }
        cluster.run_for(STEP * random.below(3) as u32)?;

        if let Some(key) = writable.iter().find(|key| !is_writable(&cluster, **key)) {
            let partition = &cluster.state.partitions[key];
            return Ok(Some(format!(
                "seed {seed}, round {round}: {key} is {partition:?}\n{cluster}"
            )));
        }
    }
    Ok(None)
}

#[test]
fn no_sequence_of_planned_commands_stops_writes() -> Verdict {
    for seed in 0..SEEDS {
        if let Some(interruption) = find_interruption(seed, false)? {
            panic!("{interruption}");
        }
    }
    Ok(())
}

#[test]
fn forced_commands_do_stop_writes() -> Verdict {
    let mut interrupted = 0;
    for seed in 0..10 {
        interrupted += usize::from(find_interruption(seed, true)?.is_some());
    }
    assert!(interrupted >= 5, "only {interrupted} of 10 seeds notice the forced commands");
    Ok(())
}

//! The events that disturb a random cluster.

use std::time::Duration;

use stela_meta_state::job::JobKind;
use stela_meta_state::state::AUTO_BALANCE;
use stela_types::ids::TabletId;

use super::cluster::{Cluster, STEP};
use super::coverage::Counter;
use super::machine::DISK_RESERVE_BYTES;
use super::tablet::{NEVER, Tablet};
use super::topology::{Topology, one_of};
use super::violation::Verdict;
use crate::random::Random;

/// An event that is aimed at a move waits this long for one to start.
const MOVE_WAIT_TIMEOUT: Duration = Duration::from_secs(90);

/// The longest temporary outage. The replicas of a tablet are already being replaced when it returns from it.
const MAX_OUTAGE_STEPS: u64 = 24;

/// A disturbance of the cluster.
#[derive(Clone, Copy, Debug)]
pub enum Event {
    Join,
    Loss,
    OutageDuringMove,
    FullDisk,
    SlowDisk,
    ScaleIn,
    ScaleOut,
    ControllerFailover,
    Cancel,
    AutoBalanceOff,
    NewTable,
}

impl Event {
    pub const ALL: [Self; 11] = [
        Self::Join,
        Self::Loss,
        Self::OutageDuringMove,
        Self::FullDisk,
        Self::SlowDisk,
        Self::ScaleIn,
        Self::ScaleOut,
        Self::ControllerFailover,
        Self::Cancel,
        Self::AutoBalanceOff,
        Self::NewTable,
    ];

    /// Makes the event happen, unless the cluster offers no opportunity for it.
    pub fn inject(
        self,
        cluster: &mut Cluster,
        topology: &Topology,
        random: &mut Random,
    ) -> Verdict {
        cluster.trace(format_args!("event: {self:?}"));

        let counter = match self {
            Self::Join => {
                cluster.add_tablet(topology.additional_machine(cluster, random))?;
                Some(Counter::TabletJoined)
            }
            Self::Loss => lose_tablet(cluster, random),
            Self::OutageDuringMove => interrupt_move(cluster, random)?,
            Self::FullDisk => fill_disk(cluster, random),
            Self::SlowDisk => running_tablet(cluster, random, |_| true).map(|id| {
                cluster.trace(format_args!("the disk of tablet {id} becomes slow"));
                cluster.tablet_mut(id).has_slow_disk = true;
                Counter::DiskSlowed
            }),
            Self::ScaleIn => {
                let id = TabletId(random.between(1, cluster.tablets.len() as u64) as u32);
                cluster.start_job(JobKind::ScaleIn, &[id])?.map(|_| Counter::ScaleIn)
            }
            Self::ScaleOut => {
                if random.chance(700) {
                    cluster.add_tablet(topology.additional_machine(cluster, random))?;
                }
                cluster.start_job(JobKind::ScaleOut, &[])?.map(|_| Counter::ScaleOut)
            }
            Self::ControllerFailover => {
                await_copy(cluster)?;
                cluster.fail_over_controller()?;
                Some(Counter::ControllerFailover)
            }
            Self::Cancel => cancel_move(cluster, random)?,
            Self::AutoBalanceOff => {
                cluster.configure(AUTO_BALANCE, false)?;
                Some(Counter::AutoBalanceOff)
            }
            Self::NewTable => {
                let table = topology.table(cluster, random);
                cluster.create_table(table)?.map(|_| Counter::TablePlacedByPolicy)
            }
        };

        if let Some(counter) = counter {
            cluster.coverage.count(counter);
        }
        Ok(())
    }
}

fn running_tablet(
    cluster: &Cluster,
    random: &mut Random,
    predicate: impl Fn(&Tablet) -> bool,
) -> Option<TabletId> {
    let running = cluster.tablets.values().filter(|tablet| tablet.is_up() && predicate(tablet));
    random.pick(&running.map(|tablet| tablet.id).collect::<Vec<_>>()).copied()
}

/// Runs the cluster until a copy is running, if one starts soon.
fn await_copy(cluster: &mut Cluster) -> Verdict {
    cluster
        .run_until(MOVE_WAIT_TIMEOUT, |cluster| cluster.running_copies().next().is_some())
        .map(drop)
}

/// Destroys a tablet that does not have the only in-sync replica of any partition.
fn lose_tablet(cluster: &mut Cluster, random: &mut Random) -> Option<Counter> {
    let is_redundant = |tablet: &Tablet| {
        cluster.state.partitions.values().all(|partition| {
            let mut members = partition.in_sync.iter().map(|member| member.tablet);
            members.any(|id| id != tablet.id && cluster.tablets[&id].is_up())
        })
    };
    let id = running_tablet(cluster, random, is_redundant)?;

    cluster.trace(format_args!("tablet {id} is lost"));
    cluster.disconnect(id, NEVER);
    Some(Counter::TabletLost)
}

/// Disconnects any tablet of a moving partition for a while: the source, the target or a bystander.
fn interrupt_move(cluster: &mut Cluster, random: &mut Random) -> Verdict<Option<Counter>> {
    await_copy(cluster)?;
    let Some((_, op)) = cluster.running_copies().next() else { return Ok(None) };
    let partition = &cluster.state.partitions[&op.key];
    let victim = running_tablet(cluster, random, |tablet| partition.replica(tablet.id).is_some());
    let Some(id) = victim else { return Ok(None) };

    let duration = STEP * random.between(2, MAX_OUTAGE_STEPS) as u32;
    cluster.trace(format_args!("tablet {id} is disconnected for {duration:?}"));
    cluster.disconnect(id, cluster.now.plus(duration));
    Ok(Some(Counter::OutageDuringMove))
}

/// Fills a disk entirely or nearly, preferably that of a tablet which is receiving a copy.
fn fill_disk(cluster: &mut Cluster, random: &mut Random) -> Option<Counter> {
    let target = cluster.running_copies().find_map(|(_, op)| op.copies_to());
    let id = target.or_else(|| running_tablet(cluster, random, |_| true))?;
    let free = one_of(random, [0, DISK_RESERVE_BYTES * 9 / 8]);
    cluster.trace(format_args!("the disk of tablet {id} fills until {free} bytes are free"));
    cluster.tablet_mut(id).fill_disk(free);
    Some(Counter::DiskFilled)
}

/// Cancels an automatic move in any of its phases.
fn cancel_move(cluster: &mut Cluster, random: &mut Random) -> Verdict<Option<Counter>> {
    await_copy(cluster)?;
    cluster.run_for(STEP * random.below(2) as u32)?;
    let Some((id, _)) = cluster.running_copies().find(|(_, op)| op.maintains) else {
        return Ok(None);
    };
    cluster.cancel_move(id)?;
    Ok(Some(Counter::MoveCanceled))
}

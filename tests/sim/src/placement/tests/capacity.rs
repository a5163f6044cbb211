//! Scenarios about tablets with too little memory or disk space.

use stela_meta_state::state::AUTO_BALANCE;

use super::*;
use crate::placement::cluster::STEP;
use crate::placement::machine::{DISK_RESERVE_BYTES, GIB};

fn with_memory(memory_limit: u64, host: u32) -> Machine {
    Machine { memory_limit, ..Machine::new(NO_ZONE, host) }
}

#[test]
fn small_new_tablet_gets_only_its_share() -> Verdict {
    for uses_job in [false, true] {
        let mut cluster = start(&[1, 2, 3].map(|host| with_memory(2 * GIB, host)))?;
        cluster.add_table(24, 2, SMALL)?;
        let small = cluster.add_tablet(with_memory(512 * MIB, 4))?;
        if uses_job {
            cluster.complete_job(JobKind::ScaleOut, &[])?;
        }
        cluster.settle()?;
        // The tablet has a thirteenth of the memory, and 8 of the 48 replicas would fill it.
        assert!((2..=4).contains(&cluster.tablets[&small].replicas.len()), "{cluster}");
    }
    Ok(())
}

#[test]
fn follower_with_a_full_disk_does_not_take_over() -> Verdict {
    let mut cluster = start(&hosts(2))?;
    let key = PartitionKey::new(cluster.add_table_on(&[1, 2], 1, SMALL)?.0, 0);
    cluster.tablet_mut(TabletId(2)).fill_disk(0);
    cluster.settle()?;
    let partition = &cluster.state.partitions[&key];
    assert_eq!((partition.leader, partition.epoch.0), (TabletId(1), 1), "{cluster}");
    assert!(partition.member(TabletId(2)).is_none(), "{cluster}");
    Ok(())
}

#[test]
fn move_to_a_disk_that_fills_fails_immediately_and_blocks_no_job() -> Verdict {
    let mut cluster = start(&hosts(3))?;
    cluster.add_table(12, 2, LARGE)?;
    let before = cluster.placement();

    let target = cluster.add_tablet(Machine::new(NO_ZONE, 4))?;
    cluster.run_until_copying()?;
    cluster.step()?;
    let copies: Vec<_> = cluster.running_copies().map(|(id, _)| id).collect();
    assert!(!copies.is_empty(), "{cluster}");

    cluster.tablet_mut(target).fill_disk(0);
    cluster.step()?;
    assert!(copies.iter().all(|id| cluster.state.ops[id].status == OpStatus::Failed), "{cluster}");
    assert_eq!(cluster.placement(), before);

    // The full disk must not block later jobs.
    cluster.complete_job(JobKind::PreUpgrade, &[TabletId(1)])?;
    cluster.complete_job(JobKind::PostUpgrade, &[TabletId(1)])?;
    cluster.complete_job(JobKind::ScaleIn, &[TabletId(1)])?;
    cluster.settle()?;
    assert!(cluster.tablets[&target].replicas.is_empty(), "{cluster}");
    Ok(())
}

#[test]
fn tablet_that_runs_out_of_space_gives_up_its_leaders_and_then_replicas() -> Verdict {
    let mut cluster = start(&hosts(4))?;
    let tid = cluster.add_table(12, 2, SMALL)?;
    let low = TabletId(1);
    let before = cluster.placement();
    assert!(cluster.leaders(tid).contains_key(&low));
    cluster.tablet_mut(low).fill_disk(DISK_RESERVE_BYTES * 9 / 8);
    cluster.run_for(2 * STEP)?;
    assert!(!cluster.leaders(tid).contains_key(&low), "{cluster}");
    assert_eq!(cluster.placement(), before, "the shortage may still be temporary");
    cluster.settle()?;
    assert!(!cluster.tablets[&low].is_low_on_space(), "{cluster}");
    Ok(())
}

#[test]
fn new_controller_starts_no_copy_before_it_knows_the_sizes() -> Verdict {
    let mut machines = hosts(3);
    machines.push(with_memory(32 * MIB, 4));
    let mut cluster = start(&machines)?;
    cluster.configure(AUTO_BALANCE, false)?;
    cluster.add_table_on(&[1, 2], 12, SMALL)?;
    assert!(cluster.start_job(JobKind::ScaleIn, &[TabletId(2)])?.is_some());
    cluster.fail_over_controller()?;
    cluster.settle()?;
    assert_eq!(cluster.replica_counts(), [(TabletId(1), 12), (TabletId(3), 12)].into());
    Ok(())
}

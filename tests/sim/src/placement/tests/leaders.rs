//! Scenarios about the placement of leaders.

use stela_meta_state::state::{AUTO_BALANCE, LEADERS_TOGETHER};

use super::*;
use crate::placement::cluster::STEP;

/// A tablet sheds leaders at this load.
const OVERLOAD_PERCENT: u32 = 70;

fn highest_load(cluster: &Cluster) -> u32 {
    cluster.tablets.values().map(|tablet| tablet.load_percent()).max().unwrap()
}

#[test]
fn leaders_together_gathers_leaders_and_sheds_them_under_load() -> Verdict {
    let mut cluster = start(&hosts(3))?;
    let tid = cluster.add_table(12, 3, SMALL)?;
    assert_eq!(cluster.leaders(tid).len(), 3);
    cluster.configure(LEADERS_TOGETHER, true)?;
    cluster.settle()?;
    assert_eq!(cluster.leaders(tid).len(), 1, "{cluster}");

    // One tablet would be at 90%.
    cluster.fill(tid, Workload { millicores: 300, ..SMALL })?;
    cluster.settle()?;
    assert!(highest_load(&cluster) < OVERLOAD_PERCENT, "{cluster}");

    cluster.fill(tid, SMALL)?;
    cluster.settle()?;
    assert_eq!(cluster.leaders(tid).len(), 1, "{cluster}");
    Ok(())
}

#[test]
fn overloaded_tablet_sheds_busy_leaders_although_their_counts_are_even() -> Verdict {
    let mut cluster = start(&hosts(3))?;
    cluster.add_table(12, 3, SMALL)?;
    let led = cluster.state.partitions.iter().filter(|(_, p)| p.leader == TabletId(1));
    for key in led.map(|(key, _)| *key).collect::<Vec<_>>() {
        cluster.set_workload(key, Workload { millicores: 800, ..SMALL });
    }
    cluster.run_for(2 * STEP)?;
    assert_eq!(highest_load(&cluster), 80, "{cluster}");
    cluster.settle()?;
    assert!(highest_load(&cluster) < OVERLOAD_PERCENT, "{cluster}");
    Ok(())
}

#[test]
fn tablet_that_leads_everything_gives_up_its_leaders_if_its_disk_is_slow() -> Verdict {
    let mut cluster = start(&hosts(3))?;
    cluster.configure(LEADERS_TOGETHER, true)?;
    let tid = cluster.add_table_on(&[1, 2, 3], 8, SMALL)?;
    let slow = TabletId(1);
    cluster.tablet_mut(slow).has_slow_disk = true;
    cluster.step()?;
    assert!(!cluster.leaders(tid).contains_key(&slow), "{cluster}");
    cluster.settle()?;
    assert!(!cluster.leaders(tid).contains_key(&slow), "{cluster}");
    Ok(())
}

/// Returns three tablets with three tables.
fn cluster_with_three_tables(level: Level) -> Verdict<Cluster> {
    let mut cluster = start_at(level, &hosts(3))?;
    for replicas in [2, 3, 2] {
        cluster.add_table(12, replicas, SMALL)?;
    }
    Ok(cluster)
}

fn assert_new_tablet_leads_every_table(mut cluster: Cluster) -> Verdict {
    let new = cluster.add_tablet(Machine::new(NO_ZONE, 4))?;
    cluster.settle()?;
    for tid in cluster.state.tables.keys() {
        let led = cluster.leaders(*tid).get(&new).copied().unwrap_or(0);
        assert!((2..=4).contains(&led), "the new tablet leads {led} of table {tid} {cluster}");
    }
    Ok(())
}

#[test]
fn new_tablet_leads_partitions_of_every_table() -> Verdict {
    assert_new_tablet_leads_every_table(cluster_with_three_tables(Level::KNOWN)?)
}

#[test]
fn new_tablet_leads_partitions_of_every_table_after_a_rolling_upgrade() -> Verdict {
    for level in [Level(2), Level(3)] {
        let mut cluster = cluster_with_three_tables(level)?;
        for id in [1, 2, 3].map(TabletId) {
            cluster.complete_job(JobKind::PreUpgrade, &[id])?;
            cluster.restart(id)?;
            cluster.complete_job(JobKind::PostUpgrade, &[id])?;
        }
        cluster.execute(Command::SetLevel { level: Level::KNOWN })?;
        assert_new_tablet_leads_every_table(cluster)?;
    }
    Ok(())
}

#[test]
fn tablet_in_pre_upgrade_gets_no_leaders() -> Verdict {
    let mut cluster = start(&hosts(3))?;
    let old = cluster.add_table(12, 2, SMALL)?;
    let upgrading = TabletId(1);
    cluster.complete_job(JobKind::PreUpgrade, &[upgrading])?;
    let new = cluster.add_table(12, 2, SMALL)?;
    let leads = |c: &Cluster| [old, new].iter().any(|tid| c.leaders(*tid).contains_key(&upgrading));
    assert!(!cluster.run_until(10 * MINUTE, leads)?, "{cluster}");
    cluster.complete_job(JobKind::PostUpgrade, &[upgrading])?;
    cluster.settle()?;
    assert!(cluster.leaders(new).contains_key(&upgrading), "{cluster}");
    Ok(())
}

#[test]
fn nothing_moves_with_auto_balance_off() -> Verdict {
    let mut cluster = start(&hosts(3))?;
    cluster.configure(AUTO_BALANCE, false)?;
    let tid = cluster.add_table(12, 2, SMALL)?;
    cluster.disconnect(TabletId(1), cluster.now.plus(6 * STEP));
    cluster.run_for(MINUTE)?;
    let before = (cluster.leaders(tid), cluster.placement());
    assert_eq!(before.0.len(), 2, "the failover has moved the leaders {cluster}");
    cluster.add_tablet(Machine::new(NO_ZONE, 4))?;
    cluster.settle()?;
    assert_eq!((cluster.leaders(tid), cluster.placement()), before);

    cluster.configure(AUTO_BALANCE, true)?;
    cluster.settle()?;
    assert_eq!(cluster.leaders(tid).len(), 4, "{cluster}");
    Ok(())
}

#[test]
fn leaders_move_into_the_leader_zone_even_if_it_had_no_replicas() -> Verdict {
    let mut cluster = start(&zones(&[1, 2, 3, 3]))?;
    let tid = cluster.add_table_on(&[1, 2], 8, SMALL)?;
    cluster.prefer_leaders_in(tid, 3)?;
    cluster.settle()?;
    assert_eq!(cluster.leaders(tid).into_keys().collect::<Vec<_>>(), [3, 4].map(TabletId));
    Ok(())
}

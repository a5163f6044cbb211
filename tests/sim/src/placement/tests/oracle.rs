//! Shows that the oracle detects bad moves and bad outcomes.

use stela_meta_state::command::Work;
use stela_meta_state::op::OpKind;
use stela_meta_state::order::{Order, TableRef};
use stela_meta_state::state::AUTO_BALANCE;

use super::*;
use crate::placement::machine::DISK_RESERVE_BYTES;
use crate::placement::oracle::{check_drained, check_new_table, check_outcome};
use crate::placement::tablet::NEVER;
use crate::placement::violation::Invariant;

fn violated<T>(verdict: Verdict<T>) -> Option<Invariant> {
    verdict.err().map(|violation| violation.invariant)
}

/// Returns a cluster with one partition on tablets 1 and 2, in which the controller moves nothing.
fn manual_cluster(machines: &[Machine]) -> Verdict<Cluster> {
    let mut cluster = start(machines)?;
    cluster.configure("auto_failover", false)?;
    cluster.add_table_on(&[1, 2], 1, SMALL)?;
    Ok(cluster)
}

/// Orders the replica on tablet 2 to move to tablet 3, which an operator may do regardless of the policy.
fn migrate(cluster: &mut Cluster) -> Verdict {
    let [from, to] = [2, 3].map(|id| cluster.tablets[&TabletId(id)].endpoint.clone());
    let order = Order::Migrate { from, table: TableRef::Id(TableId(1)), pids: vec![0], to };
    cluster.execute(Command::Order(order)).map(drop)
}

#[test]
fn move_that_lowers_the_fault_tolerance_is_detected() -> Verdict {
    let lowers = Some(Invariant::KeepsFaultTolerance);
    let same_host = [1, 2, 1].map(|host| Machine::new(NO_ZONE, host)).to_vec();
    let cases = [(zones(&[1, 2, 1]), lowers), (same_host, lowers), (zones(&[1, 2, 3]), None)];
    for (machines, expected) in cases {
        let mut cluster = manual_cluster(&machines)?;
        migrate(&mut cluster)?;
        assert_eq!(violated(cluster.run_for(MINUTE)), expected, "{cluster}");
        assert!(cluster.replica_counts().contains_key(&TabletId(3)), "{cluster}");
    }
    Ok(())
}

#[test]
fn copy_that_does_not_fit_is_detected() -> Verdict {
    let large = Machine::new(NO_ZONE, 3);
    let little_memory = Machine { memory_limit: SMALL.memory, ..large };
    let little_disk = Machine { disk_capacity: DISK_RESERVE_BYTES + SMALL.disk * 3 / 4, ..large };
    for target in [little_memory, little_disk] {
        let mut cluster = manual_cluster(&[hosts(2), vec![target]].concat())?;
        migrate(&mut cluster)?;
        assert_eq!(violated(cluster.step()), Some(Invariant::CopiesFit));
    }
    Ok(())
}

#[test]
fn balancing_with_auto_balance_off_is_detected() -> Verdict {
    let mut cluster = start(&hosts(2))?;
    cluster.configure(AUTO_BALANCE, false)?;
    let key = PartitionKey::new(cluster.add_table_on(&[1, 2], 1, SMALL)?.0, 0);
    let kind = OpKind::ChangeLeader;
    let tablet = TabletId(2);
    let maintain = Command::Maintain { work: vec![Work { kind, key, tablet, to: Some(tablet) }] };
    assert_eq!(violated(cluster.execute(maintain)), Some(Invariant::RespectsAutoBalance));
    Ok(())
}

#[test]
fn move_after_convergence_is_detected() -> Verdict {
    let mut cluster = manual_cluster(&hosts(3))?;
    cluster.settle()?;
    migrate(&mut cluster)?;
    assert_eq!(violated(cluster.check_outcome_and_stillness()), Some(Invariant::StaysStill));
    Ok(())
}

#[test]
fn move_that_never_ends_is_detected() -> Verdict {
    let mut cluster = manual_cluster(&hosts(3))?;
    migrate(&mut cluster)?;
    cluster.step()?;
    cluster.tablet_mut(TabletId(3)).fill_disk(0);
    assert_eq!(violated(cluster.converge()), Some(Invariant::Converges));
    Ok(())
}

#[test]
fn missed_repairs_are_detected() -> Verdict {
    let cluster = manual_cluster(&zones(&[1, 1, 2]))?;
    assert_eq!(violated(check_outcome(&cluster)), Some(Invariant::SpreadsReplicas));
    assert_eq!(violated(check_new_table(&cluster, TableId(1))), Some(Invariant::SpreadsReplicas));
    assert_eq!(violated(check_drained(&cluster, &[TabletId(2)])), Some(Invariant::DrainsTablets));

    let mut cluster = manual_cluster(&hosts(3))?;
    cluster.disconnect(TabletId(2), NEVER);
    cluster.run_for(MINUTE)?;
    assert_eq!(violated(check_outcome(&cluster)), Some(Invariant::ReplacesLostReplicas));

    for zone in [2, 3] {
        let mut cluster = manual_cluster(&zones(&[1, 2, 3]))?;
        cluster.prefer_leaders_in(TableId(1), zone)?;
        assert_eq!(violated(check_outcome(&cluster)), Some(Invariant::HonorsLeaderZone));
    }
    Ok(())
}

#[test]
fn missed_relief_is_detected() -> Verdict {
    let mut cluster = manual_cluster(&hosts(3))?;
    cluster.tablet_mut(TabletId(1)).has_slow_disk = true;
    assert_eq!(violated(check_outcome(&cluster)), Some(Invariant::RelievesLeaders));

    let mut cluster = manual_cluster(&hosts(3))?;
    cluster.tablet_mut(TabletId(2)).fill_disk(DISK_RESERVE_BYTES);
    assert_eq!(violated(check_outcome(&cluster)), Some(Invariant::RelievesSpace));
    Ok(())
}

#[test]
fn imbalance_is_detected() -> Verdict {
    for (tablets, expected) in [(2, Invariant::BalancesLeaders), (3, Invariant::BalancesBytes)] {
        let mut cluster = start(&hosts(tablets))?;
        cluster.add_table_on(&[1, 2], 4, SMALL)?;
        assert_eq!(violated(check_outcome(&cluster)), Some(expected));
    }
    Ok(())
}

//! Scenarios about failure domains.

use stela_meta_state::state::AUTO_BALANCE;

use super::*;
use crate::placement::tablet::NEVER;

/// Returns two machines on each of three hosts.
fn shared_hosts() -> [Machine; 6] {
    [1, 1, 2, 2, 3, 3].map(|host| Machine::new(NO_ZONE, host))
}

#[test]
fn new_table_uses_distinct_hosts_and_needs_no_move() -> Verdict {
    let named = shared_hosts().map(|machine| Machine { names_host: true, ..machine });
    for machines in [shared_hosts(), named] {
        let mut cluster = start(&machines)?;
        cluster.add_table(12, 2, SMALL)?;
        assert_eq!(cluster.min_domains(|machine| machine.host), 2, "{cluster}");
        let created = cluster.placement();
        cluster.settle()?;
        assert_eq!(cluster.placement(), created);
    }
    Ok(())
}

#[test]
fn replicas_that_share_a_host_are_separated() -> Verdict {
    let mut cluster = start(&shared_hosts())?;
    cluster.add_table_on(&[1, 2], 12, SMALL)?;
    cluster.settle()?;
    assert_eq!(cluster.min_domains(|machine| machine.host), 2, "{cluster}");
    Ok(())
}

#[test]
fn replicas_that_share_a_zone_are_separated_even_if_that_unbalances_the_tablets() -> Verdict {
    let mut cluster = start(&zones(&[1, 1, 1, 1, 2, 3]))?;
    cluster.add_table_on(&[1, 2, 3], 8, SMALL)?;
    cluster.settle()?;
    assert_eq!(cluster.min_domains(|machine| machine.zone), 3, "{cluster}");
    Ok(())
}

#[test]
fn cluster_on_one_machine_is_balanced_by_count() -> Verdict {
    let mut cluster = start(&[Machine::new(NO_ZONE, 1); 4])?;
    cluster.add_table_on(&[1, 2], 8, Workload::default())?;
    cluster.settle()?;
    assert_eq!(cluster.replica_counts().into_values().collect::<Vec<_>>(), [4; 4], "{cluster}");
    Ok(())
}

#[test]
fn lost_tablet_is_replaced_in_its_zone_even_with_auto_balance_off() -> Verdict {
    let mut cluster = start(&zones(&[1, 1, 2, 2, 3, 3]))?;
    cluster.configure(AUTO_BALANCE, false)?;
    cluster.add_table(12, 3, SMALL)?;
    cluster.disconnect(TabletId(1), NEVER);
    cluster.settle()?;
    assert!(!cluster.replica_counts().contains_key(&TabletId(1)), "{cluster}");
    assert_eq!(cluster.min_domains(|machine| machine.zone), 3, "{cluster}");
    Ok(())
}

#[test]
fn zone_that_returns_during_its_replacement_keeps_its_replicas() -> Verdict {
    let mut cluster = start(&zones(&[1, 2, 2, 3, 3]))?;
    cluster.add_table(2, 3, LARGE)?;
    cluster.disconnect(TabletId(1), NEVER);
    cluster.run_until_copying()?;
    cluster.tablet_mut(TabletId(1)).down_until = Some(cluster.now);
    cluster.settle()?;
    assert_eq!(cluster.min_domains(|machine| machine.zone), 3, "{cluster}");
    Ok(())
}

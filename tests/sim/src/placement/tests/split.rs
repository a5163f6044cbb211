//! Splits let a table spread over tablets that it could not use before.

use stela_meta_state::command::Command;
use stela_meta_state::job::JobKind;
use stela_types::schema::OptionChanges;

use super::{LARGE, MINUTE, hosts, start};
use crate::placement::violation::Verdict;

#[test]
fn an_oversized_table_splits_until_it_fits_and_then_spreads_over_new_tablets() -> Verdict {
    let machines = hosts(6);
    let mut cluster = start(&machines[..3])?;
    let tid = cluster.add_table(1, 3, LARGE)?;
    let name = cluster.state.tables[&tid].name.clone();
    let changes = OptionChanges { split_size_mb: Some(600), ..OptionChanges::default() };
    cluster.execute(Command::SetTable { db: String::new(), name, changes })?;

    assert!(cluster.run_until(MINUTE, |cluster| cluster.state.partitions.len() == 3)?, "{cluster}");
    cluster.fail_over_controller()?;
    cluster.settle()?;
    assert_eq!(cluster.state.partitions.len(), 8, "{cluster}");

    for machine in &machines[3..] {
        cluster.add_tablet(*machine)?;
    }
    cluster.complete_job(JobKind::ScaleOut, &[])?;
    assert!(cluster.tablets.values().all(|tablet| tablet.replicas.len() == 4), "{cluster}");
    cluster.settle()
}

//! Which messages of the nameserver may be applied with pauses.

use super::*;
use crate::directives::{DrainOrder, DropOrder};
use crate::pacing::paced_replicas;

#[tokio::test]
async fn a_message_that_also_changes_a_hosted_table_is_not_paced() {
    let dir = tempfile::tempdir().unwrap();
    let run = Running::on(Disk::real(), dir.path());
    run.lead(KEY, 1).await;
    let hosted = Arc::new(run.node.control().tables[&KEY.tid].table.clone());
    let dropping = || NameserverUpdate {
        drops: vec![DropOrder { tid: KEY.tid, created_index: hosted.created_index }],
        ..NameserverUpdate::default()
    };
    assert_eq!(paced_replicas(&run.node, &dropping()), 1);

    let with_definition = NameserverUpdate { tables: vec![hosted.clone()], ..dropping() };
    assert_eq!(paced_replicas(&run.node, &with_definition), 0);

    let drain = DrainOrder { key: KEY, epoch: Epoch(1), timeout: Duration::from_secs(1) };
    let with_drain = NameserverUpdate { drains: vec![drain], ..dropping() };
    assert_eq!(paced_replicas(&run.node, &with_drain), 0);
}

//! Which messages of the nameserver may be applied with pauses.

use std::sync::atomic::Ordering;

use stela_proto::heartbeat::HeartbeatDown;

use super::*;
use crate::nameserver::decisions::DecisionQueue;
use crate::nameserver::directives::{DrainOrder, DropOrder};
use crate::nameserver::pacing::{max_duration, paced_replicas};

#[tokio::test]
async fn a_message_that_also_changes_a_hosted_table_is_not_paced() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    running.lead(KEY, 1).await;
    let hosted = Arc::new(running.node.control().tables[&KEY.tid].table.clone());
    let dropping = || NameserverUpdate {
        drops: vec![DropOrder { tid: KEY.tid, created_index: hosted.created_index }],
        ..NameserverUpdate::default()
    };
    assert_eq!(paced_replicas(&running.node, &dropping()), 1);

    let with_definition = NameserverUpdate { tables: vec![hosted.clone()], ..dropping() };
    assert_eq!(paced_replicas(&running.node, &with_definition), 0);

    let drain = DrainOrder { key: KEY, epoch: Epoch(1), timeout: Duration::from_secs(1) };
    let with_drain = NameserverUpdate { drains: vec![drain], ..dropping() };
    assert_eq!(paced_replicas(&running.node, &with_drain), 0);
}

#[test]
fn only_the_creation_of_large_tables_may_take_longer_than_a_second() {
    let view = |&(partitions, epoch): &(u32, u64)| {
        let view = View {
            key: KEY,
            epoch: Epoch(epoch),
            version: Version(1),
            leader: ME,
            leader_incarnation: Incarnation(1),
            in_sync: Vec::new(),
            replicas: vec![ME],
            last_unclean: Epoch(0),
            uncleans: 0,
            surrendered: None,
            held: Vec::new(),
            zones: Vec::new(),
            eligibility: Default::default(),
            split_points: Vec::new(),
            new_replicas: 0,
        };
        (Arc::new(Table::new("t", partitions, 1)), view)
    };
    let max_ms = |views: &[(u32, u64)]| {
        let views = views.iter().map(view).collect();
        max_duration(&NameserverUpdate { views, ..NameserverUpdate::default() }).as_millis()
    };

    assert_eq!(max_ms(&[(800, 1)]), 1000);
    assert_eq!(max_ms(&[(1600, 1)]), 2000);
    assert_eq!(max_ms(&[(6000, 1)]), 2500);
    assert_eq!(max_ms(&[(6000, 2)]), 1000);
    assert_eq!(max_ms(&[(6000, 1), (8, 1)]), 1000);
    assert_eq!(max_ms(&[]), 1000);
}

#[tokio::test]
async fn pauses_end_while_a_decision_waits_but_not_for_a_lease() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    let must_hurry = || running.applier.decisions_waiting.load(Ordering::Relaxed);
    let decision = || HeartbeatDown { views: vec![Default::default()], ..HeartbeatDown::default() };
    let mut queue = DecisionQueue::default();

    queue.add(&running.applier, decision(), NameserverUpdate::default());
    queue.add(&running.applier, HeartbeatDown::default(), NameserverUpdate::default());
    assert!(!must_hurry());

    queue.add(&running.applier, decision(), NameserverUpdate::default());
    assert!(must_hurry());

    // Once the first two messages are applied, the decision itself is in progress.
    assert!(queue.next(&running.applier).await.is_ok());
    assert!(must_hurry());
    assert!(queue.next(&running.applier).await.is_ok());
    assert!(!must_hurry());

    queue.discard_and_wait(&running.applier).await;
    assert!(must_hurry(), "the next nameserver may have decisions");
}

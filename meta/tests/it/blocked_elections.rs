//! Tests of partitions that cannot elect a leader immediately: which replicas they wait for, which one is finally
//! elected, and whether other nameservers can reach a tablet.

use std::collections::BTreeSet;

use stela_meta::Committed;
use stela_meta::RaftConfig;
use stela_meta_state::command::{Command, Register};
use stela_meta_state::reply::Reply;
use stela_proto::nameserver as pb;
use stela_proto::nameserver::nameserver_client::NameserverClient;
use stela_test_support::{ClosedPort, FakeTablet};
use stela_types::ids::{Incarnation, TabletId};
use stela_types::schema::{Options, Sync, Table};

use crate::control::{Cluster, table};
use crate::nodes::{Nodes, until};

/// A controller that cannot connect to a tablet asks the other nameservers whether they can (R43).
#[test]
fn r43_another_nameserver_reports_whether_it_reaches_a_tablet() {
    let nodes = Nodes::ready(3, RaftConfig::default());
    let mut tablet =
        FakeTablet::start(&nodes.configs.iter().map(|c| c.endpoint.clone()).collect::<Vec<_>>());
    let leader = nodes.node(nodes.leader());

    let register = |endpoint: &str, run| {
        let register = Register {
            endpoint: endpoint.into(),
            starts: vec![Incarnation(run)],
            ..Default::default()
        };
        match leader.propose(Command::Register(register)).unwrap() {
            Committed { reply: Reply::Registered(id), index } => (id, index),
            other => panic!("{other:?}"),
        }
    };

    let (reachable, _) = register(&tablet.endpoint, tablet.incarnation);
    let closed = ClosedPort::reserve();
    let (unreachable, index) = register(&closed.endpoint, 7);
    until("all nameservers know both tablets", || {
        (0..3).all(|n| nodes.node(n).group.store().read(|state| state.applied) >= index)
    });

    let reached = |tablets: &[TabletId]| {
        let tablets: BTreeSet<TabletId> = tablets.iter().copied().collect();
        leader.run(leader.group.reached_by_another(&tablets))
    };
    assert_eq!(reached(&[reachable, unreachable]), Some(true));
    assert_eq!(reached(&[unreachable, TabletId(99)]), Some(false));

    tablet.kill();
    until("the tablet's port is closed", || reached(&[reachable]) == Some(false));
}

/// A single nameserver has no peer to ask whether a tablet is reachable (R43).
#[test]
fn r43_single_nameserver_gets_no_reachability_report() {
    let nodes = Nodes::ready(1, RaftConfig::default());
    let alone = nodes.node(0);
    assert_eq!(alone.run(alone.group.reached_by_another(&[TabletId(1)].into())), None);
}

#[test]
fn leaderless_partition_reports_the_replicas_it_waits_for() {
    let mut cluster = Cluster::start(1, 2);
    cluster.create("t", 1, 2);
    assert_eq!(cluster.show_partitions("t")[0].waits, "");

    cluster.tablets.iter_mut().for_each(FakeTablet::kill);
    let waits = |cluster: &Cluster| cluster.show_partitions("t")[0].waits.clone();
    // The partition waits for both replicas, or only for the second if that one was elected between the two kills.
    until("the partition waits for all eligible replicas", || {
        let row = cluster.show_partitions("t").remove(0);
        let mut may_lead = row.replicas.iter().filter(|replica| replica.in_sync);
        row.waits.starts_with("waits for ")
            && may_lead.all(|replica| row.waits.contains(&replica.endpoint))
    });
    let shown = cluster.block_on(cluster.client.admin().candidates("db", "t", 0)).unwrap();
    assert_eq!(shown.waits, waits(&cluster));

    cluster.tablets.iter_mut().for_each(FakeTablet::restart);
    until("the partition is served again", || cluster.show_partitions("t")[0].serving);
    assert_eq!(waits(&cluster), "");
}

/// After all replicas lose power, the election waits for all of them, so that the longest log wins (H17).
#[test]
fn h17_election_after_total_power_loss_waits_for_all_replicas() {
    let mut cluster = Cluster::start(1, 3);
    let options = Options { sync: Sync::Interval(100), ..Options::default() };
    cluster.create_table(&Table { options, ..table("t", 1, 3) });

    // The tablets are killed one by one, so disable failover. A replica elected in between would be alone in the
    // in-sync set and would not wait for the others.
    let admin = cluster.client.admin();
    cluster.block_on(admin.conf_set("auto_failover", "false")).unwrap();
    cluster.tablets.iter_mut().for_each(FakeTablet::kill);
    until("all are offline", || cluster.tablets.iter().all(|t| !cluster.is_healthy(&t.endpoint)));
    cluster.block_on(admin.conf_set("auto_failover", "true")).unwrap();

    for tablet in &mut cluster.tablets[..2] {
        tablet.restart_after_power_cut();
    }
    let last = cluster.tablets[2].endpoint.clone();
    let row = |cluster: &Cluster| cluster.show_partitions("t").remove(0);
    until("the partition waits for the third tablet", || {
        row(&cluster).waits == format!("waits for {last}")
    });
    assert!(!row(&cluster).serving);

    cluster.tablets[2].restart_after_power_cut();
    until("the partition is served", || row(&cluster).serving);
    assert_eq!(row(&cluster).replicas.iter().filter(|replica| replica.in_sync).count(), 1);
    let ops = cluster.block_on(cluster.client.admin().show_op_status("db", "", None)).unwrap().ops;
    let reason = &ops.last().unwrap().why;
    assert!(reason.starts_with("tail may be lost: ") && reason.contains(&last), "{reason}");
}

/// A stuck replica with the longest log must not be elected over and over (H16).
#[test]
fn h16_leader_that_never_starts_serving_is_replaced() {
    let mut cluster = Cluster::start(1, 3);
    let tid = cluster.create("t", 1, 3);
    let leader = cluster.leader_of(&cluster.show_partitions("t")[0]);
    let [stuck, working] = [1, 2].map(|n| (leader + n) % 3);

    {
        let mut state = cluster.tablets[stuck].state.lock();
        state.stuck = true;
        state.offsets.insert((tid, 0), (100, 1));
    }
    let shown = |cluster: &Cluster| cluster.show_partitions("t").remove(0);
    until("the stuck replica reports the longest log", || {
        shown(&cluster).replicas.iter().any(|replica| replica.offset == 100)
    });

    cluster.tablets[leader].kill();
    until("the working replica serves", || {
        let row = shown(&cluster);
        row.serving && cluster.leader_of(&row) == working
    });
    assert_eq!(shown(&cluster).epoch, 3, "the stuck replica was elected first");
}

/// A replica is removed only while its leader serves. Every nameserver enforces this, although only the leading one
/// receives the tablets' reports (R45).
#[test]
fn r45_a_replica_is_not_removed_while_its_leader_does_not_serve() {
    let cluster = Cluster::start(3, 2);
    let tid = cluster.create("t", 1, 2);
    let admin = cluster.client.admin();
    cluster.block_on(admin.conf_set("auto_failover", "false")).unwrap();
    let row = cluster.show_partitions("t").remove(0);
    let leader = cluster.leader_of(&row);
    let follower = cluster.tablets[1 - leader].endpoint.clone();

    cluster.tablets[leader].state.lock().stuck = true;
    until("the leader stops serving", || !cluster.show_partitions("t")[0].serving);
    let delete = async |endpoint: &str| {
        let mut nameserver_client =
            NameserverClient::connect(format!("http://{endpoint}")).await.unwrap();
        let table = Some(pb::TableName { tid, ..Default::default() });
        let request = pb::ReplicasRequest {
            table,
            pids: vec![0],
            endpoint: follower.clone(),
            request: Some(pb::RequestId { client: 77, seq: 1 }),
            force: false,
        };
        nameserver_client.del_replica(request).await.unwrap().into_inner().status.unwrap()
    };

    for nameserver in &cluster.nameservers {
        let refused = cluster.block_on(delete(&nameserver.endpoint));
        assert!(refused.msg.contains("does not serve yet"), "{refused:?}");
    }
    assert_eq!(cluster.show_partitions("t")[0].replicas.len(), 2);

    cluster.tablets[leader].state.lock().stuck = false;
    assert_eq!(cluster.block_on(delete(&cluster.nameservers[0].endpoint)).msg, "ok");
    assert_eq!(cluster.show_partitions("t")[0].replicas.len(), 1);

    // A retry of the request gets the original response, whatever the leader's state is now.
    cluster.tablets[leader].state.lock().stuck = true;
    until("the leader stops serving", || !cluster.show_partitions("t")[0].serving);
    assert_eq!(cluster.block_on(delete(&cluster.nameservers[2].endpoint)).msg, "ok");
}

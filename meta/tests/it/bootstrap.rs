//! Tests of bootstrapping a Raft group, and of starting a nameserver with an empty directory when the group already
//! exists.

use std::time::Duration;

use stela_meta::{Config, RaftConfig};
use stela_meta_state::reply::Reply;
use stela_types::ids::NodeId;

use crate::nodes::{Nodes, create_database, until};

#[test]
fn single_member_group_serves_immediately_and_survives_restarts() {
    let mut nodes = Nodes::ready(1, RaftConfig::default());
    assert_eq!(nodes.node(0).propose(create_database("a")).unwrap().reply, Reply::Done);

    // A background task stores the name, so a request may be applied before it.
    let name = || nodes.node(0).group.store().read(|s| s.cluster.clone());
    until("the cluster has a name", || !name().is_empty());
    assert_eq!(name(), "test");

    nodes.kill(0);
    nodes.start_all();
    assert_eq!(nodes.node(0).databases(), ["a"]);
    assert_eq!(nodes.node(0).propose(create_database("b")).unwrap().reply, Reply::Done);

    nodes.stop(0);
    // Once a directory belongs to a Raft group, `--bootstrap` makes no difference.
    nodes.configs[0].bootstrap = false;
    nodes.start_all();
    assert_eq!(nodes.node(0).databases(), ["a", "b"]);
}

#[test]
fn members_bootstrap_in_any_order_and_report_the_missing_one() {
    let mut nodes = Nodes::new(3, RaftConfig::default());
    nodes.start(2);
    nodes.start(0);
    let missing = format!("{} (does not answer)", nodes.configs[1].endpoint);
    until("both report the missing nameserver", || {
        nodes.node(0).waits_for(&missing) && nodes.node(2).waits_for(&missing)
    });
    assert!(nodes.node(0).group.node().is_none() && nodes.node(2).group.node().is_none());

    nodes.start_all();
    nodes.node(0).await_ready();
    nodes.node(2).await_ready();
    let members: Vec<_> =
        (1..).map(NodeId).zip(nodes.configs.iter().map(|c| c.endpoint.clone())).collect();
    for n in 0..3 {
        assert_eq!(nodes.node(n).group.node(), Some(NodeId(n as u64 + 1)));
        assert_eq!(nodes.node(n).group.members(), members);
    }
}

#[test]
fn kill_during_bootstrap_leaves_an_empty_directory_or_a_member() {
    let mut nodes = Nodes::new(3, RaftConfig::default());
    // The first nameserver in the list bootstraps the group. Kill it repeatedly, at different stages.
    for delay in [0, 20, 40, 60, 80, 120] {
        (0..3)
            .filter(|n| nodes.running[*n].is_none())
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|n| nodes.start(n));
        std::thread::sleep(Duration::from_millis(delay));
        nodes.kill(0);
        if delay % 40 == 0 {
            nodes.kill(1);
        }
    }
    nodes.start_all();
    let leader = nodes.leader();
    assert_eq!(nodes.node(leader).propose(create_database("a")).unwrap().reply, Reply::Done);
    for n in 0..3 {
        assert_eq!(nodes.node(n).group.node(), Some(NodeId(n as u64 + 1)));
        assert_eq!(nodes.node(n).databases(), ["a"]);
    }
}

#[test]
fn mismatched_nameserver_list_is_reported_and_blocks_bootstrap() {
    let mut nodes = Nodes::new(3, RaftConfig::default());
    let list = nodes.configs[2].nameservers.clone();
    nodes.configs[2].nameservers = vec![list[0].clone(), list[2].clone()];
    (0..3).for_each(|n| nodes.start(n));
    let mismatch = format!("{} (was started with the list {},{})", list[2], list[0], list[2]);
    until("the nameserver with a different list is reported", || {
        nodes.node(0).waits_for(&mismatch)
    });
    until("that nameserver reports the mismatch too", || {
        nodes.node(2).waits_for(&format!("{} (was started with the list", list[0]))
    });
    nodes.stop(2);
    nodes.configs[2].nameservers = list.into_iter().rev().collect();
    nodes.start(2);
    (0..3).for_each(|n| nodes.node(n).await_ready());
}

#[test]
fn without_bootstrap_an_empty_directory_waits() {
    let mut nodes = Nodes::new(1, RaftConfig::default());
    nodes.configs[0].bootstrap = false;
    nodes.start(0);
    until("the nameserver asks for --bootstrap", || nodes.node(0).waits_for("--bootstrap"));
    nodes.stop(0);
    nodes.configs[0].bootstrap = true;
    nodes.start_all();
}

#[test]
fn nameserver_outside_the_initial_list_joins_as_a_learner() {
    let mut nodes = Nodes::ready(1, RaftConfig::default());
    assert_eq!(nodes.node(0).propose(create_database("a")).unwrap().reply, Reply::Done);
    let endpoint = nodes.configs[0].endpoint.replace(":7001", ":7009");
    let config = Config {
        endpoint: endpoint.clone(),
        nameservers: vec![nodes.configs[0].endpoint.clone(), endpoint],
        dir: nodes.path("newcomer"),
        ..nodes.configs[0].clone()
    };
    nodes.configs.push(config);
    nodes.running.push(None);
    nodes.start_all();
    assert_eq!(nodes.node(1).databases(), ["a"]);
    // The learner is not needed for a quorum.
    nodes.kill(1);
    assert_eq!(nodes.node(0).propose(create_database("b")).unwrap().reply, Reply::Done);
}

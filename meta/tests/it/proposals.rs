//! Tests of proposals and reads through any nameserver, including while there is no leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use stela_meta::Committed;
use stela_meta::{ProposeError, RaftConfig};
use stela_meta_state::command::Command;
use stela_meta_state::reply::Reply;

use crate::nodes::{Nodes, create_database, until};

#[test]
fn command_proposed_at_any_member_is_visible_at_all() {
    let nodes = Nodes::ready(3, RaftConfig::default());
    let mut expected = Vec::new();
    let mut last = 0;
    for n in 0..9 {
        let Committed { reply, index } =
            nodes.node(n % 3).propose(create_database(format!("d{n}"))).unwrap();
        assert_eq!(reply, Reply::Done);
        assert!(index > last);
        last = index;
        expected.push(format!("d{n}"));
        assert_eq!(nodes.node((n + 1) % 3).databases(), expected);
    }

    let leader = nodes.leader();
    let follower = nodes.node((leader + 1) % 3);
    assert!(follower.run(follower.group.confirm()).is_err(), "a follower confirmed its leadership");
    let refused =
        follower.run(follower.group.propose_batch(vec![create_database("x")])).unwrap_err();
    assert_eq!(
        refused,
        ProposeError::NotLeading { hint: Some(nodes.configs[leader].endpoint.clone()) }
    );
}

#[test]
fn concurrent_commands_share_entries_and_a_batch_stays_in_one() {
    let nodes = Nodes::ready(1, RaftConfig::default());
    let node = nodes.node(0);
    let commands: Vec<_> =
        (0..300).map(|n| node.group.propose(create_database(format!("c{n}")), None)).collect();
    let done = node.run(futures::future::join_all(commands));
    let indexes: std::collections::BTreeSet<u64> =
        done.iter().map(|d| d.as_ref().unwrap().index).collect();
    assert!(done.iter().all(|d| d.as_ref().unwrap().reply == Reply::Done));
    assert!(indexes.len() < 100, "{} entries for 300 concurrent commands", indexes.len());

    let batch = (0..50).map(|n| create_database(format!("b{}", n % 49))).collect();
    let Committed { reply: replies, .. } = node.run(node.group.propose_batch(batch)).unwrap();
    assert!(replies[..49].iter().all(|reply| *reply == Reply::Done));
    assert!(replies[49].refusal().is_some(), "the second b0 was not rejected");

    let large =
        Command::SetConfig { key: "k".into(), value: "v".repeat((1 << 20) + 1), by: String::new() };
    assert!(matches!(node.propose(large), Err(ProposeError::TooLarge { .. })));
}

/// The failover time is checked separately, by the `kill-nameserver` drill.
#[test]
fn writes_resume_after_the_leader_is_killed_and_each_request_is_applied_once() {
    let mut nodes = Nodes::ready(3, RaftConfig::default());
    let mut seq = 0;
    for round in 0..3 {
        let leader = nodes.leader();
        let follower = (leader + 1) % 3;
        let stop = Arc::new(AtomicBool::new(false));
        let group = nodes.node(follower).group.clone();

        // One client sends requests sequentially. A request that was applied twice would fail because its database
        // already exists.
        let client = {
            let stop = stop.clone();
            let first = seq + 1;
            nodes.node(follower).handle().spawn(async move {
                let mut seq = first;
                while !stop.load(Ordering::Relaxed) {
                    let request = stela_meta_state::command::RequestId { client: 77, seq };
                    let Committed { reply, .. } = group
                        .propose(create_database(format!("r{seq}")), Some(request))
                        .await
                        .unwrap();
                    assert_eq!(reply, Reply::Done, "request {seq}");
                    seq += 1;
                }
                seq - 1
            })
        };
        let written = nodes.node(follower).group.store().applied();
        until("requests are applied", || {
            nodes.node(follower).group.store().applied() > written + 50
        });

        nodes.kill(leader);
        until("another member leads", || {
            (0..3).any(|n| n != leader && nodes.node(n).leadership().here)
        });
        let written = nodes.node(follower).group.store().applied();
        until("requests are applied under the new leader", || {
            nodes.node(follower).group.store().applied() > written + 50
        });

        stop.store(true, Ordering::Relaxed);
        seq = nodes.node(follower).run(client).unwrap();
        println!("round {round}: {seq} requests were applied");

        nodes.start_all();
        for n in 0..3 {
            assert_eq!(nodes.node(n).databases().len() as u64, seq, "each request is applied once");
        }
    }
}

#[test]
fn retried_request_is_applied_once_across_a_leader_change() {
    let mut nodes = Nodes::ready(3, RaftConfig::default());
    let leader = nodes.leader();
    let first = nodes.node(leader).propose_as(create_database("a"), 5, 1).unwrap();
    assert_eq!(first.reply, Reply::Done);
    nodes.kill(leader);
    let again = nodes.node((leader + 1) % 3).propose_as(create_database("a"), 5, 1).unwrap();
    assert_eq!(again.reply, Reply::Done);
    let other = nodes.node((leader + 2) % 3).propose_as(create_database("a"), 6, 1).unwrap();
    assert!(other.reply.refusal().is_some(), "another request for the same name was not rejected");
}

#[test]
fn proposals_fail_without_a_quorum_and_resume_with_one() {
    let mut nodes = Nodes::ready(3, RaftConfig::default());
    let leader = nodes.leader();
    let one = (leader + 1) % 3;
    let two = (leader + 2) % 3;
    nodes.kill(one);
    nodes.kill(two);

    let started = Instant::now();
    assert!(
        nodes.node(leader).run(nodes.node(leader).group.confirm()).is_err(),
        "leadership was confirmed without a quorum"
    );
    assert!(started.elapsed() < Duration::from_secs(10), "failing took {:?}", started.elapsed());

    // The leader's lease has expired by now, so the command is certain to have no effect.
    let rejected = nodes.node(leader).propose(create_database("a"));
    assert!(matches!(rejected, Err(ProposeError::Unsent(_))), "{rejected:?}");

    nodes.start_all();
    assert_eq!(nodes.node(one).propose(create_database("b")).unwrap().reply, Reply::Done);
    assert_eq!(nodes.node(two).databases(), ["b"]);
}

#[test]
fn state_survives_killing_all_members() {
    let mut nodes = Nodes::ready(3, RaftConfig::default());
    let mut expected = Vec::new();
    for round in 0..3 {
        for n in 0..20 {
            assert_eq!(
                nodes
                    .node(n % 3)
                    .propose(create_database(format!("{round}-{n:02}")))
                    .unwrap()
                    .reply,
                Reply::Done
            );
            expected.push(format!("{round}-{n:02}"));
        }
        (0..3).for_each(|n| nodes.kill(n));
        nodes.start_all();
        (0..3).for_each(|n| assert_eq!(nodes.node(n).databases(), expected));
    }
}

/// A leader that restarts must not resume its old term, or it could serve reads that miss the last acknowledged write.
#[test]
fn a_restarted_leader_reads_nothing_older_than_what_was_acknowledged() {
    for voters in [1, 3] {
        let mut nodes = Nodes::ready(voters, RaftConfig::default());
        for round in 0..4 {
            let value = if round % 2 == 0 { "false" } else { "true" };
            let key = "auto_failover".to_owned();
            let by = String::new();
            let command = Command::SetConfig { key, value: value.into(), by };
            assert_eq!(nodes.node(0).propose(command).unwrap().reply, Reply::Done);

            let term = nodes.node(0).leadership().term;
            (0..voters).for_each(|n| nodes.kill(n));
            nodes.start_all();

            // The leader must have a new term. In its old term, it would serve reads from a stale commit index.
            let leader = nodes.leader();
            assert!(nodes.node(leader).leadership().term > term, "{voters} voters, round {round}");
            let group = nodes.node(leader).group.clone();
            nodes.node(leader).run(group.linearizable()).unwrap();
            assert_eq!(group.store().read(|s| s.auto_failover().to_string()), value);
        }
    }
}

#[test]
fn stopped_leader_is_replaced_and_watchers_are_notified() {
    let mut nodes = Nodes::ready(3, RaftConfig::default());
    let leader = nodes.leader();
    let mut leadership_watch = nodes.node((leader + 1) % 3).group.leadership();
    leadership_watch.mark_unchanged();
    nodes.stop(leader);
    until("a follower learns of the new leader", || {
        let endpoint = leadership_watch.borrow().leader.clone();
        endpoint.is_some_and(|e| e != nodes.configs[leader].endpoint)
    });
    assert_eq!(
        nodes.node((leader + 2) % 3).propose(create_database("a")).unwrap().reply,
        Reply::Done
    );
}

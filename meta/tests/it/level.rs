//! Tests that the format level is raised when every process supports the next level, and never before.

use stela_common::fs::Disk;
use stela_meta::group::ProposeError;
use stela_meta::hold::Hold;
use stela_meta::identity::Identity;
use stela_meta::raft::membership::levels::LevelReport;
use stela_meta_state::command::{Command, Register};
use stela_meta_state::reply::Reply;
use stela_proto::nameserver::ShowLevelReply;
use stela_types::code::Code;
use stela_types::ids::Incarnation;
use stela_types::level::Level;

use crate::control::Cluster;
use crate::nodes::{Nodes, small_limits, until};

fn level(cluster: &Cluster) -> ShowLevelReply {
    let replies = cluster.block_on(cluster.client.admin().show_level());
    replies.into_iter().find_map(|(_, answer)| answer.ok()).expect("a nameserver reports the level")
}

#[test]
fn old_tablet_blocks_the_level_and_is_rejected_once_it_is_raised() {
    let mut cluster = Cluster::start(3, 2);
    cluster.create("t", 1, 2);
    let old = cluster.tablets[1].endpoint.clone();

    cluster.tablets[0].restart_as(2);
    let admin = cluster.client.admin();
    until("only the old tablet blocks the level", || {
        let waits = level(&cluster).waits;
        waits.contains(&format!("tablet {old} runs a version that knows up to level 1"))
            && !waits.contains(&cluster.tablets[0].endpoint)
    });
    let refused = cluster.block_on(admin.raise_level()).unwrap_err();
    assert!(refused.code == Code::LevelTooLow && refused.text.contains(&old), "{refused}");
    assert_eq!(level(&cluster).level, 1);

    cluster.tablets[1].kill();
    until("the old tablet is offline", || !cluster.is_healthy(&old));
    // The automatic raise waits for an offline tablet that has a replica, but an operator can override that.
    assert!(level(&cluster).waits.contains(&old));
    cluster.block_on(admin.raise_level()).unwrap();
    assert_eq!(level(&cluster).level, 2);

    cluster.tablets[1].restart_as(0);
    until("the old tablet is rejected with the reason", || {
        cluster.tablets[1].state.lock().registration_error.contains("format level 2")
    });
    assert!(!cluster.is_healthy(&old));

    cluster.tablets[1].kill();
    cluster.tablets[1].restart_as(2);
    until("the upgraded tablet is accepted", || cluster.is_healthy(&old));
}

#[test]
fn first_table_of_a_new_cluster_is_created_at_the_highest_level() {
    let mut cluster = Cluster::start(1, 1);
    assert_eq!(cluster.level(), Some(1));
    cluster.upgrade_tablets(Level::KNOWN.0);
    cluster.create("t", 1, 1);
    assert_eq!(level(&cluster).level, Level::KNOWN.0);
}

/// Returns the level hold that is stored in a nameserver's directory.
fn stored_hold(nodes: &Nodes, n: usize) -> Hold {
    Identity::read(&nodes.dir(n)).unwrap().expect("the directory has an identity").hold
}

fn holds(nodes: &Nodes) -> Vec<bool> {
    (0..nodes.configs.len()).map(|n| stored_hold(nodes, n).holds).collect()
}

#[test]
fn hold_survives_a_lost_disk_and_reaches_a_member_that_was_down() {
    let mut nodes = Nodes::ready(3, small_limits());
    let leader = nodes.leader();
    let requester = (leader + 1) % 3;
    let offline = (leader + 2) % 3;
    nodes.stop(offline);
    nodes.node(requester).run(nodes.node(requester).group.hold_level(true)).unwrap();
    assert!(
        stored_hold(&nodes, leader).holds,
        "the hold was acknowledged before a second member stored it"
    );
    nodes.start_all();
    assert!(
        stored_hold(&nodes, offline).holds,
        "the member was ready before it learned of the hold"
    );

    nodes.kill(requester);
    std::fs::remove_dir_all(nodes.dir(requester)).unwrap();
    nodes.start_all();
    assert_eq!(holds(&nodes), [true; 3]);
    let reported = || nodes.node(nodes.leader()).group.levels();
    until("all members report the hold to the leader", || {
        reported().iter().all(|(_, report)| report.is_some_and(|report: LevelReport| report.holds))
    });
}

#[test]
fn release_reaches_a_member_that_was_down_and_clears_a_legacy_hold() {
    let mut nodes = Nodes::ready(3, small_limits());
    let leader = nodes.leader();
    let old = (leader + 1) % 3;
    let offline = (leader + 2) % 3;
    // Store an undated hold, as the previous version did.
    nodes.stop(old);
    let identity = Identity::read(&nodes.dir(old)).unwrap().unwrap();
    let with_hold = Identity { hold: Hold::UNDATED, ..identity };
    with_hold.write(&Disk::real(), &nodes.dir(old)).unwrap();
    nodes.start_all();
    until("all members have adopted the hold", || holds(&nodes) == [true; 3]);

    nodes.stop(offline);
    nodes.node(leader).run(nodes.node(leader).group.hold_level(false)).unwrap();
    assert_eq!((stored_hold(&nodes, old).holds, stored_hold(&nodes, offline).holds), (false, true));
    nodes.start_all();
    assert_eq!(holds(&nodes), [false; 3]);
}

#[test]
fn the_level_is_not_raised_while_it_is_held() {
    let mut cluster = Cluster::start(3, 1);
    cluster.create("t", 1, 1);
    let admin = cluster.client.admin();
    let replies = cluster.block_on(admin.hold_level(true));
    assert!(replies.iter().all(|(_, answer)| answer.as_ref().unwrap().spreads), "{replies:?}");

    cluster.tablets[0].restart_as(2);
    until("only the hold blocks the level", || {
        let waits = level(&cluster).waits;
        waits.matches("holds it back").count() == 3 && !waits.contains("tablet")
    });
    let refused = cluster.block_on(admin.raise_level()).unwrap_err();
    assert_eq!(refused.code, Code::LevelTooLow, "{refused}");

    cluster.block_on(admin.hold_level(false));
    until("the level is raised automatically", || level(&cluster).level == 2);
}

#[test]
fn command_of_a_higher_level_is_rejected_at_every_nameserver() {
    let nodes = Nodes::ready(3, small_limits());
    let register = |level| {
        Command::Register(Register {
            endpoint: "t:1".into(),
            starts: vec![Incarnation(1)],
            clean: true,
            level,
            ..Default::default()
        })
    };
    nodes.node(nodes.leader()).group.set_level_blockers("tablet x:1 is old".into());
    for n in 0..3 {
        let refused = nodes.node(n).propose(register(Level(2))).unwrap_err();
        let ProposeError::Level(reason) = &refused else { panic!("{refused:?}") };
        assert!(
            reason.contains("format level 2") && reason.contains("tablet x:1 is old"),
            "{reason}"
        );
    }
    nodes.node(0).propose(Command::SetLevel { level: Level(2) }).unwrap();
    for n in 0..3 {
        let registered = nodes.node(n).propose(register(Level(2))).unwrap().reply;
        assert!(matches!(registered, Reply::Registered(_)), "{registered:?}");
    }
}

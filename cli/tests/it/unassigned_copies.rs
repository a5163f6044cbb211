//! Unclean elections after the tablets' disks were rolled back to before a move.

use std::process::Command;

use stela_common::fs;

use crate::settings::cluster::{Cluster, rows, wait_until};

/// Returns a cluster whose tablets are stopped, and the number of the tablet that has the only copy of the table `t`.
/// The metadata lists the replica on the other tablet.
fn rolled_back_move() -> (Cluster, usize) {
    let mut cluster = Cluster::start(2);
    cluster.confset("auto_balance", false);
    cluster.command("create t 0 1 1");
    cluster.command("put t key 1 old");
    let source = usize::from(cluster.led_by(1, "t") == 1);
    let root = cluster.root().to_owned();
    let dir = |number: usize| root.join(format!("tablet{number}"));
    let image = |number: usize| root.join(format!("image{number}"));

    stop_tablets(&mut cluster);
    for number in 0..2 {
        let copy = Command::new("cp").arg("-a").args([dir(number), image(number)]).status();
        assert!(copy.unwrap().success());
        cluster.tablets[number] = cluster.start_tablet(number, &[]);
    }
    wait_until("the table is served", || cluster.led_by(source, "t") == 1);

    let [from, to] = [source, 1 - source].map(|number| cluster.tablet_endpoint(number));
    cluster.stela(&["ops", "scalein", "--endpoints", &from, "--wait"]);
    assert_eq!(cluster.replicas("t"), [(to, true)]);

    stop_tablets(&mut cluster);
    for number in 0..2 {
        fs::remove_dir_all(dir(number)).unwrap();
        fs::rename(image(number), dir(number)).unwrap();
    }
    (cluster, source)
}

fn stop_tablets(cluster: &mut Cluster) {
    for tablet in &mut cluster.tablets {
        tablet.kill();
    }
    cluster.wait_for_online_tablets(0);
}

fn elect_all(cluster: &Cluster) {
    wait_until("a leader is elected", || {
        cluster
            .stela(&["ops", "elect", "--unclean", "--all", "--yes"])
            .out
            .contains("have a leader again")
    });
}

#[test]
fn the_election_prefers_the_source_to_the_empty_target() {
    let (mut cluster, _) = rolled_back_move();
    for number in 0..2 {
        cluster.tablets[number] = cluster.start_tablet(number, &[]);
    }

    elect_all(&cluster);
    assert_eq!(cluster.scan("t", "key"), ["old"]);

    wait_until("the surplus replica is removed", || cluster.replicas("t").len() == 1);
    assert_eq!(cluster.scan("t", "key"), ["old"]);
    assert_eq!(cluster.finding("longer-copy"), None);
}

#[test]
fn a_copy_that_returns_after_the_election_is_reported_and_can_be_restored() {
    let (mut cluster, source) = rolled_back_move();
    cluster.tablets[1 - source] = cluster.start_tablet(1 - source, &[]);
    elect_all(&cluster);
    // The leader's log becomes longer than the copy, and still lacks its entry.
    cluster.command("put t key 2 new");
    cluster.command("put t key 3 newer");

    cluster.tablets[source] = cluster.start_tablet(source, &[]);
    wait_until("the doctor reports the copy", || cluster.finding("longer-copy").is_some());

    // An election would discard the newer rows of the running leader.
    let endpoint = cluster.tablet_endpoint(source);
    let refused = cluster.try_stela(&["ops", "elect", "--unclean", "t", "0", &endpoint, "--yes"]);
    assert!(refused.status != 0 && refused.err.contains("stop the leader's tablet"), "{refused:?}");

    cluster.command(&format!("addreplica t 0 {endpoint}"));
    let saved = || rows(&cluster.stela(&["lost", "list"]));
    wait_until("the entry is saved", || !saved().is_empty());
    cluster.stela(&["lost", "insert", &endpoint, saved()[0]["name"].as_str().unwrap(), "--yes"]);

    assert_eq!(cluster.scan("t", "key"), ["newer", "new", "old"]);
    assert_eq!(cluster.finding("longer-copy"), None);
}

//! Tests a nameserver that restarts from an old disk snapshot and therefore lacks entries that it had acknowledged
//! (O20).

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};

use stela_common::clock::wall_ms;
use stela_meta::raft::recovery;
use stela_meta::{RaftConfig, StartError};
use stela_meta_state::command::Command;
use stela_types::level::Level;

use crate::control::{Cluster, Nameserver};
use crate::nodes::{Nodes, create_database, until};
use crate::storage::copy_dir;

/// Replaces a directory with a disk snapshot of it.
fn restore(image: &Path, dir: &Path) {
    std::fs::remove_dir_all(dir).unwrap();
    copy_dir(image, dir);
}

impl Cluster {
    fn stop(&mut self, n: usize) {
        let endpoint = &self.nodes.configs[n].endpoint;
        let at = self.nameservers.iter().position(|n| n.endpoint == *endpoint).unwrap();
        self.nameservers.remove(at).stop();
    }

    fn start_again(&mut self, n: usize) {
        self.nameservers.push(Nameserver::start(&self.nodes.configs[n]));
    }

    /// Stops nameserver `n`, copies its directory, and restarts it. Returns the path of the copy.
    fn take_disk_snapshot(&mut self, n: usize) -> PathBuf {
        let image = self.nodes.path(&format!("image{}", rand::random::<u32>()));
        self.stop(n);
        copy_dir(&self.nodes.dir(n), &image);
        self.start_again(n);
        image
    }

    /// Returns the nameserver's response to `GET /readyz`, or an empty string if the request fails.
    fn readiness(&self, n: usize) -> String {
        let request = || {
            let endpoint = &self.nodes.configs[n].endpoint;
            let mut stream = TcpStream::connect(endpoint)?;
            write!(
                stream,
                "GET /readyz HTTP/1.1\r\nHost: {endpoint}\r\nConnection: close\r\n\r\n"
            )?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer)?;
            Ok::<_, std::io::Error>(answer)
        };
        request().unwrap_or_default()
    }
}

/// One nameserver is down while tables are created, and then all stop. A second one restarts from an old disk snapshot,
/// so only a tablet knows that these two lack entries.
#[test]
fn stale_majority_waits_for_the_third_member_if_a_tablet_knows_newer_entries() {
    let mut cluster = Cluster::start(3, 1);
    cluster.create("t0", 1, 1);
    let old = 0;
    let lagging = 1;
    let up_to_date = 2;

    let image = cluster.take_disk_snapshot(old);
    until("the nameserver is ready", || cluster.readiness(old).contains(" 200 "));
    cluster.stop(lagging);
    for name in ["t1", "t2", "t3"] {
        cluster.create(name, 1, 1);
    }

    // The two members that restart form a majority, but both lack the new tables.
    let tablet = cluster.tablets[0].endpoint.clone();
    cluster.stop(old);
    cluster.stop(up_to_date);
    restore(&image, &cluster.nodes.dir(old));
    cluster.start_again(old);
    cluster.start_again(lagging);
    let third = cluster.nodes.configs[up_to_date].endpoint.clone();
    for n in [old, lagging] {
        until("the nameserver reports the missing entries and the member that it needs", || {
            let response = cluster.readiness(n);
            response.contains(&format!("{tablet} knows"))
                && response.contains(&format!("start {third};"))
        });
    }

    cluster.start_again(up_to_date);
    until("the third nameserver leads", || {
        cluster.block_on(cluster.client.leader()).is_ok_and(|l| l == third)
    });
    assert!(["t0", "t1", "t2", "t3"].iter().all(|name| cluster.show_partitions(name).len() == 1));
    for n in [old, lagging] {
        until("the nameserver has caught up", || cluster.readiness(n).contains(" 200 "));
    }
}

#[test]
fn operator_recovers_from_a_disk_snapshot_although_tablets_know_newer_entries() {
    let mut cluster = Cluster::start(1, 1);
    cluster.tablets[0].restart_as(Level::KNOWN.0);
    until("the level is raised", || cluster.level() == Some(Level::KNOWN.0));
    cluster.create("t0", 1, 1);

    let image = cluster.take_disk_snapshot(0);
    cluster.create("t1", 1, 1);
    let up_to_date = cluster.take_disk_snapshot(0);

    cluster.stop(0);
    restore(&image, &cluster.nodes.dir(0));
    cluster.start_again(0);
    until("the nameserver asks for a recovery", || {
        cluster.readiness(0).contains("stela cluster recover")
    });

    // Recover first from the old disk snapshot, and then from the up-to-date directory.
    for (directory, tables) in [(image, 1), (up_to_date, 2)] {
        cluster.stop(0);
        restore(&directory, &cluster.nodes.dir(0));
        let before = cluster.tablets[0].state.lock().controller_epoch;
        // Controller epochs start at the time in seconds, and no operator recovers a cluster twice within a second.
        until("the clock has passed the controller epoch", || wall_ms() / 1000 > before);

        cluster.block_on(recovery::recover(&cluster.nodes.dir(0))).unwrap();
        cluster.start_again(0);
        cluster.tablets[0].restart_as(Level::KNOWN.0);
        until("the tablet has a lease", || !cluster.tablets[0].state.lock().leases.is_empty());
        let controller = cluster.tablets[0].state.lock().controller_epoch;
        assert!(controller > before, "tablets would still obey the previous controller");
        assert_eq!(cluster.show_partitions("t0").len(), 1);
        assert_eq!(cluster.show_partitions("t1").len(), tables - 1);
    }
}

#[test]
fn restored_member_catches_up_from_a_running_leader() {
    let mut nodes = Nodes::ready(3, RaftConfig::default());
    let leader = nodes.leader();
    let old = (leader + 1) % 3;
    nodes.stop(old);
    copy_dir(&nodes.dir(old), &nodes.path("image"));
    nodes.start_all();

    for name in ["a", "b", "c"] {
        nodes.node(old).propose(create_database(name)).unwrap();
    }

    nodes.stop(old);
    restore(&nodes.path("image"), &nodes.dir(old));
    nodes.start_all();
    assert_eq!(nodes.node(old).databases(), ["a", "b", "c"]);
    assert_eq!(nodes.leader(), leader, "the restored member must not cause an election");

    nodes.kill(leader);
    assert_eq!(nodes.node(old).databases(), ["a", "b", "c"]);
    assert!(nodes.node(old).propose(create_database("d")).is_ok());
}

/// Without tablets, nothing reveals that two nameservers lack entries. The third one then finds that its Raft group has
/// continued without it.
#[test]
fn diverged_member_reports_both_histories_and_either_can_be_kept() {
    let mut nodes = Nodes::ready(3, RaftConfig::default());
    let old = 0;
    let lagging = 1;
    let up_to_date = 2;
    nodes.node(0).propose(Command::SetLevel { level: Level::KNOWN }).unwrap();
    nodes.node(0).propose(create_database("before")).unwrap();

    nodes.stop(old);
    copy_dir(&nodes.dir(old), &nodes.path("image"));
    nodes.start_all();
    nodes.stop(lagging);
    for n in 0..20 {
        nodes.node(up_to_date).propose(create_database(format!("only{n}"))).unwrap();
    }
    until("the entries are applied", || nodes.node(up_to_date).databases().len() == 21);

    // The two members that lack these entries start another history.
    nodes.stop(old);
    nodes.stop(up_to_date);
    let stopped = wall_ms() / 1000;
    restore(&nodes.path("image"), &nodes.dir(old));
    nodes.start(old);
    nodes.start(lagging);
    assert!(nodes.node(old).propose(create_database("after")).is_ok());
    assert!(nodes.node(old).leadership().term > stopped, "a term that was used before (O21)");

    for _ in 0..2 {
        nodes.start(up_to_date);
        let error = nodes.running[up_to_date].take().unwrap().wait_for_failure();
        assert!(matches!(error, StartError::Diverged { .. }), "{error}");
        let text = error.to_string();
        let dir = nodes.dir(up_to_date);
        let command = format!("stela cluster recover {} --accept-loss", dir.display());
        assert!(text.contains(&command) && text.contains("0 tables, up to entry"), "{text}");
    }

    // Keep the Raft group's history.
    std::fs::rename(nodes.dir(up_to_date), nodes.path("whole")).unwrap();
    nodes.start_all();
    assert_eq!(nodes.node(up_to_date).databases(), ["after", "before"]);

    // Keep the diverged member's history.
    (0..3).for_each(|n| nodes.stop(n));
    restore(&nodes.path("whole"), &nodes.dir(up_to_date));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(recovery::recover(&nodes.dir(up_to_date))).unwrap();
    nodes.start(up_to_date);
    nodes.node(up_to_date).await_ready();
    assert_eq!(nodes.node(up_to_date).databases().len(), 21);
}

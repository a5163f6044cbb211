//! The effects of the `confset` keys that control failover and placement.

use super::clock;
use super::cluster::{Cluster, rows, wait_until};

/// Returns once the controller has planned with the current state, so that anything it would do automatically has begun.
///
/// The controller needs planning passes to finish an operation. The second operation starts after the pass that follows the
/// first one, in which the controller had no other work.
fn wait_for_planning(cluster: &Cluster, table: &str) {
    let finished = || {
        let operations = rows(&cluster.command(&format!("showopstatus {table}")));
        let snapshots = operations.iter().filter(|op| op["op_type"] == "kMakeSnapshotOP");
        snapshots.filter(|op| op["status"] == "kDone").count()
    };
    for _ in 0..2 {
        let before = finished();
        let command = format!("--cmd=makesnapshot {table} 0");
        let outcome = cluster.try_stela(&[
            "ns-client",
            "--strict_exit",
            "--zk_session_timeout=30000",
            &command,
        ]);
        assert_eq!(
            outcome.status,
            0,
            "{outcome:?}\n{}\n{}",
            cluster.command("showtablet").out,
            cluster.command("showopstatus").out
        );
        wait_until("the snapshot operation is done", || finished() == before + 1);
    }
}

/// A follower replaces a dead leader only while the setting is on.
pub fn auto_failover() {
    let mut cluster = Cluster::start(2);
    cluster.command("create t 0 1 2");
    cluster.command("put t k 1 before");
    assert_eq!(cluster.led_by(0, "t"), 1);

    cluster.confset("auto_failover", false);
    cluster.tablets[0].kill();
    cluster.wait_for_online_tablets(1);
    cluster.command("create control 0 1 1");
    wait_for_planning(&cluster, "control");
    assert_eq!(cluster.led_by(1, "t"), 0, "a leader was elected with auto_failover off");

    cluster.confset("auto_failover", true);
    wait_until("the follower is elected", || cluster.led_by(1, "t") == 1);
    cluster.command("put t k 2 after");
    assert_eq!(cluster.scan("t", "k"), ["after", "before"]);
}

/// A new tablet receives replicas only while the setting is on.
pub fn auto_balance() {
    clock::serve_if_child();
    let mut cluster = Cluster::start_with(1, |ip, root| {
        clock::start_nameserver("settings::confset::auto_balance", ip, root)
    });
    cluster.command("create t 0 4 1");

    cluster.confset("auto_balance", false);
    cluster.add_tablet();
    cluster.command("create control 0 1 1");
    cluster.command("put control k 1 v");

    // The jump of the clock would expire the timeout of anything that the nameserver still expects from the new tablet.
    wait_for_planning(&cluster, "control");
    clock::advance(&mut cluster.nameserver, clock::SETTLE_TIME);
    wait_for_planning(&cluster, "control");
    let operations = rows(&cluster.command("showopstatus t"));
    assert!(operations.is_empty(), "replicas moved with auto_balance off: {operations:?}");
    assert_eq!(cluster.led_by(0, "t"), 4);

    cluster.confset("auto_balance", true);
    wait_until("the new tablet leads a partition", || cluster.led_by(1, "t") > 0);
}

/// One tablet leads all partitions of a table that is created while the setting is on.
pub fn leaders_together() {
    let cluster = Cluster::start(2);
    let leaders_of_new_table = |table: &str| {
        cluster.command(&format!("create {table} 0 4 2"));
        let mut counts = [cluster.led_by(0, table), cluster.led_by(1, table)];
        counts.sort_unstable();
        counts
    };
    assert_eq!(leaders_of_new_table("before"), [2, 2]);
    cluster.confset("leaders_together", true);
    assert_eq!(leaders_of_new_table("together"), [0, 4]);
    cluster.confset("leaders_together", false);
    assert_eq!(leaders_of_new_table("after"), [2, 2]);
}

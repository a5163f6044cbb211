//! The effects of the table options.

use std::time::Duration;

use super::clock;
use super::cluster::{Cluster, wait_until};
use super::http::Request;

const LEADER: usize = 0;
const FOLLOWER: usize = 1;
/// The table with the default options.
const CONTROL: &str = "control";
/// The tables that receive the option from `stela table set` and from `create`.
const CONFIGURED: [&str; 2] = ["changed", "created"];
/// The time for which a follower's read permit is valid.
const PERMIT_DURATION: Duration = Duration::from_millis(300);

/// Starts a cluster in which every tablet has a replica of the three tables, and the first tablet leads them.
fn cluster_with(option: &str, tablets: usize) -> Cluster {
    let cluster = Cluster::start(tablets);
    cluster.confset("leaders_together", true);
    cluster.command(&format!("create {CONTROL} 0 1 {tablets}"));
    cluster.command(&format!("create changed 0 1 {tablets}"));
    cluster.stela(&["table", "set", "changed", option]);
    // Tablets apply metadata in order, so they know of the change above when they serve this table.
    cluster.command(&format!("create created 0 1 {tablets} {option}"));
    for table in ["created", "changed", CONTROL] {
        put(&cluster, table).expect_ok();
        assert_eq!(cluster.led_by(LEADER, table), 1, "{table}");
    }
    cluster
}

fn put(cluster: &Cluster, table: &str) -> Request {
    let row = r#"{"key": "k", "value": "v", "time": 1}"#;
    Request::send(&cluster.tablet_endpoint(LEADER), "POST", &format!("/tables/{table}/rows"), row)
}

fn get(cluster: &Cluster, table: &str) -> Request {
    Request::send(
        &cluster.tablet_endpoint(LEADER),
        "GET",
        &format!("/tables/{table}/rows?key=k"),
        "",
    )
}

/// Returns the number of tables whose in-sync set lacks the follower.
fn under_replicated(cluster: &Cluster) -> f64 {
    cluster.tablet_metric(LEADER, "stela_tablet_under_replicated")
}

/// Pauses the follower and calls `observe`, which returns requests that must wait for the follower. Checks that they are
/// outstanding, and that they succeed when the follower resumes.
///
/// The leader removes an unresponsive follower from the in-sync set after 4 s, and requests then stop waiting for it.
/// The check is therefore retried if a busy machine stretches the pause that far, or if `observe` returns `None`.
fn check_waits_for_follower(
    cluster: &Cluster,
    condition: &str,
    observe: impl Fn() -> Option<Vec<Request>>,
) {
    wait_until(condition, || {
        if under_replicated(cluster) > 0.0 {
            return false;
        }
        cluster.tablets[FOLLOWER].pause();
        let requests = observe();
        let answered: Vec<bool> = requests.iter().flatten().map(Request::is_answered).collect();
        let stayed_in_sync = under_replicated(cluster) == 0.0;
        cluster.tablets[FOLLOWER].resume();
        let Some(requests) = requests.filter(|_| stayed_in_sync) else { return false };
        assert!(!answered.contains(&true), "answered without the in-sync follower: {answered:?}");
        for request in requests {
            request.expect_ok();
        }
        true
    });
}

/// With `ack=leader` a write is acknowledged while an in-sync follower is paused. With `ack=all` it waits.
pub fn ack() {
    let cluster = cluster_with("ack=leader", 2);
    check_waits_for_follower(&cluster, "ack=leader acknowledges without the follower", || {
        let waiting = put(&cluster, CONTROL);
        wait_until("the leader has the write", || {
            cluster.tablet_metric(LEADER, "stela_tablet_waiting_writes") > 0.0
                || waiting.is_answered()
        });
        // These writes come later in the leader's log, so the waiting one is synced too when they are acknowledged.
        for table in CONFIGURED {
            put(&cluster, table).expect_ok();
        }
        Some(vec![waiting])
    });
}

/// With `sync=commit` each write needs a sync of the log. With `sync=interval` writes are acknowledged without one.
pub fn sync() {
    const WRITES: u32 = 20;
    let cluster = cluster_with("sync=interval:60000", 1);
    let syncs = || cluster.tablet_metric(LEADER, "stela_tablet_sync_seconds_count");
    let syncs_for_writes = |table: &str| {
        let before = syncs();
        for _ in 0..WRITES {
            put(&cluster, table).expect_ok();
        }
        syncs() - before
    };
    for table in CONFIGURED {
        let count = syncs_for_writes(table);
        assert!(count < f64::from(WRITES / 4), "{count} syncs for {WRITES} writes to {table}");
    }
    // The last sync may be counted after its write is acknowledged.
    let count = syncs_for_writes(CONTROL);
    assert!(count >= f64::from(WRITES - 1), "{count} syncs for {WRITES} writes with sync=commit");

    // With a short interval, each write is synced soon even if no other write follows.
    cluster.command("create short 0 1 1 sync=interval:20");
    for _ in 0..3 {
        let before = syncs();
        put(&cluster, "short").expect_ok();
        wait_until("the write is synced", || syncs() > before);
    }
}

/// With one replica left, `min_insync=2` rejects writes and `min_insync=1` accepts them.
pub fn min_insync() {
    let mut cluster = cluster_with("min_insync=2", 2);
    cluster.tablets[FOLLOWER].kill();
    wait_until("the follower has left all in-sync sets", || under_replicated(&cluster) == 3.0);
    put(&cluster, CONTROL).expect_ok();
    for table in CONFIGURED {
        wait_for_rejection(&cluster, table);
        cluster.stela(&["table", "set", table, "min_insync=1"]);
        put(&cluster, table).expect_ok();
    }
}

/// A table that has been given a second replica survives the loss of its first tablet.
pub fn replicas() {
    let mut cluster = cluster_with("ack=all", 1);
    cluster.add_tablet();
    cluster.stela(&["table", "set", "changed", "replicas=2", "--wait"]);

    cluster.tablets[LEADER].kill();
    wait_until("the new replica leads", || cluster.led_by(FOLLOWER, "changed") == 1);
    assert_eq!((cluster.scan("changed", "k").len(), cluster.led_by(FOLLOWER, CONTROL)), (1, 0));
}

/// Tables with `min_insync=majority` that have grown from one replica to three reject writes with one replica left.
pub fn min_insync_majority() {
    let mut cluster = cluster_with("min_insync=majority", 1);
    cluster.add_tablet();
    cluster.add_tablet();
    cluster.wait_for_online_tablets(3);
    for table in ["created", "changed", CONTROL] {
        cluster.stela(&["table", "set", table, "replicas=3", "--wait"]);
    }

    cluster.tablets[1].kill();
    cluster.tablets[2].kill();
    cluster.wait_for_online_tablets(1);
    put(&cluster, CONTROL).expect_ok();
    for table in CONFIGURED {
        wait_for_rejection(&cluster, table);
    }
}

/// Waits until a write is rejected because too few replicas are in sync, and fails if one is accepted.
pub(super) fn wait_for_rejection(cluster: &Cluster, table: &str) {
    // The client retries this error until its timeout. On a busy machine it may time out before the first response.
    wait_until("the write is rejected for lack of replicas", || {
        let command = format!("--cmd=put {table} rejected 1 v");
        let flags = ["ns-client", "--strict_exit", "--request_timeout_ms=300", &command];
        let outcome = cluster.try_stela(&flags);
        assert_ne!(outcome.status, 0, "{table} accepted a write with too few replicas in sync");
        outcome.err.contains("not enough replicas in sync")
    });
}

/// With two replicas left in one zone, `min_insync_zones=2` rejects writes and `min_insync=2` accepts them.
pub fn min_insync_zones() {
    let mut cluster = Cluster::start(0);
    cluster.add_tablets_in("zone", &["a", "a", "b"]);
    cluster.command(&format!("create {CONTROL} 0 1 3 min_insync=2"));
    cluster.command("create changed 0 1 3");
    cluster.stela(&["table", "set", "changed", "min_insync_zones=2"]);
    cluster.command("create created 0 1 3 min_insync_zones=2");
    let put = |cluster: &Cluster, table: &str| cluster.command(&format!("put {table} k 1 v"));
    for table in ["created", "changed", CONTROL] {
        put(&cluster, table);
    }
    assert_eq!(cluster.finding("few-insync-zones"), None);

    cluster.tablets[2].kill();
    cluster.wait_for_online_tablets(2);
    put(&cluster, CONTROL);
    wait_until("the doctor reports the missing zone", || {
        cluster.finding("few-insync-zones").is_some()
    });
    for table in CONFIGURED {
        wait_for_rejection(&cluster, table);
        cluster.stela(&["table", "set", table, "min_insync_zones=1"]);
        put(&cluster, table);
    }
}

/// With `leader_zone` the tablet in that zone leads all partitions. Without it the leaders are spread.
pub fn leader_zone() {
    clock::serve_if_child();
    let mut cluster = Cluster::start_with(0, |ip, root| {
        clock::start_nameserver("settings::table_option::leader_zone", ip, root)
    });
    cluster.add_tablets_in("zone", &["a", "b"]);
    let leaders =
        |cluster: &Cluster, table: &str| [0, 1].map(|tablet| cluster.led_by(tablet, table));
    cluster.command("create changed 0 4 2");
    cluster.command("create created 0 4 2 leader_zone=b");
    assert_eq!(leaders(&cluster, "changed"), [2, 2]);
    assert_eq!(leaders(&cluster, "created"), [0, 4]);

    // Zone b already has most leaders, so balancing would not make this move.
    cluster.stela(&["table", "set", "changed", "leader_zone=b"]);
    clock::advance(&mut cluster.nameserver, clock::SETTLE_TIME);
    wait_until("the leaders have moved to zone b", || leaders(&cluster, "changed") == [0, 4]);
}

/// A table whose partition exceeds `split_size_mb` doubles. One with the same rows and a higher limit does not.
pub fn split_size_mb() {
    let cluster = Cluster::start(1);
    let value = "v".repeat(16 << 10);
    let rows: Vec<String> =
        (0..80).map(|n| format!(r#"{{"key": "k{n}", "value": "{value}"}}"#)).collect();
    for table in [CONTROL, "changed"] {
        cluster.command(&format!("create {table} 0 1 1 split_size_mb=2"));
        cluster.http("POST", &format!("/tables/{table}/rows"), &rows.join("\n"));
    }

    // Each change of the metadata wakes the planner, which otherwise checks the sizes only once a minute.
    wait_until("the table has split", || {
        cluster.stela(&["table", "set", "changed", "split_size_mb=1"]);
        cluster.replicas("changed").len() == 2
    });
    assert_eq!(cluster.replicas(CONTROL).len(), 1);
}

/// With `read=permit` the leader still answers just after its follower was paused. With `read=confirm` it waits.
pub fn read() {
    let cluster = cluster_with("read=confirm", 2);
    check_waits_for_follower(&cluster, "read=permit answers without the follower", || {
        let waiting = CONFIGURED.map(|table| get(&cluster, table));
        // Read until the permit expires. If the requests above were wrongly served with the permit, they would complete
        // in that time.
        let mut served = false;
        while under_replicated(&cluster) == 0.0 {
            let request = get(&cluster, CONTROL);
            if !request.is_answered_within(PERMIT_DURATION) {
                break;
            }
            request.expect_ok();
            served = true;
        }
        served.then(|| waiting.into())
    });
}

/// With `replace=time` a row replaces the one with the same key and time. With `replace=nothing` both are kept.
pub fn replace() {
    let cluster = Cluster::start(1);
    for (value, expected) in
        [("nothing", &["corrected", "first", "other"][..]), ("time", &["corrected", "other"])]
    {
        cluster.command(&format!("create {value} 0 1 1 replace={value}"));
        for row in ["1 other", "2 first", "2 corrected"] {
            cluster.command(&format!("put {value} k {row}"));
        }
        assert_eq!(cluster.scan(value, "k"), expected, "replace={value}");
    }
}

//! Tests the effects of the `confset` keys for backups.

use std::process::Command;

use serde_json::{Value, json};
use stela_client::{Client, WatchToken};
use stela_common::clock::wall_ms;
use stela_common::fs::{self, Disk};
use stela_types::code::{Code, Refusal};
use tokio::runtime::Runtime;

use super::cluster::{Cluster, rows, wait_until};
use crate::process::{run, spawn};
use crate::servers::{as_strs, nameserver};

const SAVE_DISKS: &str = "mkdir saved && cp -R nameserver tablet* saved";
const RESTORE_DISKS: &str = "rm -r nameserver tablet* && mv saved/* .";
const HOUR_MS: u64 = 3_600_000;
/// Longer than the 5 s between two checks of the schedule, so that a nameserver that ignores the delay acts too early.
const DELAY_MS: u64 = 5_500;

/// Starts a cluster with one row, and returns it with an empty directory for backups.
fn cluster_with_location() -> (Cluster, String) {
    let cluster = Cluster::start(1);
    cluster.command("create t 0 1 1");
    cluster.command("put t k 1 v");
    let location = cluster.root().join("backups");
    fs::create_dir_all(&Disk::real(), &location).unwrap();
    (cluster, location.to_str().unwrap().to_owned())
}

fn complete_backups(location: &str) -> Vec<Value> {
    let mut backups = rows(&run(&["backup", "list", "--from", location, "--output=json"]));
    backups.retain(|backup| backup["status"] == "complete");
    backups
}

/// Waits for the first backup in a location and returns its time.
fn wait_for_backup(location: &str) -> u64 {
    wait_until("a backup is complete", || !complete_backups(location).is_empty());
    complete_backups(location)[0]["state_of"].as_u64().unwrap()
}

/// Returns whether `stela doctor` reports the finding with this identifier.
fn doctor_reports(cluster: &Cluster, finding: &str) -> bool {
    cluster.finding(finding).is_some()
}

/// Kills the servers, runs a shell command in their parent directory, and starts them again.
fn restart_after(cluster: &mut Cluster, script: &str) {
    cluster.tablets[0].kill();
    cluster.nameserver.kill();
    let status = Command::new("sh").args(["-c", script]).current_dir(cluster.root()).status();
    assert!(status.unwrap().success());

    let endpoint = cluster.nameserver_endpoint();
    let (ip, _) = endpoint.split_once(':').unwrap();
    cluster.nameserver = spawn(&as_strs(&nameserver(ip, cluster.root())));
    cluster.nameserver.wait_for_line("nameserver ready");
    cluster.tablets[0] = cluster.start_tablet(0, &[]);
}

#[test]
fn a_backup_does_not_continue_the_history_that_a_rollback_has_abandoned() {
    back_up_across_a_rollback(&[]);
}

#[test]
fn a_full_backup_offers_no_time_before_a_rollback() {
    back_up_across_a_rollback(&["--full"]);
}

#[test]
fn a_watch_does_not_resume_in_the_history_after_a_rollback() {
    let (mut cluster, _) = cluster_with_location();
    let runtime = Runtime::new().unwrap();
    let watch = |cluster: &Cluster, after: Option<WatchToken>| {
        runtime.block_on(async {
            let client = Client::connect(cluster.nameserver_endpoint()).await.unwrap();
            let table = client.table("", "t").await?;
            let Some(after) = after else {
                return Ok(table.watch::<Value>().await?.token().clone());
            };
            let new = table.watch::<Value>().after(after).await?.next().await.unwrap()?;
            Ok::<_, Refusal>((*new.token).clone())
        })
    };

    restart_after(&mut cluster, SAVE_DISKS);
    let shared = watch(&cluster, None).unwrap();
    cluster.command("put t k 2 abandoned");
    let abandoned = watch(&cluster, Some(shared.clone())).unwrap();

    restart_after(&mut cluster, RESTORE_DISKS);
    cluster.command("put t k 2 current");
    cluster.command("put t k 3 current");
    assert_eq!(watch(&cluster, Some(abandoned)).unwrap_err().code, Code::HistoryGone);
    assert!(watch(&cluster, Some(shared)).is_ok());
}

fn back_up_across_a_rollback(flags: &[&str]) {
    let (mut cluster, location) = cluster_with_location();
    let back_up = [&["backup", "create", "--log", "--to", &location], flags].concat();

    // Both histories have a put with the same offset and epoch. The rollback also undoes the first backup.
    let mut written_times = Vec::new();
    let mut backup_times = Vec::new();
    for (script, value, has_gap) in
        [(SAVE_DISKS, "abandoned", false), (RESTORE_DISKS, "current", flags.is_empty())]
    {
        restart_after(&mut cluster, script);
        cluster.command(&format!("put t k 2 {value}"));
        written_times.push(wall_ms() + 500);
        wait_until("that time has passed", || {
            written_times.iter().all(|time| time + 500 < wall_ms())
        });
        let outcome = cluster.try_stela(&back_up);
        assert_eq!(outcome.status, i32::from(has_gap), "{outcome:?}");
        backup_times.push(wall_ms());
    }

    // The second history does not show the rows that the table had before the rollback.
    let at = format!("--at={}", backup_times[0]);
    let early =
        cluster.try_stela(&["restore", "--from", &location, "--table=t", "--as=early", &at]);
    assert!(early.err.contains("point in time"), "{}", early.err);

    let at = format!("--at={}", written_times[1]);
    cluster.stela(&["restore", "--from", &location, "--table=t", "--as=restored", &at]);
    assert_eq!(cluster.scan("restored", "k"), ["current", "v"]);
}

/// Once there is a schedule, the nameserver creates a backup that can be restored.
pub fn backup_schedule() {
    let (cluster, location) = cluster_with_location();
    assert!(complete_backups(&location).is_empty());
    cluster.confset(
        "backup_schedule",
        json!({"to": location, "every_s": 3600, "keep": 0, "log": false}),
    );
    wait_for_backup(&location);
    cluster.stela(&["restore", "--from", &location, "--table=t", "--as=restored"]);
    assert_eq!(cluster.scan("restored", "k"), ["v"]);
}

/// The next scheduled backup is due one interval after this time. Without the key, it is due immediately.
pub fn backup_last() {
    let (cluster, location) = cluster_with_location();
    let due = wall_ms() + DELAY_MS;
    cluster.confset("backup_last", due - HOUR_MS);
    cluster.stela(&["backup", "schedule", "--to", &location, "--every=1h"]);
    let time = wait_for_backup(&location);
    assert!(time >= due, "the backup was made {} ms before it was due", due - time);
}

/// Backups carry the first identity that was set, which distinguishes clusters of the same name in one location.
pub fn backup_id() {
    let (named, location) = cluster_with_location();
    named.confset("backup_id", "first");
    named.confset("backup_id", "second");
    named.stela(&["backup", "create", "--to", &location]);
    let unnamed = Cluster::start(1);
    unnamed.command("create t 0 1 1");
    unnamed.stela(&["backup", "create", "--to", &location]);

    let backups = complete_backups(&location);
    let clusters: Vec<_> = backups.iter().map(|row| row["cluster"].as_str().unwrap()).collect();
    assert_eq!(clusters.len(), 2, "{backups:?}");
    assert_eq!(
        clusters.iter().filter(|name| **name == "openmldb (first)").count(),
        1,
        "{backups:?}"
    );
}

/// The record of the latest backup determines whether `stela doctor` warns about the backup's age or location.
pub fn backup_made() {
    let (cluster, _) = cluster_with_location();
    let warnings = || ["no-backup", "backup-here"].map(|finding| doctor_reports(&cluster, finding));
    assert_eq!(warnings(), [true, false]);

    for (age_hours, elsewhere, expected) in
        [(1, false, [false, true]), (1, true, [false, false]), (25, true, [true, false])]
    {
        let backup = json!({"time": wall_ms() - age_hours * HOUR_MS, "elsewhere": elsewhere});
        cluster.confset("backup_made", &backup);
        assert_eq!(warnings(), expected, "{backup}");
    }
}

/// The record of the last test restore clears the finding of `stela doctor`, and the next test restore is due one
/// interval later.
pub fn backup_proven() {
    let (cluster, location) = cluster_with_location();
    cluster.stela(&["backup", "create", "--to", &location]);
    cluster.confset("backup_last", wall_ms());
    assert!(doctor_reports(&cluster, "backup-unproven"));

    let due = wall_ms() + DELAY_MS;
    cluster.confset("backup_proven", json!({"time": due - HOUR_MS, "at": due - HOUR_MS}));
    cluster.stela(&["backup", "schedule", "--to", &location, "--every=1d", "--test-restore=1h"]);
    assert!(!doctor_reports(&cluster, "backup-unproven"));
    wait_until("the new backup is verified by a test restore", || {
        let age_seconds = cluster.nameserver_metric("stela_backup_proven_age_seconds");
        age_seconds.is_some_and(|age| age < 1800.0)
    });
    let now = wall_ms();
    assert!(now >= due, "the test restore ran {} ms before it was due", due - now);
}

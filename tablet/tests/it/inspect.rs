//! Tests offline inspection of a stopped tablet's directory.

use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use stela_common::fs::{Disk, Op, Recorder, read, write};
use stela_proto::tablet as pb;
use stela_tablet::Config;
use stela_tablet::directory::inspect::{Item, inspect, inspect_on};

use crate::cluster::*;
use crate::nameserver::FakeNameserver;
use crate::single_tablet::{start_leader, start_leader_with};

#[allow(clippy::disallowed_methods)] // deliberately bypasses the tablet's file layer
fn flip_bit(path: &Path, at: u64) {
    let file = std::fs::OpenOptions::new().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at).unwrap();
}

fn corrupt_items(items: &[Item]) -> Vec<(&'static str, String)> {
    items.iter().filter_map(|i| Some((i.kind, i.damage.clone()?))).collect()
}

/// Writes 200 rows to a tablet and stops it. Also returns the paths of its log segments.
async fn stopped_tablet() -> (FakeNameserver, TabletHome, Vec<PathBuf>) {
    let (nameserver, home, running, mut client) =
        start_leader_with(table(1, 1), use_small_segments).await;
    for n in 0..200 {
        client.store("k", n, &"v".repeat(5000)).await;
    }
    running.stop().await;
    let mut segments = files(&home.path().join("log"));
    segments.retain(|path| path.extension().is_some_and(|e| e == "seg"));
    assert!(segments.len() > 3, "{segments:?}");
    (nameserver, home, segments)
}

fn use_small_segments(config: &mut Config) {
    config.segment_bytes = 256 << 10;
}

#[tokio::test]
async fn inspect_lists_every_file_and_reports_corruption() {
    let (_nameserver, home, running, mut client) = start_leader().await;
    for n in 0..200 {
        client.store(&format!("k{n}"), 1, "a value").await;
    }
    let request = pb::MakeSnapshotRequest { tid: TID, pid: 0 };
    let reply = client.0.make_snapshot(request).await.unwrap().into_inner();
    assert_eq!(code_and_text(&reply.status), OK);
    client.store("later", 1, "a value").await;

    let busy = inspect(&home.path()).unwrap_err().to_string();
    assert!(busy.contains("is locked by"), "{busy}");
    running.stop().await;

    let items = inspect(&home.path()).unwrap();
    assert_eq!(corrupt_items(&items), [], "{items:?}");
    let item_of = |kind: &str| {
        items.iter().find(|i| i.kind == kind).unwrap_or_else(|| panic!("{kind}: {items:?}"))
    };
    assert!(item_of("identity").detail.contains(&home.endpoint));
    assert!(item_of("table").detail.contains("db.t, partitions 0"));
    assert!(item_of("snapshot").detail.contains("up to offset 200, 200 index entries"));
    assert!(item_of("log").detail.ends_with("stopped cleanly"));

    for (kind, position) in
        [("identity", 20), ("fences", 20), ("table", 40), ("snapshot", 3000), ("segment", 6000)]
    {
        let item = item_of(kind);
        assert!(item.bytes > position, "{item:?}");
        flip_bit(&item.path, position);
        let items_after_flip = inspect(&home.path()).unwrap();
        let reported = corrupt_items(&items_after_flip);
        let kind = if kind == "segment" { "log" } else { kind };
        assert!(
            reported.iter().any(|(k, reason)| *k == kind && !reason.is_empty()),
            "{kind}: {reported:?}"
        );
        flip_bit(&item.path, position);
    }
    assert_eq!(corrupt_items(&inspect(&home.path()).unwrap()), []);

    let nothing = inspect(&home.path().join("tables")).unwrap_err().to_string();
    assert!(nothing.contains("has no tablet in it"), "{nothing}");
}

/// Simulates an unreadable sector by truncating a memory-mapped file, which raises the same signal.
#[tokio::test]
async fn unreadable_sector_is_reported_without_crashing() {
    let (nameserver, home, segments) = stopped_tablet().await;
    let file = segments[1].clone();
    let next = segments[2].clone();
    let bytes = read(&file).unwrap();

    // Truncating a mapped segment makes its remaining pages unreadable, as a bad sector would.
    let recorder = Arc::new(Recorder::new());
    let mapped = file.clone();
    let kept = bytes[..24 * 4096].to_vec();
    let mut opened = 0;
    recorder.inject(move |op| {
        if matches!(op, Op::Open { path, .. } if *path == next) {
            opened += 1;
            // The first open only drops the file from the page cache; nothing is mapped yet.
            if opened > 1 {
                write(&mapped, &kept).unwrap();
            }
        }
        None
    });

    let disk = Disk::recording(recorder);
    let items = inspect_on(disk.clone(), &home.path()).unwrap();
    let reported =
        items.iter().filter(|item| item.path == file).find_map(|item| item.damage.clone());
    let reported = reported.unwrap_or_else(|| panic!("{items:?}"));
    assert!(reported.contains("the disk cannot read it") && reported.contains("7_0"), "{reported}");

    write(&file, &bytes).unwrap();
    let running = home.start_on(disk).await;
    until("the replica is reported as quarantined", || nameserver.report(1, TID, 0).quarantined)
        .await;
    running.stop().await;
}

/// A tablet that starts with a missing segment serves none of the affected data, and reports the reason.
#[tokio::test]
async fn missing_segment_or_foreign_directory_is_rejected_with_reason() {
    let (nameserver, home, segments) = stopped_tablet().await;
    let mut config = home.config();
    use_small_segments(&mut config);
    assert_eq!(corrupt_items(&inspect(&home.path()).unwrap()), []);

    for missing in [segments[0].clone(), segments[1].clone()] {
        let kept = home.path().join("kept");
        let bytes = stela_common::fs::read(&missing).unwrap();
        stela_common::fs::write(&kept, &bytes).unwrap();
        stela_common::fs::Disk::real().remove_file(&missing).unwrap();
        let reported = corrupt_items(&inspect(&home.path()).unwrap());
        assert!(
            reported.iter().any(|(kind, reason)| *kind == "log" && reason.contains("7_0")),
            "{reported:?}"
        );

        let running = home.start_with(config.clone()).await;
        nameserver.elect(TID, 1, &[1]);
        let mut client = running.client().await;
        let get = client.get("k", 199).await;
        assert_eq!(code_and_text(&get.status).0, 176, "{get:?}");
        until("the replica is reported as quarantined", || {
            nameserver.report(1, TID, 0).quarantined
        })
        .await;

        running.kill().await;
        stela_common::fs::write(&missing, &bytes).unwrap();
    }

    // Start a tablet with a different address on the same directory.
    let other = TabletHome::new(&nameserver);
    let config = Config { dir: home.path(), ..other.config() };
    let (running, _) = other.launch(stela_common::fs::Disk::real(), config);
    let refused = running.wait_for_exit().await.unwrap_err().to_string();
    assert!(refused.contains("belongs to tablet") && refused.contains(&home.endpoint), "{refused}");
}

//! Reads and removes the snapshots that a replica has saved.

use stela_common::fs;
use stela_types::level::Level;

use super::runs::start_at;
use super::*;
use crate::background::lost_found::PeerLog;
use crate::directory::lost_found::{SavedName, SavedSnapshot, directory};

const ROWS_PER_FLUSH: u64 = 150;

async fn start(level: u32, dir: &Path) -> Running {
    let running =
        start_at(Level(level), Disk::real(), Config { log_keep: 128 << 10, ..config(dir) });
    running.lead(KEY, 1).await;
    running
}

/// Writes more than a page of rows with one key and time, whose values start with consecutive numbers. It then flushes
/// them, trims the log, and saves the replica.
async fn write_and_save(running: &Running, flush: u64) {
    for number in flush * ROWS_PER_FLUSH..(flush + 1) * ROWS_PER_FLUSH {
        let noise = (0..1000).map(|_| rand::random());
        let value: Vec<u8> = [number].into_iter().chain(noise).flat_map(u64::to_le_bytes).collect();
        running.put("k", 5, &value).await;
    }
    running.maintenance.make_snapshot(KEY).await.unwrap();
    running.maintenance.compact_log(&mut |_| true).await;
    running.maintenance.save_divergent_data(KEY, &PeerLog::default()).unwrap();
}

/// Lists the snapshots and the runs that are not part of one.
fn listed(files: &Files) -> Vec<SavedName> {
    let names = directory::list(files, |_| true).unwrap().into_iter();
    names.filter(|name| !matches!(name, SavedName::Tail(_))).collect()
}

/// Returns the numbers of the readable rows, and whether corruption was reported.
fn read(files: &Files, name: &SavedName) -> (Vec<u64>, bool) {
    let snapshot = SavedSnapshot::open(files, name).unwrap();
    let mut numbers = Vec::new();
    let mut is_corrupt = false;
    let mut cursor = Vec::new();
    loop {
        let page = snapshot.read(&cursor).unwrap();
        assert!(page.rows.len() < ROWS_PER_FLUSH as usize);
        numbers.extend(
            page.rows.iter().map(|row| u64::from_le_bytes(*row.value.first_chunk().unwrap())),
        );
        is_corrupt |= page.damage.is_some();
        cursor = page.cursor;
        if cursor.is_empty() {
            return (numbers, is_corrupt);
        }
    }
}

fn corrupt(files: &Files, name: &SavedName) {
    let mut bytes = fs::read(files.saved_path(name)).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::replace(files.disk(), files.saved_path(name), bytes).unwrap();
}

#[tokio::test]
async fn snapshots_of_every_level_return_their_live_rows_in_write_order() {
    for level in 3..=5 {
        let dir = tempfile::tempdir().unwrap();
        let running = start(level, dir.path()).await;
        running.put("deleted", 1, &[9; 8]).await;
        write_and_save(&running, 0).await;
        running.delete("deleted").await;
        write_and_save(&running, 1).await;

        let files = &running.node.files;
        let [_, newest] = &listed(files)[..] else { panic!("{:?}", listed(files)) };
        assert_eq!(read(files, newest), ((0..2 * ROWS_PER_FLUSH).collect(), false));
        assert_eq!(files.origin(newest).unwrap().is_some(), level == 5);

        let snapshot = SavedSnapshot::open(files, newest).unwrap();
        assert_eq!(snapshot.rows(None), 2 * ROWS_PER_FLUSH);
        for cursor in [&[1][..], &[u64::MAX], &[0, u64::MAX, 1, 1, 1, 1]] {
            assert!(snapshot.read(cursor).is_none(), "{cursor:?}");
        }
    }
}

#[tokio::test]
async fn a_shared_run_is_removed_with_its_last_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(5, dir.path()).await;
    write_and_save(&running, 0).await;
    write_and_save(&running, 1).await;
    let files = &running.node.files;
    let snapshots = listed(files);
    assert_eq!(directory::count(files).unwrap(), 2, "no row is also saved as a record");

    let run = files.saved_names().unwrap().pop_last().unwrap();
    assert!(directory::remove(files, &run).unwrap_err().to_string().contains("is part of"));

    directory::remove(files, &snapshots[0]).unwrap();
    assert_eq!(read(files, &snapshots[1]), ((0..2 * ROWS_PER_FLUSH).collect(), false));

    directory::remove(files, &snapshots[1]).unwrap();
    assert!(fs::read_dir(files.lost_and_found()).unwrap().is_empty());
}

#[tokio::test]
async fn intact_blocks_are_read_despite_a_corrupt_run_and_manifest() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(5, dir.path()).await;
    write_and_save(&running, 0).await;
    let files = &running.node.files;
    let names = Vec::from_iter(files.saved_names().unwrap());
    let [manifest, run] = &names[..] else { panic!("{names:?}") };

    corrupt(files, run);
    let (numbers, is_corrupt) = read(files, manifest);
    assert!(is_corrupt && numbers.len() < ROWS_PER_FLUSH as usize);
    assert!(numbers.contains(&0) && numbers.contains(&(ROWS_PER_FLUSH - 1)), "{numbers:?}");

    corrupt(files, manifest);
    assert_eq!(listed(files), names);
    directory::remove(files, manifest).unwrap();
    assert_eq!(read(files, run), (numbers, true));
}

//! Tests of a nameserver's storage: bounds on the log size, and recovery when files are lost.

use std::path::Path;

use stela_meta::RaftConfig;
use stela_meta_state::command::Command;
use stela_meta_state::reply::Reply;

use crate::nodes::{Nodes, create_database, small_limits, start, until};

fn dir_size(dir: &Path) -> u64 {
    // A file may be renamed or removed during the listing.
    std::fs::read_dir(dir).unwrap().filter_map(|e| e.ok()?.metadata().ok()).map(|m| m.len()).sum()
}

/// Returns a command that always overwrites the same key, padded with `bytes` bytes.
fn overwrite(bytes: usize) -> Command {
    Command::SetConfig { key: "auto_failover".into(), value: "true".into(), by: "x".repeat(bytes) }
}

#[test]
fn the_log_stays_bounded_under_continuous_writes() {
    let nodes = Nodes::ready(1, small_limits());
    let log = nodes.dir(0).join("log");
    let mut largest = 0;
    let mut written = 0;
    // Write 4 MiB in 1,000 entries. Without purging, they would fill 16 segments of 256 KiB.
    for _ in 0..1000 {
        assert_eq!(nodes.node(0).propose(overwrite(4 << 10)).unwrap().reply, Reply::Done);
        written += 4 << 10;
        largest = largest.max(dir_size(&log));
    }
    println!("{written} bytes written, the log had at most {largest}");
    // The bound covers 100 entries between snapshots, 50 retained before the snapshot and a purge batch of 50, rounded
    // up to segments, plus the next segment.
    assert!(largest <= 7 * (256 << 10), "{largest} bytes");
    assert!(nodes.node(0).group.store().applied() > 1000);
}

#[test]
fn the_log_stays_bounded_when_few_entries_are_large() {
    let raft =
        stela_meta::RaftConfig { snapshot_every: 100_000, keep_entries: 100_000, ..small_limits() };
    let nodes = Nodes::ready(1, raft);
    let log = nodes.dir(0).join("log");
    for _ in 0..200 {
        assert_eq!(nodes.node(0).propose(overwrite(32 << 10)).unwrap().reply, Reply::Done);
    }
    until("the log is within its bound", || dir_size(&log) <= 9 * (256 << 10));
}

#[test]
fn lagging_follower_installs_a_snapshot() {
    let mut nodes = Nodes::ready(3, small_limits());
    let leader = nodes.leader();
    let lagging = (leader + 1) % 3;
    nodes.kill(lagging);
    for n in 0..500 {
        assert_eq!(
            nodes.node(leader).propose(create_database(format!("d{n:03}"))).unwrap().reply,
            Reply::Done
        );
    }
    nodes.start_all();
    assert_eq!(nodes.node(lagging).databases().len(), 500);
    nodes.kill(lagging);
    nodes.start_all();
    assert_eq!(nodes.node(lagging).databases().len(), 500);
}

#[test]
fn applied_state_is_rebuilt_when_missing_corrupt_or_stale() {
    let mut nodes = Nodes::ready(1, small_limits());
    let applied = nodes.dir(0).join("applied");
    let mut count = 0;
    let mut fill = |nodes: &Nodes, n: usize| {
        for _ in 0..n {
            count += 1;
            assert_eq!(
                nodes.node(0).propose(create_database(format!("d{count:04}"))).unwrap().reply,
                Reply::Done
            );
        }
        count
    };

    fill(&nodes, 130);
    nodes.stop(0);
    copy_dir(&applied, &nodes.path("older"));
    nodes.start_all();
    let total = fill(&nodes, 300);

    // The applied state is missing.
    nodes.kill(0);
    std::fs::remove_dir_all(&applied).unwrap();
    nodes.start_all();
    assert_eq!(nodes.node(0).databases().len(), total);

    // The applied state is corrupt throughout. Either sled detects this and starts empty, or the nameserver moves the
    // files aside.
    nodes.stop(0);
    let db = applied.join("db");
    let mut bytes = std::fs::read(&db).unwrap();
    bytes.iter_mut().step_by(97).for_each(|b| *b ^= 0x55);
    std::fs::write(&db, bytes).unwrap();
    nodes.start_all();
    assert_eq!(nodes.node(0).databases().len(), total);

    // The applied state is older than the first entry of the log.
    nodes.stop(0);
    std::fs::remove_dir_all(&applied).unwrap();
    copy_dir(&nodes.path("older"), &applied);
    nodes.start_all();
    assert_eq!(nodes.node(0).databases().len(), total);
}

#[test]
fn lost_log_is_not_mistaken_for_an_empty_directory() {
    let mut nodes = Nodes::ready(1, RaftConfig::default());
    assert_eq!(nodes.node(0).propose(create_database("a")).unwrap().reply, Reply::Done);
    nodes.stop(0);
    std::fs::rename(nodes.dir(0).join("log"), nodes.path("log")).unwrap();
    let refused = start(&nodes.configs[0]).err().expect("the start must fail").to_string();
    assert!(refused.contains("log is missing"), "{refused}");
    std::fs::create_dir(nodes.dir(0).join("log")).unwrap();
    let refused = start(&nodes.configs[0]).err().expect("the start must fail").to_string();
    assert!(refused.contains("its log is empty"), "{refused}");
}

pub fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &to);
        } else {
            std::fs::copy(entry.path(), to).unwrap();
        }
    }
}

//! The log of a released nameserver is read and written unchanged (`docs/internals/compatibility.md`).

use std::collections::{BTreeMap, BTreeSet};

use openraft::EntryPayload;
use openraft::storage::{RaftLogStorage as _, RaftLogStorageExt as _};
use stela_common::log::{Position, parse};
use stela_golden as golden;
use stela_meta_state::command::{Command, Proposal};
use stela_types::level::Level;

use super::super::tests::open_log;
use super::*;
use crate::raft::types::{Membership, Payload, Peer, log_id};

/// Returns the batch that activates `level`, or an empty batch for level 1.
fn batch(level: u32) -> Batch {
    let command = Command::SetLevel { level: Level(level) };
    let commands = vec![Proposal { request: None, now: 1_700_000_000_000, command }];
    if level >= 2 { Batch { commands } } else { Batch::default() }
}

/// Writes every kind of record followed by a segment checkpoint, and returns them as named lines.
async fn write(level: u32) -> String {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open_log(dir.path()).unwrap();
    let peer = Peer { endpoint: "a:1".into(), dir_uuid: "u".into() };
    let first = Membership::new(vec![BTreeSet::from([1])], BTreeMap::from([(1, peer)])).unwrap();
    let empty = || EntryPayload::Normal(Payload::encode(batch(level)).unwrap());
    let entry = |term, index, payload| Entry { log_id: log_id(term, 1, index), payload };
    log.save_vote(&Vote::new(2, 1)).await.unwrap();
    log.save_vote(&Vote::new_committed(2, 1)).await.unwrap();
    log.blocking_append([entry(0, 0, EntryPayload::Membership(first))]).await.unwrap();
    let entries = (1..4).map(|index| entry(2, index, empty()));
    log.blocking_append(entries).await.unwrap();
    log.save_committed(Some(log_id(2, 1, 2))).await.unwrap();
    log.truncate_after(Some(log_id(2, 1, 2))).await.unwrap();
    log.blocking_append([entry(3, 3, EntryPayload::Blank)]).await.unwrap();
    log.purge(log_id(2, 1, 1)).await.unwrap();
    let mut text = String::new();
    log.inner.log.visit(&mut |record, _| {
        let name = format!("{:?}.{}.{}", record.kind, record.epoch, record.offset);
        text += &golden::line(&name, record.raw);
    });
    text + &golden::line("checkpoint", &log.inner.tail.lock().checkpoint())
}

fn summarize(tail: &Tail) -> (Option<Vote>, Option<LogId>, Option<LogId>, Vec<LogId>) {
    let entries = tail.entries.iter().map(|slot| slot.id).collect();
    (tail.vote, tail.purged, tail.committed, entries)
}

#[tokio::test]
async fn the_log_of_a_release() {
    for level in golden::levels() {
        let written = write(level).await;
        let file = format!("level-{level}/nameserver-log.txt");
        let kept = golden::text(&file, || written.clone());
        assert_eq!(written, kept, "{file}: records are written in another way");
        let mut replayed = Tail::default();
        let mut restored = Tail::default();
        for line in kept.lines() {
            let (name, bytes) = line.split_once(' ').unwrap();
            let bytes = golden::unescape_bytes(bytes).unwrap();
            match name {
                "checkpoint" => restored.restore(&bytes).unwrap(),
                _ => replayed.replay(&parse(&bytes).next().unwrap().unwrap(), Position(1)).unwrap(),
            }
        }
        let vote = Some(Vote::new_committed(2, 1));
        let purged = Some(log_id(2, 1, 1));
        let committed = Some(log_id(2, 1, 2));
        assert_eq!(summarize(&restored), (vote, purged, committed, vec![]));
        let entries = vec![log_id(2, 1, 2), log_id(3, 1, 3)];
        assert_eq!(summarize(&replayed), (vote, purged, committed, entries));
    }
}

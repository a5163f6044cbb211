//! Checks that the files that released nameservers stored alongside their log, and the entries that they exchange, are
//! still read and written unchanged (`docs/internals/compatibility.md`). For the log, see `raft/storage/log/released.rs`; for
//! commands and states, see `stela_meta_state`.

use std::collections::{BTreeMap, BTreeSet};

use openraft::EntryPayload;
use stela_common::fs::{self, Disk};
use stela_golden::variants;
use stela_golden::{assert_golden_round_trip, since_level};
use stela_meta_state::command::{Batch, Command, Proposal};
use stela_meta_state::state::{BACKUP_SCHEDULE, Setting, State};
use stela_types::level::Level;
use stela_types::schema::{Hidden, Table};
use stela_types::wire::Malformed;
use tempfile::tempdir;

use crate::control::backups::{Schedule, schedule};
use crate::error::StartError;
use crate::hold::Hold;
use crate::identity::Identity;
use crate::raft::storage::applied::Applied;
use crate::raft::storage::machine::Store;
use crate::raft::storage::snapshot::Snapshots;
use crate::raft::types::{
    Entry, Image, Membership, Payload, Peer, SnapshotMeta, StoredMembership, log_id,
};
use crate::raft::{codec, recovery};

const FILE: &str = "nameserver.txt";

type Content = EntryPayload<Payload, Membership>;

/// Returns a membership with two voters, one of which is being removed, and a learner.
fn membership() -> Membership {
    let peer = |id: u64| {
        (id, Peer { endpoint: format!("10.0.0.{id}:6527"), dir_uuid: format!("dir {id}") })
    };
    let configs = vec![BTreeSet::from([1, 2]), BTreeSet::from([1])];
    Membership::new(configs, BTreeMap::from([1, 2, 300].map(peer))).unwrap()
}

fn batch(level: u32) -> Batch {
    let proposal = |command| Proposal { request: None, now: 1_700_000_000_000, command };
    let mut commands = vec![proposal(Command::CreateDatabase { name: "db1".into() })];
    if level >= 2 {
        commands.push(proposal(Command::SetLevel { level: Level(level) }));
    }
    Batch { commands }
}

/// Returns a state that, from level 2 on, has a table that only versions supporting that level can read.
fn state(level: u32) -> State {
    let mut state = State {
        cluster: "openmldb".into(),
        applied: 70_000,
        level: Level(level),
        ..State::default()
    };
    if level >= 2 {
        let table = Table { hidden: Some(Hidden::Dropped(7)), ..Table::new("t1", 1, 1) };
        state.tables.insert(table.tid, table);
    }
    state
}

#[test]
fn entries() {
    let contents = variants!(Content { 1: Blank Normal Membership; });
    let entry = |(name, payload)| (name, Entry { log_id: log_id(3, 2, 70_000), payload });
    let samples = |level| {
        let samples = vec![
            ("", Content::Blank),
            ("", Content::Normal(Payload::encode(batch(level)).unwrap())),
            ("", Content::Membership(membership())),
        ];
        contents.named_samples(level, samples).into_iter().map(entry).collect()
    };
    let read = |bytes: &[u8]| {
        let entry = codec::entry_from_bytes(bytes.to_vec().into())?;
        // Decode the entry as a receiving follower does.
        codec::decode_entry(codec::entry(&entry), true)
    };
    assert_golden_round_trip::<_, Malformed>(FILE, "Entry", samples, codec::entry_bytes, read);
}

#[test]
fn identity_file() {
    let identity = |level| Identity {
        cluster: "openmldb".into(),
        endpoint: "10.0.0.1:6527".into(),
        dir_uuid: "0123456789abcdef0123456789abcdef".into(),
        node: 3,
        nameservers: vec!["10.0.0.1:6527".into(), "10.0.0.2:6527".into()],
        level: Level(level),
        hold: if level >= 2 { Hold::UNDATED } else { Hold::default() },
    };
    let write = |identity: &Identity| {
        let dir = tempdir().unwrap();
        identity.write(&Disk::real(), dir.path()).unwrap();
        fs::read(dir.path().join("NAMESERVER")).unwrap()
    };
    let read = |bytes: &[u8]| {
        let dir = tempdir().unwrap();
        fs::write(dir.path().join("NAMESERVER"), bytes).unwrap();
        let mut found = Identity::read(dir.path()).map(Option::unwrap)?;
        if found.hold.holds {
            // Reading the file assigned a timestamp to the hold.
            found.hold = Hold::UNDATED;
        }
        Ok::<_, StartError>(found)
    };
    assert_golden_round_trip(
        FILE,
        "NAMESERVER",
        |level| vec![("file".into(), identity(level))],
        write,
        read,
    );
}

fn read_snapshot(bytes: &[u8]) -> Result<(SnapshotMeta, State), Box<dyn std::error::Error>> {
    let dir = tempdir().unwrap();
    fs::write(dir.path().join("snapshot"), bytes).unwrap();
    let found = Snapshots::open(Disk::real(), dir.path()).unwrap().1;
    let (meta, image) = found.ok_or("it was moved aside")?;
    Ok((meta, State::clone(&*image.state()?)))
}

#[test]
fn the_snapshot() {
    let meta = SnapshotMeta {
        last_log_id: Some(log_id(3, 2, 70_000)),
        last_membership: StoredMembership::new(Some(log_id(0, 0, 0)), membership()),
    };
    let write = |(meta, state): &(SnapshotMeta, State)| {
        let dir = tempdir().unwrap();
        let (snapshots, _) = Snapshots::open(Disk::real(), dir.path()).unwrap();
        snapshots.store(meta, &Image::encode(state).unwrap()).unwrap();
        fs::read(dir.path().join("snapshot")).unwrap()
    };
    let samples = |level| vec![("file".into(), (meta.clone(), state(level)))];
    assert_golden_round_trip(FILE, "Snapshot", samples, write, read_snapshot);
}

fn store(state: State) -> Store {
    let last = Some(log_id(3, 2, state.applied));
    let membership = StoredMembership::new(Some(log_id(0, 0, 0)), membership());
    Store::new(Applied { state, last, membership })
}

/// `stela cluster backup` writes this file, and `stela cluster restore` reads it.
#[test]
fn the_saved_metadata() {
    let write = |state: &State| recovery::save(&store(state.clone()), true).unwrap().to_vec();
    let read = |bytes: &[u8]| {
        let dir = tempdir().unwrap();
        let file = dir.path().join("metadata");
        let new = dir.path().join("new");
        fs::write(&file, bytes).unwrap();
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let started = runtime.block_on(recovery::restore_directory(&file, &new, "10.0.0.9:6527"));
        let started = started.map_err(|e| e.to_string())?;
        assert_eq!((started.cluster.as_str(), started.last), ("openmldb", 70_000));
        read_snapshot(bytes).map(|(_, state)| state)
    };
    assert_golden_round_trip(
        FILE,
        "Metadata",
        since_level(2, |level| vec![("file".into(), state(level))]),
        write,
        read,
    );
}

/// Nameservers of different versions compare this checksum.
#[test]
fn the_checksum_of_a_state() {
    let read = |bytes: &[u8]| bytes.try_into().map(u64::from_le_bytes);
    let samples = since_level(2, |level| vec![("state".into(), store(state(level)).digest().sum)]);
    assert_golden_round_trip(FILE, "Digest", samples, |sum| sum.to_le_bytes().to_vec(), read);
}

/// The schedule is stored as JSON in a setting.
#[test]
fn the_schedule_of_backups() {
    let sample = |level| Schedule {
        to: "/backups".into(),
        every_s: 3600,
        keep: 24,
        log: true,
        rehearse_s: (level >= 3).then_some(86_400),
        by_admin: (level >= 3).then_some(true),
    };
    let read = |bytes: &[u8]| {
        let value = String::from_utf8(bytes.to_vec()).unwrap();
        let setting = Setting { value, by: String::new(), at: 0 };
        let config = BTreeMap::from([(BACKUP_SCHEDULE.to_owned(), setting)]);
        schedule(&State { config, ..State::default() }).ok_or("it is none")
    };
    assert_golden_round_trip(
        FILE,
        "Schedule",
        since_level(2, |level| vec![("setting".into(), sample(level))]),
        |it| serde_json::to_vec(it).unwrap(),
        read,
    );
}

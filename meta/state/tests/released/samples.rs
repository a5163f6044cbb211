//! A sample of each command and reply. Every field is set, and every optional field is absent once.

use stela_meta_state::command::{ChangeInSync, Command, Elect, Register, SyncedLog, Work};
use stela_meta_state::op::{OpKind, OpStatus};
use stela_meta_state::reply::Reply;
use stela_types::ids::{Epoch, Incarnation, JobId, Offset, OpId, TableId, Version};
use stela_types::level::Level;
use stela_types::position::Position;
use stela_types::schema::{Ack, OptionChanges, Read, Sync};
use stela_types::wire::Member;

use super::{key, level_2, level_5, node, objects, orders, tablet};

fn register(level: u32) -> Register {
    Register {
        endpoint: "10.0.0.1:9527".into(),
        starts: vec![Incarnation(7), Incarnation(u64::MAX)],
        dir_uuid: "0123456789abcdef0123456789abcdef".into(),
        boot_id: "boot".into(),
        clean: true,
        corrupt: vec![key()],
        highest: TableId(300),
        level: Level(level),
        log_end: Position(if level >= 3 { 1 << 33 } else { 0 }),
    }
}

fn elect() -> Elect {
    Elect {
        key: key(),
        expected: Version(400),
        leader: tablet(1),
        incarnation: Incarnation(1 << 40),
        auto: true,
        surrendered: Some(tablet(2)),
        unclean: Some("T1 has 5, T2 has 4".into()),
    }
}

fn member(id: u32, untrusted: bool) -> Member {
    Member { tablet: tablet(id), incarnation: Incarnation(5_000_000_000), untrusted }
}

fn synced_log(id: u32) -> SyncedLog {
    SyncedLog { tablet: tablet(id), incarnation: Incarnation(1 << 40), upto: Position(1 << 33) }
}

fn set_table(all: bool, level: u32) -> Command {
    Command::SetTable {
        db: "db1".into(),
        name: "t1".into(),
        changes: OptionChanges {
            ack: all.then_some(Ack::Leader),
            sync: all.then_some(Sync::Interval(100)),
            min_insync: all.then_some(2),
            read: all.then_some(Read::Confirm),
            min_insync_zones: (all && level >= 4).then_some(2),
            leader_zone: (all && level >= 4).then(|| objects::locality().zone),
            split_size_mb: (all && level >= 5).then_some(4096),
            min_insync_majority: false,
            replicas: None,
        },
    }
}

pub(super) fn commands(level: u32) -> Vec<(&'static str, Command)> {
    let (db, name) = (|| "db1".to_owned(), || "t1".to_owned());
    let work = |to| Work { kind: OpKind::Migrate, key: key(), tablet: tablet(1), to };
    let mut commands = vec![
        ("", Command::Bootstrap { cluster: "openmldb".into() }),
        (
            "",
            Command::SetLocality {
                tablet: tablet(1),
                incarnation: Incarnation(1 << 40),
                locality: objects::locality(),
            },
        ),
        (
            "",
            Command::SetQuota { db: db(), max_bytes: Some(1 << 40), write_bytes_per_second: None },
        ),
        (
            "rate",
            Command::SetQuota { db: db(), max_bytes: None, write_bytes_per_second: Some(1 << 20) },
        ),
        (
            "",
            Command::Replication(stela_meta_state::standby::StandbyChange::BeginSwitchover(
                "west".into(),
            )),
        ),
        ("", Command::TakeOver { node: node() }),
        (
            "",
            Command::SetConfig {
                key: "auto_failover".into(),
                value: "false".into(),
                by: "me".into(),
            },
        ),
        ("", Command::CreateDatabase { name: db() }),
        ("", Command::DropDatabase { name: db() }),
        (
            "",
            Command::CreateTable {
                table: objects::table(level),
                placement: vec![vec![tablet(1), tablet(2)], vec![tablet(2), tablet(1)]],
            },
        ),
        ("few", Command::CreateTable { table: objects::plain_table(), placement: Vec::new() }),
        ("", Command::DropTable { db: db(), name: name() }),
        ("", Command::ConfirmDropped { tid: TableId(9), tablet: tablet(3) }),
        ("", Command::Register(register(level))),
        (
            "first",
            Command::Register(Register {
                starts: vec![Incarnation(1)],
                clean: false,
                corrupt: Vec::new(),
                highest: TableId(0),
                level: Level::FIRST,
                log_end: Position(0),
                ..register(level)
            }),
        ),
        ("", Command::Offline { tablet: tablet(1), incarnation: Incarnation(77), auto: true }),
        ("", Command::Online { tablet: tablet(1), incarnation: Incarnation(77) }),
        ("", Command::Elect(elect())),
        (
            "plain",
            Command::Elect(Elect { auto: false, surrendered: None, unclean: None, ..elect() }),
        ),
        ("", Command::Switch { key: key(), target: Some(tablet(2)) }),
        ("any", Command::Switch { key: key(), target: None }),
        ("", Command::EndSwitch { key: key(), op: OpId(6), why: "it took too long".into() }),
        ("", set_table(true, level)),
        ("none", set_table(false, level)),
        (
            "",
            Command::ChangeInSync(ChangeInSync {
                key: key(),
                epoch: Epoch(4),
                expected: Version(400),
                in_sync: vec![member(1, false), member(2, true)],
                by: tablet(1),
                by_incarnation: Incarnation(1 << 40),
                eligibility: Default::default(),
                silent: Vec::new(),
            }),
        ),
        ("", Command::Started { key: key(), epoch: Epoch(4), start: Offset(1 << 33) }),
        ("", Command::Order(orders::orders(level).remove(0).1)),
        ("", Command::StartOp { op: OpId(300) }),
        ("", Command::RemoveReplica { op: OpId(300) }),
        ("", Command::EndOp { op: OpId(300), status: OpStatus::Failed, why: "no room".into() }),
        ("", Command::ConfirmRemoved { key: key(), tablet: tablet(2) }),
        ("", Command::ContinueJob { job: JobId(2), work: vec![work(Some(tablet(2))), work(None)] }),
        (
            "",
            Command::EndJob { job: JobId(2), status: OpStatus::Done, why: "all is spread".into() },
        ),
        (
            "",
            Command::UpdateOp { op: OpId(300), status: OpStatus::Doing, task: "kLoadTable".into() },
        ),
        ("", Command::Maintain { work: vec![work(Some(tablet(2))), work(None)] }),
        ("", Command::SetLevel { level: Level(level) }),
        ("", Command::Purge { tid: TableId(9) }),
        (
            "",
            Command::NoteBackup {
                place: "/backups".into(),
                status: OpStatus::Failed,
                task: "3/8".into(),
                why: "no room".into(),
            },
        ),
        ("", Command::ChangeAccess(level_2::access_changes().remove(0).1)),
        (
            "",
            Command::EndRestore {
                restored: [(TableId(9), vec![vec![member(1, false), member(2, true)], vec![]])]
                    .into(),
            },
        ),
        ("", Command::NoteSynced { logs: vec![synced_log(1), synced_log(200)] }),
        ("", Command::Distrust { key: key(), expected: Version(400), tablet: tablet(2) }),
    ];
    if level >= 5 {
        commands.extend(level_5::commands());
    }
    if level >= 6 {
        commands.extend(super::level_6::commands());
    }
    commands
}

pub(super) fn replies() -> Vec<(&'static str, Reply)> {
    vec![
        ("", Reply::Done),
        ("", Reply::Created(TableId(5))),
        ("", Reply::Registered(tablet(200))),
        ("", Reply::Controller(70_000)),
        ("", Reply::Job(JobId(3))),
        ("", Reply::Version(Version(1 << 40))),
        ("", Reply::Refused { code: 307, text: "it was decided on another version".into() }),
    ]
}

//! A sample object of each kind, with its key. Every field of the level is set, and every optional field is absent
//! once.

use std::collections::{BTreeMap, BTreeSet};

use stela_meta_state::job::{Job, JobKind, MovedLeader};
use stela_meta_state::object::{Key, Meta, Object};
use stela_meta_state::op::{Op, OpKind, OpStatus};
use stela_meta_state::reply::Reply;
use stela_meta_state::state::{
    Controller, Counters, Doubt, Leadership, Partition, Removal, Replica, Session, Setting, Switch,
    Tablet, Tombstone,
};
use stela_types::history::{Before, IndexBefore};
use stela_types::ids::{Epoch, Incarnation, JobId, Offset, OpId, TableId, Version};
use stela_types::level::Level;
use stela_types::locality::{Locality, Zone};
use stela_types::position::Position;
use stela_types::schema::{
    Ack, Added, Column, ColumnType, Hidden, Index, Options, Read, Replace, Sync, Table, TimeUnit,
    Ttl, TtlKind,
};
use stela_types::wire::Member;

use super::{key, level_2, level_3, level_4, node, tablet};

/// Returns a table with a schema, an added index and a deleted index.
pub(super) fn table(level: u32) -> Table {
    let column = |name: &str, kind, not_null| Column { name: name.into(), kind, not_null };
    let index = |name: &str, columns: &[&str], ts: Option<&str>| Index {
        name: name.into(),
        columns: columns.iter().map(|c| (*c).to_owned()).collect(),
        ts: ts.map(str::to_owned),
        ttl: Ttl { kind: TtlKind::AbsAndLat, abs: 60, lat: 3 },
        deleted: ts.is_none(),
        added: Added { version: 2, filling: ts.is_some() },
        escaped: level >= 3,
        time_unit: None,
    };
    let mut table = Table {
        tid: TableId(70_000),
        stream: (level >= 4).then_some(stela_types::ids::StreamId(u64::MAX - 2)),
        ttl_changed: if level >= 5 { 1_700_000_000_009 } else { 0 },
        split: (level >= 5).then_some(stela_types::schema::SplitCounts { initial: 4, target: 16 }),
        column_sources: (level >= 5)
            .then(|| {
                (
                    "card".into(),
                    stela_types::schema::ColumnSource { name: "card".into(), is_tag: true },
                )
            })
            .into_iter()
            .collect(),
        db: "db1".into(),
        name: "t1".into(),
        columns: vec![
            column("card", ColumnType::Varchar, true),
            column("ts", ColumnType::Timestamp, false),
            column("amount", ColumnType::Double, false),
        ],
        indexes: vec![
            index("card", &["card"], None),
            index("both", &["card", "amount"], Some("ts")),
        ],
        partition_num: 8,
        replica_num: 3,
        options: Options {
            ack: Ack::Leader,
            sync: Sync::Interval(100),
            min_insync: 2,
            read: Read::Confirm,
            replace: if level >= 3 { Replace::Time } else { Replace::Nothing },
            min_insync_zones: if level >= 4 { 2 } else { 1 },
            leader_zone: if level >= 4 { locality().zone } else { Zone::NONE },
            split_size_mb: if level >= 5 { 4096 } else { 0 },
            min_insync_majority: level >= 6,
        },
        created_index: 300,
        added_columns: 1,
        hidden: (level >= 2).then_some(Hidden::Dropped(1_700_000_000_000)),
        created: if level >= 3 { 1_600_000_000_000 } else { 0 },
        before: if level >= 3 { vec![before()] } else { Vec::new() },
        declared_replicas: if level >= 6 { 5 } else { 0 },
    };
    if level >= 4 {
        table.columns.push(column("ticks", ColumnType::BigInt, false));
        table.indexes.push(Index {
            ttl: Ttl::either(60, 70_000),
            time_unit: Some(TimeUnit::Microseconds),
            ..index("ticks", &["card"], Some("ticks"))
        });
    }
    table
}

fn before() -> Before {
    let ttl = Ttl { kind: TtlKind::Latest, abs: 0, lat: 1 };
    let index = IndexBefore { ttl, deleted: true, filling: true };
    Before {
        until: 1_650_000_000_000,
        name: "t0".into(),
        dropped: 1_640_000_000_000,
        columns: 2,
        indexes: vec![index],
    }
}

/// Returns a schemaless table, as created by `create t 0 1 1`.
pub(super) fn plain_table() -> Table {
    Table::new("plain", 1, 1)
}

fn partition(all: bool, level: u32) -> Partition {
    let member = Member { tablet: tablet(1), incarnation: Incarnation(1 << 40), untrusted: all };
    Partition {
        resets: if all && level >= 4 { 2 } else { 0 },
        failovers: if all && level >= 4 { 3 } else { 0 },
        replicas: vec![Replica {
            tablet: tablet(1),
            was_leader: all,
            held: all,
            doubt: all.then_some(Doubt::Tail),
            is_new: all && level >= 6,
        }],
        epoch: Epoch(4),
        leader: tablet(1),
        leader_incarnation: Incarnation(1 << 40),
        in_sync: vec![member],
        version: Version(400),
        history: vec![Leadership {
            epoch: Epoch(4),
            leader: tablet(1),
            unclean: all,
            surrendered: all.then_some(tablet(2)),
            start: all.then_some(Offset(17)),
            spread: all && level >= 3,
        }],
        refused_shrink_at: if all { 1_700_000_000_000 } else { 0 },
        refused_shrink_epoch: Epoch(if all { 3 } else { 0 }),
        last_unclean: Epoch(if all { 4 } else { 0 }),
        uncleans: all.into(),
        switch: all.then_some(Switch { target: Some(tablet(2)), op: OpId(300) }),
        queue: if all { vec![OpId(300), OpId(301)] } else { Vec::new() },
        may_lose_tail: all,
        copies_unknown: all && level >= 2,
        began_again: (all && level >= 3).then_some(Version(300)),
        eligibility: if all && level >= 5 {
            super::level_5::eligibility()
        } else {
            Default::default()
        },
        confirmed_eligible: if all && level >= 5 { vec![tablet(2)] } else { Vec::new() },
        split_points: if all && level >= 5 {
            vec![super::level_5::SPLIT_POINT]
        } else {
            Vec::new()
        },
        inherited_uncleans: if all && level >= 5 { 2 } else { 0 },
        target_replicas: (all && level >= 6).then_some(5),
    }
}

pub(super) fn locality() -> Locality {
    Locality::new("eu-1a", "node-7").unwrap()
}

fn a_tablet(all: bool, level: u32) -> Tablet {
    Tablet {
        endpoint: "10.0.0.1:9527".into(),
        incarnation: Incarnation(1 << 40),
        starts: vec![Incarnation(5), Incarnation(1 << 40)],
        dir_uuid: "0123456789abcdef0123456789abcdef".into(),
        boot_id: "boot".into(),
        healthy: all,
        since: 1_700_000_000_000,
        version: Version(12),
        past: if all { vec![Incarnation(3)] } else { Vec::new() },
        leaving: all,
        sdk_endpoint: if all { "1.2.3.4:5".into() } else { String::new() },
        level: if all { Level(level) } else { Level::FIRST },
        synced: Position(if all && level >= 3 { 1 << 33 } else { 0 }),
        locality: if all && level >= 4 { locality() } else { Locality::default() },
        restart_is_planned: all && level >= 6,
    }
}

pub(super) fn op(all: bool) -> Op {
    let text = |text: &str| if all { text.to_owned() } else { String::new() };
    Op {
        kind: OpKind::Migrate,
        db: "db1".into(),
        name: "t1".into(),
        key: key(),
        tablet: tablet(1),
        status: if all { OpStatus::Failed } else { OpStatus::Inited },
        auto: all,
        task: text("kAddTableInfo"),
        start: 1_700_000_000,
        end: if all { 1_700_000_001 } else { 0 },
        version: Version(500),
        to: all.then_some(tablet(2)),
        parent: all.then_some(OpId(299)),
        job: all.then_some(JobId(2)),
        limit: if all { 2 } else { 0 },
        hold: all,
        maintains: false,
        reason: text("no room"),
    }
}

fn job(all: bool, level: u32) -> Job {
    Job {
        kind: if all { JobKind::PreUpgrade } else { JobKind::ScaleOut },
        tablets: if all { vec![tablet(1)] } else { Vec::new() },
        allow_single_replica: all,
        status: if all { OpStatus::Done } else { OpStatus::Doing },
        moved: match all {
            true => vec![
                MovedLeader { key: key(), extra: Some(tablet(3)) },
                MovedLeader { key: key(), extra: None },
            ],
            false => Vec::new(),
        },
        done: if all { 5 } else { 0 },
        failed: all.into(),
        start: 1_700_000_000,
        end: if all { 1_700_000_100 } else { 0 },
        reason: if all { "it leads nothing".into() } else { String::new() },
        version: Version(501),
        split: (all && level >= 5).then(super::level_5::split_job),
    }
}

pub(super) fn objects(level: u32) -> Vec<(&'static str, Key, Object)> {
    let other = stela_types::ids::PartitionKey::new(5, 0);
    let meta = Meta {
        cluster: "openmldb".into(),
        counters: Counters {
            table: 70_000,
            tablet: 3,
            op: 301,
            job: 2,
            session: 9,
            uncleans: if level >= 3 { 4 } else { 0 },
            table_epoch: if level >= 6 { 6 } else { 0 },
        },
        controller: Controller { epoch: 6, node: node() },
        applied: 1 << 33,
        level: Level(level),
    };
    let removal = Removal { created_index: 300, version: Version(450) };
    let waiting = BTreeSet::from([tablet(1), tablet(3)]);
    let tombstone = Tombstone { created_index: 7, waiting, version: Version(460) };
    let setting = Setting { value: "false".into(), by: "me".into(), at: 1_700_000_000_000 };
    let session = |reply| Session { seq: 7, reply, used: 9 };
    let refused = Reply::Refused { code: 307, text: "no".into() };
    let mut objects = vec![
        ("", Key::Meta, Object::Meta(meta)),
        ("", Key::Database("db1".into()), Object::Database(Version(2))),
        ("", Key::Table(TableId(70_000)), Object::Table(table(level))),
        ("plain", Key::Table(TableId(5)), Object::Table(plain_table())),
        ("", Key::Partition(key()), Object::Partition(partition(true, level))),
        ("plain", Key::Partition(other), Object::Partition(partition(false, level))),
        ("", Key::Tablet(tablet(1)), Object::Tablet(a_tablet(true, level))),
        ("plain", Key::Tablet(tablet(2)), Object::Tablet(a_tablet(false, level))),
        ("", Key::Tombstone(TableId(4)), Object::Tombstone(tombstone)),
        ("", Key::Removal(key()), Object::Removal(BTreeMap::from([(tablet(2), removal)]))),
        ("", Key::Op(OpId(300)), Object::Op(Op { maintains: level >= 3, ..op(true) })),
        ("plain", Key::Op(OpId(301)), Object::Op(op(false))),
        ("", Key::Job(JobId(1)), Object::Job(job(true, level))),
        ("plain", Key::Job(JobId(2)), Object::Job(job(false, level))),
        ("", Key::Config("auto_failover".into()), Object::Config(setting)),
        ("", Key::Session(u64::MAX), Object::Session(session(Reply::Created(TableId(5))))),
        ("refused", Key::Session(1), Object::Session(session(refused))),
    ];
    if level >= 2 {
        objects.extend(level_2::objects());
    }
    if level >= 3 {
        objects.extend(level_3::objects());
    }
    if level >= 4 {
        objects.extend(level_4::objects());
    }
    if level >= 5 {
        objects.extend(super::level_5::objects());
    }
    objects
}

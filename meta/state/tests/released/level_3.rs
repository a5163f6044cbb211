//! Samples and a history of what level 3 added to the metadata.

use std::collections::BTreeMap;

use stela_meta_state::command::{AccessChange, Command, Elect, Register, SyncedLog, Work};
use stela_meta_state::object::{Key, Object};
use stela_meta_state::op::OpKind;
use stela_meta_state::order::{Alter, Order, TableRef};
use stela_meta_state::state::{
    AUTO_BALANCE, BACKUP_MADE, BACKUP_PROVEN, Doubt, LEADERS_TOGETHER, Setting,
};
use stela_types::access::{ALL, Access, Role, User};
use stela_types::ids::{PartitionKey, TabletId};
use stela_types::level::Level;
use stela_types::position::Position;
use stela_types::schema::{Index, Table, Ttl};

use super::super::World;
use super::{level_2, objects};

const SETTINGS: [(&str, &str); 4] = [
    (AUTO_BALANCE, "false"),
    (LEADERS_TOGETHER, "true"),
    (BACKUP_MADE, r#"{"time":1700000000000,"elsewhere":true}"#),
    (BACKUP_PROVEN, r#"{"time":1700000000000,"at":1700000000001}"#),
];

pub(super) fn access() -> Access {
    Access { servers_tls: true, ..level_2::access() }
}

pub(super) fn access_changes() -> Vec<(&'static str, AccessChange)> {
    vec![
        ("", AccessChange::ServersTls(true)),
        ("off", AccessChange::ServersTls(false)),
        ("", AccessChange::Bring { users: access().users }),
        ("none", AccessChange::Bring { users: BTreeMap::new() }),
    ]
}

pub(super) fn objects() -> Vec<(&'static str, Key, Object)> {
    let object = |(key, value): (&'static str, &str)| {
        let setting = Setting { value: value.into(), by: "me".into(), at: 1_700_000_000_000 };
        (key, Key::Config(key.into()), Object::Config(setting))
    };
    SETTINGS.map(object).to_vec()
}

/// A cluster that has applied every command and rule of level 3.
pub(super) fn history() -> World {
    let mut world = super::history::world_at(3);
    let tablets = ["a:1", "b:1", "c:1"].map(|endpoint| {
        let registration = Register { level: Level(3), ..world.registration(endpoint) };
        world.register_as(registration)
    });
    let key = create_and_alter(&mut world, &tablets);
    spread_leader(&mut world, key, tablets[1]);
    world.done(Command::Distrust { key, expected: world.of(key).version, tablet: tablets[2] });
    return_with_stale_disk(&mut world, key, tablets[0]);
    drop_after_unclean_election(&mut world, key, tablets);
    for (key, value) in SETTINGS {
        world.done(Command::SetConfig { key: key.into(), value: value.into(), by: "me".into() });
    }
    let roles = BTreeMap::from([(ALL.into(), Role::Admin)]);
    let admin = User { password: "hash".into(), roles, ..User::default() };
    for change in [
        AccessChange::Bring { users: BTreeMap::from([("ann".into(), admin)]) },
        AccessChange::Switch { on: Some(true), tls: None },
        AccessChange::ServersTls(true),
    ] {
        world.done(Command::ChangeAccess(change));
    }
    assert!(world.state.access().servers_tls);
    world
}

/// Creates a table with `replace=time`, whose index gets escaped keys and whose earlier definition is kept.
fn create_and_alter(world: &mut World, tablets: &[TabletId]) -> PartitionKey {
    let sample = objects::table(3);
    let ttl = sample.indexes[0].ttl;
    let index = Index { ttl, ..Index::new("card", &["card"]) };
    let mut table = Table { db: "db".into(), columns: sample.columns, ..Table::new("t", 1, 3) };
    (table.indexes, table.options.replace) = (vec![index], sample.options.replace);
    let tid = world.create_as(table, &[tablets]);
    world.now += 1000;
    let change = Alter::Ttl { ttl: Ttl { abs: 90, ..ttl }, index: String::new() };
    world.done(Command::Order(Order::Alter { table: TableRef::Id(tid), change }));
    let table = &world.state.tables[&tid];
    assert!(table.indexes[0].escaped && table.created > 0 && !table.before.is_empty());
    PartitionKey { tid, pid: 0.into() }
}

fn spread_leader(world: &mut World, key: PartitionKey, to: TabletId) {
    let tablet = world.of(key).leader;
    let work = vec![Work { kind: OpKind::ChangeLeader, key, tablet, to: Some(to) }];
    world.done(Command::Maintain { work });
    let op = world.of(key).queue[0];
    world.done(Command::Elect(Elect { surrendered: Some(tablet), ..world.elect(key, to) }));
    assert!(world.state.ops[&op].maintains && world.of(key).history.last().unwrap().spread);
}

fn return_with_stale_disk(world: &mut World, key: PartitionKey, tablet: TabletId) {
    let log = SyncedLog { tablet, incarnation: world.incarnation(tablet), upto: Position(1 << 33) };
    world.done(Command::NoteSynced { logs: vec![log] });
    let endpoint = world.state.tablets[&tablet].endpoint.clone();
    let stale = Register { level: Level(3), log_end: Position(7), ..world.registration(&endpoint) };
    world.register_as(stale);
    assert!(world.of(key).replicas.iter().any(|replica| replica.doubt == Some(Doubt::Disk)));
}

fn drop_after_unclean_election(world: &mut World, key: PartitionKey, tablets: [TabletId; 3]) {
    world.offline(tablets[1]);
    let unclean = Some("c:1 has 5".into());
    world.done(Command::Elect(Elect { auto: false, unclean, ..world.elect(key, tablets[2]) }));
    world.done(Command::DropTable { db: "db".into(), name: "t".into() });
    world.done(Command::Purge { tid: key.tid });
    assert_eq!(world.state.counters.uncleans, 1);
}

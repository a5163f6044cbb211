//! A history with every command of level 2, applied by a nameserver that was recovered after a loss of quorum.

use std::collections::BTreeMap;

use stela_meta_state::command::{AccessChange, Command, Elect, Register, Work};
use stela_meta_state::op::{OpKind, OpStatus};
use stela_meta_state::order::{AdoptedReplicas, Order, TableRef};
use stela_meta_state::state::State;
use stela_types::access::{ALL, Role, Token, User};
use stela_types::ids::{Epoch, PartitionKey, TableId, TabletId};
use stela_types::schema::{Hidden, Table};
use stela_types::wire::Member;

use super::super::{World, table};

/// Returns the recovered state, and the world with the batches applied since.
pub(super) fn history(level: u32) -> (State, World) {
    let mut world = super::history::world_at(level);
    let tablets = ["a:1", "b:1", "c:1"].map(|endpoint| world.register(endpoint));
    let tid = world.create("t", &[&tablets[..2], &tablets[1..]]);
    world.state = world.state.clone().recovered(1 << 30, world.now);
    world.log.clear();
    let start = world.state.clone();
    adopt(&mut world, tid);
    move_and_forget(&mut world);
    drop_and_restore(&mut world);
    maintain(&mut world, PartitionKey { tid, pid: 0.into() });
    change_access(&mut world);
    (start, world)
}

/// Registers the tablet that has the directory of `known` at `endpoint`.
fn register_at(world: &mut World, known: &str, endpoint: &str) -> TabletId {
    let registration = world.registration(known);
    world.register_as(Register {
        endpoint: endpoint.into(),
        level: world.state.level,
        ..registration
    })
}

fn adopt(world: &mut World, tid: TableId) {
    let [a, ..] = ["a:1", "b:1", "c:1"].map(|endpoint| register_at(world, endpoint, endpoint));
    let adopted = |endpoints: &[&str]| AdoptedReplicas {
        epoch: Epoch(7),
        endpoints: endpoints.iter().map(|&endpoint| endpoint.into()).collect(),
    };
    let known = world.state.tables[&tid].clone();
    let partitions = vec![adopted(&["c:1"]), adopted(&[])];
    world.done(Command::Order(Order::Adopt { table: known, partitions }));
    let key = PartitionKey { tid, pid: 0.into() };
    let elect = Elect { unclean: Some("a:1 has 5".into()), ..world.elect(key, a) };
    world.done(Command::Elect(elect));
    let unknown = Table { tid: TableId(9_000), db: "lost".into(), ..table("found", 1, 2) };
    let order = Order::Adopt {
        table: Table { created_index: 300, ..unknown },
        partitions: vec![adopted(&["a:1", "b:1"])],
    };
    world.done(Command::Order(order));
}

fn move_and_forget(world: &mut World) {
    // One tablet takes the address of another, which then returns at a new address.
    register_at(world, "b:1", "c:1");
    let displaced = Register { dir_uuid: "dir of c:1".into(), ..world.registration("c:2") };
    world.register_as(Register { level: world.state.level, ..displaced });
    let gone = register_at(world, "d:1", "d:1");
    world.offline(gone);
    world.done(Command::Order(Order::Forget { endpoint: "d:1".into() }));
}

fn drop_and_restore(world: &mut World) {
    let tablets = ["a:1", "c:1"].map(|endpoint| world.state.tablet(endpoint).unwrap().0);
    let drop = |name: &str| Command::DropTable { db: "db".into(), name: name.into() };
    let tid = world.create("dropped", &[&tablets]);
    world.done(drop("dropped"));
    let dropped = TableRef::Name { db: "db".into(), name: "dropped".into() };
    world.done(Command::Order(Order::Undrop { table: dropped, name: "back".into() }));
    world.done(drop("back"));
    world.done(Command::Purge { tid });
    for tablet in tablets {
        world.done(Command::ConfirmDropped { tid, tablet });
    }

    let hidden = Some(Hidden::Restoring(world.now));
    let tid = world.create_as(Table { hidden, ..table("restored", 1, 2) }, &[&tablets]);
    let has = |tablet| Member { tablet, incarnation: world.incarnation(tablet), untrusted: false };
    let restored = BTreeMap::from([(tid, vec![tablets.map(has).to_vec()])]);
    world.done(Command::EndRestore { restored });

    for (key, value) in [("backup_id", "1f"), ("backup_schedule", "{}"), ("backup_last", "7")] {
        let (key, value, by) = (key.into(), value.into(), "me".into());
        world.done(Command::SetConfig { key, value, by });
    }
    for (status, task, reason) in [(OpStatus::Doing, "1/8", ""), (OpStatus::Failed, "", "no room")]
    {
        let (place, task, reason) = ("/backups".into(), task.into(), reason.into());
        world.done(Command::NoteBackup { place, status, task, why: reason });
    }
}

fn maintain(world: &mut World, key: PartitionKey) {
    let (tablet, next) = (world.of(key).leader, world.state.tablet("c:1").unwrap().0);
    let work = vec![Work { kind: OpKind::ChangeLeader, key, tablet, to: Some(next) }];
    world.done(Command::Maintain { work });
}

fn change_access(world: &mut World) {
    let token = Token { hash: "9f86".into(), made: world.now, until: 0 };
    let admin = User {
        password: "hash".into(),
        roles: BTreeMap::from([(ALL.into(), Role::Admin)]),
        tokens: BTreeMap::from([("old".into(), token.clone())]),
    };
    let name = |name: &str| name.to_owned();
    for change in [
        AccessChange::Create { name: name("ann"), user: admin },
        AccessChange::Create { name: name("bob"), user: User::default() },
        AccessChange::Switch { on: Some(true), tls: None },
        AccessChange::Change {
            name: name("ann"),
            password: Some("another hash".into()),
            roles: BTreeMap::from([("db".into(), Some(Role::Writer)), ("other".into(), None)]),
            tokens: BTreeMap::from([("new".into(), Some(token)), ("old".into(), None)]),
        },
        AccessChange::Remove { name: name("bob") },
    ] {
        world.done(Command::ChangeAccess(change));
    }
}

//! Samples and a history of what level 4 added to the metadata, apart from [replication](super::standbys).

use stela_meta_state::command::{Command, Work};
use stela_meta_state::job::JobKind;
use stela_meta_state::object::{Key, Object};
use stela_meta_state::op::{OpKind, OpStatus};
use stela_meta_state::order::Order;
use stela_meta_state::reply::Reply;
use stela_meta_state::state::{CLUSTER_ID, Setting};
use stela_types::ids::{PartitionKey, TabletId};
use stela_types::quota::Quota;
use stela_types::schema::{Index, OptionChanges, Table, TimeUnit, Ttl};

use super::history::world_at;
use super::{objects, standbys};
use crate::placement::set_zone;
use crate::quotas::set_quota;
use crate::{World, set, table};

const ID: &str = "0123456789abcdef0123456789abcdef";
pub(super) const QUOTA: Quota = Quota { max_bytes: 1 << 40, write_bytes_per_second: 1 << 20 };

pub(super) fn objects() -> Vec<(&'static str, Key, Object)> {
    let settings = [
        (CLUSTER_ID, ID.to_owned()),
        ("quota/db1", serde_json::to_string(&QUOTA).unwrap()),
        ("leader_mode", "true".to_owned()),
        ("replication", serde_json::to_string(&standbys::standby()).unwrap()),
        ("replication_watermarks", serde_json::to_string(&standbys::watermarks()).unwrap()),
    ];
    let object = |(key, value): (&'static str, String)| {
        let setting = Setting { value, by: String::new(), at: 1_700_000_000_000 };
        (key, Key::Config(key.into()), Object::Config(setting))
    };
    settings.map(object).to_vec()
}

/// A cluster that has applied the commands and rules of level 4.
pub(super) fn history() -> World {
    let mut world = world_at(4);
    world.done(set(CLUSTER_ID, ID));
    let [a, b, spare] = ["a:1", "b:1", "c:1"].map(|endpoint| world.register(endpoint));

    // Zones are assigned before and after a table exists.
    world.done(set_zone(&world, a, "east"));
    let key = PartitionKey { tid: world.create("t", &[&[a, b]]), pid: 0.into() };
    world.done(set_zone(&world, b, "west"));
    world.done(set_zone(&world, spare, "west"));
    let changes = OptionChanges::parse(&["min_insync_zones=2", "leader_zone=west"]).unwrap();
    world.done(Command::SetTable { db: "db".into(), name: "t".into(), changes });

    create_with_time_unit(&mut world, a);
    cancel_automatic_move(&mut world, key, b, spare);
    cancel_migration_in_its_last_step(&mut world, key, b, spare);
    shrink_after_return(&mut world, [a, b]);
    drain_and_restart(&mut world);
    set_quotas(&mut world);
    world
}

fn create_with_time_unit(world: &mut World, tablet: TabletId) {
    let index = Index {
        ts: Some("ticks".into()),
        ttl: Ttl::either(60, 5000),
        time_unit: Some(TimeUnit::Nanoseconds),
        ..Index::new("card", &["card"])
    };
    let columns = objects::table(4).columns;
    world.create_as(Table { columns, indexes: vec![index], ..table("ticks", 1, 1) }, &[&[tablet]]);
}

fn cancel_automatic_move(world: &mut World, key: PartitionKey, from: TabletId, to: TabletId) {
    let steps = [(OpKind::AddReplica, to, Some(to)), (OpKind::DelReplica, from, None)];
    let work = steps.map(|(kind, tablet, to)| Work { kind, key, tablet, to }).to_vec();
    world.done(Command::Maintain { work });
    let op = world.of(key).queue[0];
    world.done(Command::StartOp { op });
    world.done(Command::Order(Order::CancelOp(op)));
    assert!(world.of(key).queue.is_empty());
    world.done(Command::ConfirmRemoved { key, tablet: to });
}

fn cancel_migration_in_its_last_step(
    world: &mut World,
    key: PartitionKey,
    from: TabletId,
    to: TabletId,
) {
    let work = vec![Work { kind: OpKind::Migrate, key, tablet: from, to: Some(to) }];
    world.done(Command::Maintain { work });
    let op = world.of(key).queue[0];
    world.done(Command::StartOp { op });
    world.done(Command::ChangeInSync(world.change(key, &[], &[to])));
    world.done(Command::RemoveReplica { op });
    world.done(Command::Order(Order::CancelOp(op)));
    assert!(world.in_sync(key).contains(&to));
}

/// A leader may remove its only follower from the in-sync set if that follower has just returned.
fn shrink_after_return(world: &mut World, [leader, follower]: [TabletId; 2]) {
    let key = PartitionKey { tid: world.create("pair", &[&[leader, follower]]), pid: 0.into() };
    world.restart(follower);
    world.shrink(key, &[follower]);
}

fn drain_and_restart(world: &mut World) {
    let drained = world.register("d:1");
    let endpoints = vec!["d:1".into()];
    let order = Order::StartJob { kind: JobKind::ScaleIn, endpoints, allow_single_replica: false };
    let Reply::Job(job) = world.done(Command::Order(order)) else { panic!("no job was started") };
    world.done(Command::EndJob { job, status: OpStatus::Done, why: String::new() });
    world.restart(drained);
    assert!(world.state.tablets[&drained].leaving);
}

/// Sets a quota that stays, and one that ends with its database.
fn set_quotas(world: &mut World) {
    world.done(Command::CreateDatabase { name: "limited".into() });
    world.done(set_quota("limited", Some(1 << 30), None));
    world.done(set_quota("db", None, Some(1 << 20)));
    world.done(Command::DropDatabase { name: "limited".into() });
}

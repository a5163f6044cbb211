//! Samples and histories of replication between clusters, which level 4 introduced.

use std::collections::{BTreeMap, BTreeSet};

use stela_meta_state::command::Command;
use stela_meta_state::divergence::{CatalogRecord, Durability, Repair, RestoredTable};
use stela_meta_state::standby::{
    CatalogChange, CatalogVersion, Membership, Site, StandbyChange, StandbyGroup, Watermarks,
};
use stela_meta_state::state::CLUSTER_ID;
use stela_standby::generation::{ClusterId, Generation};
use stela_standby::revisions::Revisions;
use stela_standby::role::Role;
use stela_standby::surplus::Conflict;
use stela_types::ids::{Epoch, PartitionId, PartitionKey, StreamId, TableId};
use stela_types::level::Level;
use stela_types::schema::Table;

use super::history::world_at;
use super::{key, level_2, objects, tablet};
use crate::{World, set, table};

const STREAM: StreamId = StreamId(u64::MAX - 2);
const GROUP: u64 = u64::MAX - 7;
const EAST: ClusterId = ClusterId(u64::MAX - 1);
const WEST: ClusterId = ClusterId(2);

/// Returns a generation whose fields all differ.
fn generation() -> Generation {
    let after_failovers = Generation::first(WEST).after_failover(EAST).after_failover(WEST);
    Generation { switchovers: 300, primary: EAST, ..after_failovers }
}

fn site(alias: &str) -> Site {
    Site {
        alias: alias.into(),
        name: "openmldb".into(),
        seeds: vec![format!("{alias}:6527")],
        nameservers: vec![format!("{alias}-1:6527"), format!("{alias}-2:6527")],
    }
}

fn membership() -> Membership {
    Membership {
        sites: BTreeMap::from([(EAST, site("east")), (WEST, site("west"))]),
        databases: BTreeSet::from(["db".into(), "second".into()]),
        users: true,
    }
}

pub(super) fn standby() -> StandbyGroup {
    StandbyGroup {
        group: GROUP,
        role: Role::new(WEST, generation()),
        membership: membership(),
        mirrored: Some(CatalogVersion { generation: generation(), index: 1 << 33 }),
        reconciled: generation().lineage,
    }
}

pub(super) fn draining_primary() -> StandbyGroup {
    let mut role = Role::new(EAST, generation());
    role.begin_switchover(WEST).unwrap();
    StandbyGroup { role, mirrored: None, ..standby() }
}

pub(super) fn watermarks() -> Watermarks {
    let tables = BTreeMap::from([(TableId(1), (1_700_000_000_000, 2))]);
    Watermarks { lineage: generation().lineage, tables }
}

pub(super) fn changes() -> Vec<(&'static str, StandbyChange)> {
    use StandbyChange::*;
    let version = CatalogVersion { generation: generation(), index: 1 << 33 };
    let restored = RestoredTable { table: objects::table(5), placement: vec![vec![tablet(1)]] };
    vec![
        ("", SetLeaderMode(true)),
        (
            "",
            AddStandby {
                group: GROUP,
                membership: membership(),
                cluster: WEST,
                site: site("west"),
            },
        ),
        ("", RemoveStandby("west".into())),
        ("", Join { group: GROUP, generation: generation(), membership: membership() }),
        ("", Leave(Some(generation()))),
        ("detach", Leave(None)),
        ("", Observe { group: GROUP, generation: generation(), primary: site("east") }),
        ("", SetNameservers(WEST, site("west").nameservers)),
        ("", BeginSwitchover("west".into())),
        ("", CompleteSwitchover(generation())),
        ("", AbortSwitchover(Some(generation()))),
        ("any", AbortSwitchover(None)),
        ("", FailOver(generation())),
        ("", Mirror(version, Box::new(CatalogChange::Reconciled))),
        ("", RecordWatermarks(watermarks())),
        ("", ResetPartition(key(), Epoch(4))),
        ("", RecordClockSkew(EAST, -20_000)),
        ("", AdvanceCatalog(1 << 33)),
        ("", RecordDivergence(BTreeMap::from([(STREAM, repair().partitions)]))),
        ("", BeginRepair { stream: STREAM, repair: repair(), restored: Some(Box::new(restored)) }),
        ("", EndRepair { id: 7, partitions: repair().partitions }),
        ("", CancelRepair(7)),
        ("", Open),
    ]
}

fn repair() -> Repair {
    Repair {
        id: 7,
        from: EAST,
        partitions: BTreeSet::from([PartitionId(0)]),
        is_forced: true,
        filled_version: Some(2),
    }
}

fn catalog_record() -> CatalogRecord {
    let conflicts = [Conflict::Missing, Conflict::Definition, Conflict::Ttl, Conflict::Dropped];
    CatalogRecord {
        revisions: Revisions::new(&[u64::MAX, 3]),
        is_applied: true,
        held: (1..).map(StreamId).zip(conflicts).collect(),
        declared: BTreeMap::from([(STREAM, Durability::of(&table("t", 1, 3)))]),
    }
}

/// A standby that diverges, is repaired, and is promoted.
pub(super) fn repair_history() -> World {
    use StandbyChange::*;
    let mut world = cluster(WEST);
    world.done(Command::SetLevel { level: Level(5) });
    apply(&mut world, Join { group: GROUP, generation: generation(), membership: membership() });

    let version = CatalogVersion { generation: generation(), index: 9 };
    let copy = Table { stream: Some(STREAM), ..table("t", 1, 1) };
    let defaults = serde_json::from_str(r#"{"ttl_minutes":"60"}"#).unwrap();
    for change in [
        Mirror(version, Box::new(CatalogChange::Record(catalog_record()))),
        Mirror(version, Box::new(CatalogChange::CreateDatabase("second".into()))),
        Mirror(version, Box::new(CatalogChange::TableDefaults("second".into(), defaults))),
        Mirror(version, Box::new(CatalogChange::CreateTable(copy, vec![vec![tablet(1)]]))),
        RecordDivergence(BTreeMap::from([(STREAM, repair().partitions)])),
        BeginRepair { stream: STREAM, repair: Repair { id: 6, ..repair() }, restored: None },
        CancelRepair(6),
        BeginRepair { stream: STREAM, repair: repair(), restored: None },
        EndRepair { id: 7, partitions: repair().partitions },
        RecordClockSkew(EAST, -20_000),
        FailOver(generation()),
        AdvanceCatalog(1 << 33),
    ] {
        apply(&mut world, change);
    }
    world
}

pub(super) fn mirror_changes(level: u32) -> Vec<(&'static str, CatalogChange)> {
    let defaults = serde_json::from_str(r#"{"ttl_minutes":"60"}"#).unwrap();
    vec![
        ("", CatalogChange::Membership(membership())),
        ("", CatalogChange::Users(level_2::access().users)),
        ("", CatalogChange::CreateDatabase("db1".into())),
        ("", CatalogChange::DropDatabase("db1".into())),
        ("", CatalogChange::CreateTable(objects::table(level), vec![vec![tablet(1), tablet(2)]])),
        ("", CatalogChange::Redefine(objects::table(level))),
        ("", CatalogChange::Unlink(StreamId(u64::MAX - 2))),
        ("", CatalogChange::Reconciled),
        ("", CatalogChange::Record(catalog_record())),
        ("", CatalogChange::TableDefaults("db1".into(), defaults)),
    ]
}

/// Returns a cluster with one tablet.
fn cluster(id: ClusterId) -> World {
    let mut world = world_at(4);
    world.done(set(CLUSTER_ID, &id.to_string().repeat(2)));
    world.register("a:1");
    world
}

fn apply(world: &mut World, change: StandbyChange) {
    world.done(Command::Replication(change));
}

fn current_generation(world: &World) -> Generation {
    world.state.replication().unwrap().role.generation()
}

/// A primary that hands over, becomes the primary again, and removes its standby.
pub(super) fn primary_history() -> World {
    use StandbyChange::*;
    let mut world = cluster(EAST);

    // Tables get their stream IDs when the standby is added, or when they are created later.
    world.create("before", &[&[tablet(1)]]);
    apply(&mut world, SetLeaderMode(true));
    let alone = Membership { sites: BTreeMap::from([(EAST, site("east"))]), ..membership() };
    apply(
        &mut world,
        AddStandby { group: GROUP, membership: alone, cluster: WEST, site: site("west") },
    );
    world.create("after", &[&[tablet(1)]]);
    apply(&mut world, SetNameservers(WEST, vec!["west-3:6527".into()]));
    assert_eq!(world.state.replicated_tables().count(), 2);

    apply(&mut world, BeginSwitchover("west".into()));
    apply(&mut world, AbortSwitchover(None));
    apply(&mut world, BeginSwitchover("west".into()));
    let sealed = current_generation(&world);
    apply(&mut world, CompleteSwitchover(sealed));

    let generation = current_generation(&world).after_switchover(EAST);
    apply(&mut world, Observe { group: GROUP, generation, primary: site("east") });
    apply(&mut world, RemoveStandby("west".into()));
    world
}

/// A standby that follows its primary, is promoted, is deposed again, and leaves.
pub(super) fn standby_history() -> World {
    use StandbyChange::*;
    let mut world = cluster(WEST);
    apply(&mut world, Join { group: GROUP, generation: generation(), membership: membership() });
    follow_catalog(&mut world);
    apply(&mut world, RecordWatermarks(watermarks()));

    let key = PartitionKey::new(1, 0);
    let epoch = world.of(key).epoch;
    apply(&mut world, ResetPartition(key, epoch));
    apply(&mut world, FailOver(generation()));
    assert_eq!((world.of(key).resets, world.of(key).failovers), (1, 3));

    let generation = current_generation(&world).after_failover(EAST);
    apply(&mut world, Observe { group: GROUP, generation, primary: site("east") });
    apply(&mut world, Leave(Some(generation)));
    world
}

/// Applies every kind of change from the primary's catalog. The table with the ID 1 remains.
/// Returns a cluster of level 6 that is removed as a standby and opened, and then gets a standby of its own.
pub(super) fn removal_history() -> World {
    use StandbyChange::*;
    let mut world = cluster(WEST);
    for level in [5, 6] {
        world.done(Command::SetLevel { level: Level(level) });
    }
    apply(&mut world, Join { group: GROUP, generation: generation(), membership: membership() });
    follow_catalog(&mut world);

    apply(&mut world, Leave(Some(generation())));
    assert!(world.state.read_only().is_some());
    apply(&mut world, Open);

    // The stream ID of the table contains its table ID.
    world.create("own", &[&[tablet(1)]]);
    apply(&mut world, SetLeaderMode(true));
    let alone = Membership { sites: BTreeMap::from([(WEST, site("west"))]), ..membership() };
    apply(
        &mut world,
        AddStandby { group: GROUP - 1, membership: alone, cluster: EAST, site: site("east") },
    );
    world
}

fn follow_catalog(world: &mut World) {
    let mirror = |world: &mut World, change| {
        let version = CatalogVersion { generation: generation(), index: world.state.applied };
        apply(world, StandbyChange::Mirror(version, Box::new(change)));
    };
    mirror(world, CatalogChange::Membership(membership()));
    mirror(world, CatalogChange::Users(level_2::access().users));
    mirror(world, CatalogChange::CreateDatabase("second".into()));
    mirror(world, CatalogChange::DropDatabase("second".into()));

    for (stream, name) in [(StreamId(11), "kept"), (StreamId(12), "abandoned")] {
        let table = Table { stream: Some(stream), ..table(name, 1, 1) };
        mirror(world, CatalogChange::CreateTable(table, vec![vec![tablet(1)]]));
    }
    let renamed = Table { name: "renamed".into(), ..world.state.tables[&TableId(1)].clone() };
    mirror(world, CatalogChange::Redefine(renamed));
    mirror(world, CatalogChange::Unlink(StreamId(12)));
    mirror(world, CatalogChange::Reconciled);
}

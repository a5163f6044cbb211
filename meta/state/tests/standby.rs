//! A standby's metadata follows its primary's, also across switchovers and failovers (X12, X13, X16).

use std::collections::BTreeMap;

use proptest::prelude::*;
use stela_meta_state::command::{Command, SplitPartition};
use stela_meta_state::divergence::{Repair, RestoredTable};
use stela_meta_state::op::OpStatus;
use stela_meta_state::order::{Alter, Order, TableRef};
use stela_meta_state::standby::{CatalogChange, Membership, Site, StandbyChange, Watermarks};
use stela_meta_state::standby_catalog::{self, Catalog, CatalogPlan, TableReadiness};
use stela_meta_state::state::CLUSTER_ID;
use stela_standby::generation::{ClusterId, Generation};
use stela_standby::surplus::Conflict;
use stela_types::code::Code;
use stela_types::eligibility::EntryId;
use stela_types::ids::{Offset, PartitionId, PartitionKey, TabletId};
use stela_types::level::Level;
use stela_types::schema::{Column, ColumnType, Index, Table, Ttl};
use stela_types::split::SplitPoint;

use super::{World, set, table};

const GROUP: u64 = 7;
const ALIASES: [&str; 2] = ["east", "west"];
/// The reports of partitions that have received everything.
const READY: TableReadiness = TableReadiness { filled_version: u32::MAX, is_saved: true };

/// Returns a cluster at level 4 with one tablet.
fn cluster(id: u64) -> World {
    let mut world = World::new();
    (2..=4).for_each(|level| drop(world.done(Command::SetLevel { level: Level(level) })));
    world.done(set(CLUSTER_ID, &format!("{id:016x}").repeat(2)));
    world.register("a:1");
    world
}

fn site(position: usize) -> (ClusterId, Site) {
    (ClusterId(position as u64 + 1), Site { alias: ALIASES[position].into(), ..Site::default() })
}

fn membership(sites: usize) -> Membership {
    Membership { sites: (0..sites).map(site).collect(), ..Membership::default() }
}

fn join() -> Command {
    let generation = Generation::first(site(0).0);
    Command::Replication(StandbyChange::Join {
        group: GROUP,
        generation,
        membership: membership(2),
    })
}

/// Returns a primary and its standby.
fn pair() -> [World; 2] {
    let [mut primary, mut standby] = [1, 2].map(cluster);
    let (cluster, site) = site(1);
    standby.done(join());
    primary.done(Command::Replication(StandbyChange::AddStandby {
        group: GROUP,
        membership: membership(1),
        cluster,
        site,
    }));
    [primary, standby]
}

fn generation(world: &World) -> Generation {
    world.state.replication().unwrap().role.generation()
}

fn observe(world: &mut World, other: &World) {
    let generation = generation(other);
    let primary = Site::default();
    world.done(Command::Replication(StandbyChange::Observe { group: GROUP, generation, primary }));
}

/// Applies the primary's catalog until the plan is empty, and returns that plan.
fn follow(standby: &mut World, primary: &World, readiness: TableReadiness) -> CatalogPlan {
    let catalog = Catalog::of(&primary.state, &primary.state.replication().unwrap());
    let place = |table: &Table| Some(vec![vec![TabletId(1)]; table.partition_num as usize]);
    for _ in 0..20 {
        let plan =
            standby_catalog::plan(&standby.state, &catalog, |_| readiness, place, standby.now);
        if plan.changes.is_empty() {
            return plan;
        }
        for change in plan.changes {
            standby.done(Command::Replication(StandbyChange::Mirror(
                catalog.version,
                Box::new(change),
            )));
        }
    }
    panic!("the standby does not converge");
}

fn column(name: &str) -> Column {
    Column { name: name.into(), kind: ColumnType::Varchar, not_null: false }
}

fn create(db: &str, name: &str) -> Command {
    let columns = vec![column("a"), column("b")];
    let indexes = vec![Index::new("by_a", &["a"])];
    Command::CreateTable {
        table: Table { db: db.into(), columns, indexes, ..table(name, 1, 1) },
        placement: vec![vec![TabletId(1)]],
    }
}

fn alter(name: &str, change: Alter) -> Command {
    Command::Order(Order::Alter {
        table: TableRef::Name { db: "db".into(), name: name.into() },
        change,
    })
}

fn end_backfills(world: &mut World) {
    let open: Vec<_> =
        world.state.ops.iter().filter(|(_, op)| !op.status.is_final()).map(|(id, _)| *id).collect();
    open.into_iter().for_each(|op| {
        drop(world.done(Command::EndOp { op, status: OpStatus::Done, why: String::new() }))
    });
}

/// Returns the databases, and the definitions of the visible tables.
fn visible(world: &World) -> (Vec<&String>, BTreeMap<String, String>) {
    let tables = world.state.tables.values().filter(|table| table.hidden.is_none());
    let definitions =
        tables.map(|t| (t.full_name(), format!("{:?} {:?} {:?}", t.stream, t.columns, t.indexes)));
    (world.state.databases.keys().collect(), definitions.collect())
}

/// Returns a change of the primary's catalog, which may be invalid.
fn any_command() -> impl Strategy<Value = Command> {
    (0..10, "[tu]", "[tu]", "[cd]").prop_map(|(kind, name, other, field)| match kind {
        0 => create("db", &name),
        1 => create("second", &name),
        2 => Command::DropTable { db: if field == "c" { "db" } else { "second" }.into(), name },
        3 => Command::Order(Order::Undrop {
            table: TableRef::Name { db: "db".into(), name },
            name: other,
        }),
        4 => alter(&name, Alter::AddColumn(column(&field))),
        5 => alter(&name, Alter::AddIndex(Index::new(&field, &["b"]))),
        6 => alter(&name, Alter::DeleteIndex(field)),
        7 => alter(
            &name,
            Alter::Ttl { ttl: Ttl::either(u64::from(other == "t") * 60, 0), index: String::new() },
        ),
        8 => Command::CreateDatabase { name: "second".into() },
        _ => Command::DropDatabase { name: "second".into() },
    })
}

proptest! {
    /// The standby sees only some versions of the catalog. A failover abandons the changes since the last of them.
    #[test]
    fn standby_converges_to_the_primarys_catalog(steps in prop::collection::vec((prop::collection::vec(any_command(), 0..8), 0..4), 1..12)) {
        let [mut primary, mut standby] = pair();
        for (commands, event) in steps {
            primary.propose(commands);
            match event {
                0 => end_backfills(&mut primary),
                1 => {
                    standby.done(Command::Replication(StandbyChange::FailOver(generation(&standby))));
                    observe(&mut primary, &standby);
                    std::mem::swap(&mut primary, &mut standby);
                }
                _ => {}
            }

            prop_assert!(follow(&mut standby, &primary, READY).is_current);
            prop_assert_eq!(visible(&standby), visible(&primary));

            if event == 2 {
                let successor = ALIASES[standby.state.site_id().unwrap().0 as usize - 1];
                let sealed = generation(&primary);
                primary.done(Command::Replication(StandbyChange::BeginSwitchover(successor.into())));
                primary.refused(create("db", "v"), Code::Standby);
                primary.done(Command::Replication(StandbyChange::CompleteSwitchover(sealed)));
                observe(&mut standby, &primary);
                std::mem::swap(&mut primary, &mut standby);
            }
            standby.refused(create("db", "v"), Code::Standby);
        }
    }
}

#[test]
fn cluster_cannot_join_below_level_4_or_with_a_table() {
    World::new().refused(join(), Code::LevelTooLow);
    let mut used = cluster(2);
    used.done(create("db", "t"));
    used.refused(join(), Code::TableExists);
    cluster(1).refused(join(), Code::InvalidParameter);
}

#[test]
fn added_index_is_unreadable_until_its_backfill_has_arrived() {
    let [mut primary, mut standby] = pair();
    primary.done(create("db", "t"));
    primary.done(alter("t", Alter::AddIndex(Index::new("by_b", &["b"]))));
    end_backfills(&mut primary);
    let is_filling = |world: &World| world.state.table("db", "t").unwrap().filling().is_some();
    assert!(!follow(&mut standby, &primary, TableReadiness::default()).is_current);
    assert!(is_filling(&standby) && !is_filling(&primary));
    assert!(follow(&mut standby, &primary, READY).is_current && !is_filling(&standby));
}

#[test]
fn table_that_the_new_primary_lacks_is_dropped_only_after_it_was_saved() {
    let [mut old, mut new] = pair();
    old.done(create("db", "t"));
    new.done(Command::Replication(StandbyChange::FailOver(generation(&new))));
    observe(&mut old, &new);
    assert_eq!(follow(&mut old, &new, TableReadiness::default()).abandoned.len(), 1);
    assert!(old.state.table("db", "t").is_some());
    follow(&mut old, &new, READY);
    assert!(old.state.table("db", "t").is_none());
}

#[test]
fn only_a_standby_resets_a_partition_and_only_once_per_request() {
    let [mut primary, mut standby] = pair();
    primary.done(create("db", "t"));
    follow(&mut standby, &primary, READY);
    let key = PartitionKey::new(1, 0);
    let epoch = standby.of(key).epoch;
    let reset = || Command::Replication(StandbyChange::ResetPartition(key, epoch));
    primary.refused(reset(), Code::InvalidParameter);
    standby.done(reset());
    assert_eq!(standby.of(key).epoch, epoch.next().next());
    standby.refused(reset(), Code::StaleEpoch);
}

/// Returns a primary and its standby at level 5, both with the table `t`.
fn pair_with_table() -> [World; 2] {
    let [mut primary, mut standby] = pair();
    standby.done(Command::SetLevel { level: Level(5) });
    primary.done(Command::SetLevel { level: Level(5) });
    primary.done(create("db", "t"));
    follow(&mut standby, &primary, READY);
    [primary, standby]
}

fn set_ttl(minutes: u64) -> Command {
    alter("t", Alter::Ttl { ttl: Ttl::either(minutes, 0), index: String::new() })
}

fn drop_table() -> Command {
    Command::DropTable { db: "db".into(), name: "t".into() }
}

/// Lets the standby follow `lost`, and then rolls the primary back to before it.
fn lose_change(primary: &mut World, standby: &mut World, lost: Command) {
    let snapshot = primary.state.clone();
    primary.done(lost);
    assert!(follow(standby, primary, READY).is_current);

    let seen = std::mem::replace(&mut primary.state, snapshot).catalog_index();
    primary.now += 1;
    primary.done(Command::Replication(StandbyChange::AdvanceCatalog(seen)));
}

#[test]
fn standby_holds_a_table_whose_change_the_primary_has_lost() {
    let undrop =
        Command::Order(Order::Undrop { table: TableRef::Id(1.into()), name: String::new() });
    for (kept, lost, expected) in [
        (None, create("db", "u"), Conflict::Missing),
        (None, alter("t", Alter::AddColumn(column("c"))), Conflict::Definition),
        (Some(set_ttl(1)), set_ttl(60), Conflict::Ttl),
        (Some(drop_table()), undrop, Conflict::Dropped),
    ] {
        let [mut primary, mut standby] = pair_with_table();
        primary.propose(Vec::from_iter(kept));
        lose_change(&mut primary, &mut standby, lost);
        let before = standby.state.tables.clone();
        let plan = follow(&mut standby, &primary, READY);
        let [(stream, conflict)] = Vec::from_iter(plan.held)[..] else {
            panic!("{expected:?} is not held")
        };
        assert_eq!((conflict, plan.is_current), (expected, false));
        assert_eq!(standby.state.tables, before);

        let repair = Repair {
            id: 1,
            from: site(0).0,
            partitions: [PartitionId(0)].into(),
            is_forced: false,
            filled_version: None,
        };
        standby.done(Command::Replication(StandbyChange::BeginRepair {
            stream,
            repair,
            restored: None,
        }));
        assert_eq!(
            follow(&mut standby, &primary, TableReadiness::default()).abandoned,
            [stream].into()
        );
        assert!(follow(&mut standby, &primary, READY).is_current);
        assert_eq!(visible(&standby), visible(&primary));
    }
}

#[test]
fn setting_a_lost_ttl_again_does_not_release_the_table() {
    let [mut primary, mut standby] = pair_with_table();
    primary.done(set_ttl(1));
    lose_change(&mut primary, &mut standby, set_ttl(60));
    primary.done(set_ttl(60));
    assert!(follow(&mut standby, &primary, READY).followed.is_empty());
}

#[test]
fn drop_reaches_the_standby_unless_the_table_has_diverged() {
    for has_diverged in [false, true] {
        let [mut primary, mut standby] = pair_with_table();
        let diverged = standby.state.replicated_tables().filter(|_| has_diverged);
        let diverged = diverged.map(|(stream, _)| (stream, [PartitionId(0)].into())).collect();
        standby.done(Command::Replication(StandbyChange::RecordDivergence(diverged)));

        primary.done(drop_table());
        primary.done(Command::Purge { tid: 1.into() });
        follow(&mut standby, &primary, READY);
        assert_eq!(standby.state.table("db", "t").is_some(), has_diverged);
    }
}

#[test]
fn stream_id_does_not_repeat_after_a_rollback() {
    let [mut primary, _] = pair_with_table();
    let snapshot = primary.state.clone();
    let [first, second] = [1, 2].map(|elapsed_ms| {
        primary.state = snapshot.clone();
        primary.now += elapsed_ms;
        primary.done(create("db", "u"));
        primary.state.table("db", "u").unwrap().stream
    });
    assert_ne!(first, second);
}

#[test]
fn repair_backfills_the_indexes_that_the_standby_lacked() {
    let [mut primary, _] = pair_with_table();
    primary.done(alter("t", Alter::AddIndex(Index::new("by_b", &["b"]))));
    end_backfills(&mut primary);
    let table = |world: &World| world.state.table("db", "t").unwrap().clone();

    let stream = table(&primary).stream.unwrap();
    let repair = Repair {
        id: 1,
        from: site(1).0,
        partitions: [PartitionId(0)].into(),
        is_forced: false,
        filled_version: Some(0),
    };
    let end = StandbyChange::EndRepair { id: 1, partitions: repair.partitions.clone() };
    primary.done(Command::Replication(StandbyChange::BeginRepair {
        stream,
        repair,
        restored: None,
    }));
    primary.done(Command::Replication(end));
    assert!(table(&primary).filling().is_some());
    end_backfills(&mut primary);
    assert!(table(&primary).filling().is_none());
}

#[test]
fn cancellation_is_recorded_until_the_next_repair() {
    let [mut primary, _] = pair_with_table();
    let stream = primary.state.table("db", "t").unwrap().stream.unwrap();
    let partitions = || [PartitionId(0)].into();
    let begin = |id| {
        let repair = Repair {
            id,
            from: site(1).0,
            partitions: partitions(),
            is_forced: false,
            filled_version: None,
        };
        StandbyChange::BeginRepair { stream, repair, restored: None }
    };

    for (change, is_canceled) in [
        (begin(1), false),
        (StandbyChange::CancelRepair(1), true),
        (begin(2), false),
        (StandbyChange::EndRepair { id: 2, partitions: partitions() }, false),
        (StandbyChange::CancelRepair(2), false),
    ] {
        primary.done(Command::Replication(change));
        assert_eq!(primary.state.peer_record().canceled_repairs.contains(&stream), is_canceled);
    }
}

#[test]
fn table_that_a_primary_at_level_4_has_lost_is_saved() {
    let [mut primary, mut standby] = pair();
    let tables = primary.state.tables.clone();
    primary.done(create("db", "t"));
    follow(&mut standby, &primary, READY);
    primary.state.tables = tables;
    assert_eq!(follow(&mut standby, &primary, TableReadiness::default()).abandoned.len(), 1);
}

fn table_t(world: &World) -> &Table {
    world.state.table("db", "t").unwrap()
}

/// Splits the next partition of `t`. A primary first starts the job, unless it is running.
fn split_once(world: &mut World, target: u32) {
    let table = table_t(world).clone();
    if !world.state.follows_primary(&table) {
        let order = Order::SplitTable { table: TableRef::Id(table.tid), partitions: target };
        world.done(Command::Order(order));
    }

    let key = PartitionKey { tid: table.tid, pid: table.partitioning().next_parent().pid };
    let parent = world.of(key);
    let last = EntryId { epoch: parent.epoch, offset: Offset(table.partition_num.into()) };
    let split = SplitPartition {
        key,
        expected: parent.version,
        point: SplitPoint { child: PartitionId(table.partition_num), last },
        target,
        job: world.state.split_job(table.tid).map(|(id, _)| id),
    };
    world.done(Command::SplitPartition(split));
}

/// Returns the child that the standby creates next in `t`, if that is due.
fn due_child(standby: &World, primary: &World, is_awaited: bool) -> Option<u32> {
    let catalog = Catalog::of(&primary.state, &primary.state.replication().unwrap());
    let request =
        standby_catalog::next_split(&standby.state, &catalog, table_t(standby), is_awaited);
    request.map(|request| request.child.0)
}

#[test]
fn standby_splits_when_its_leader_asks_and_never_ahead_of_the_primary() {
    let [mut primary, mut standby] = pair_with_table();
    split_once(&mut primary, 4);
    assert!(!follow(&mut standby, &primary, READY).is_current);
    assert_eq!(due_child(&standby, &primary, false), None);
    assert_eq!(due_child(&standby, &primary, true), Some(1));

    let unsplit = Box::new(CatalogChange::Redefine(table_t(&standby).clone()));
    split_once(&mut standby, 4);
    assert!(follow(&mut standby, &primary, READY).is_current);
    assert_eq!(due_child(&standby, &primary, true), None);

    // A change that was planned before the split must not undo it.
    let version = standby.state.replication().unwrap().mirrored.unwrap();
    standby
        .refused(Command::Replication(StandbyChange::Mirror(version, unsplit)), Code::StaleEpoch);
}

#[test]
fn new_standby_copies_a_partly_split_table_once_it_is_at_level_5() {
    let [mut primary, _] = pair_with_table();
    let [_, mut standby] = pair();
    split_once(&mut primary, 4);
    assert_eq!(follow(&mut standby, &primary, READY).problems.len(), 1);

    standby.done(Command::SetLevel { level: Level(5) });
    assert!(follow(&mut standby, &primary, READY).is_current);
    assert_eq!(table_t(&standby).partitioning(), table_t(&primary).partitioning());
    assert!(table_t(&standby).is_splitting());
}

#[test]
fn old_primary_holds_a_split_table_until_the_new_one_repeats_the_split() {
    let [mut old, mut new] = pair_with_table();
    split_once(&mut old, 4);
    split_once(&mut old, 4);
    new.done(Command::Replication(StandbyChange::FailOver(generation(&new))));
    observe(&mut old, &new);
    assert!(follow(&mut old, &new, READY).held.into_values().eq([Conflict::Definition]));

    for is_current in [false, true] {
        split_once(&mut new, 4);
        let plan = follow(&mut old, &new, READY);
        assert_eq!((plan.followed.len(), plan.is_current), (1, is_current));
    }
}

#[test]
fn repair_splits_the_primary_while_its_source_stays_held() {
    let [mut old, mut new] = pair_with_table();
    let from = generation(&old).primary;
    split_once(&mut old, 4);
    split_once(&mut old, 4);
    new.done(Command::Replication(StandbyChange::FailOver(generation(&new))));
    observe(&mut old, &new);
    follow(&mut old, &new, READY);

    let table = standby_catalog::restored(table_t(&old), table_t(&new)).unwrap();
    let stream = table.stream.unwrap();
    let restored = Some(Box::new(RestoredTable { table, placement: Vec::new() }));
    let partitions = (0..3).map(PartitionId).collect();
    let repair = Repair { id: 1, from, partitions, is_forced: false, filled_version: None };
    let begin = StandbyChange::BeginRepair { stream, repair: repair.clone(), restored };
    new.done(Command::Replication(begin));
    let (job, _) = new.state.split_job(table_t(&new).tid).unwrap();

    // The split pauses for the copy as soon as both clusters have the same partitions.
    for awaits_split in [true, false] {
        split_once(&mut new, 4);
        assert!(follow(&mut old, &new, READY).followed.is_empty());
        assert_eq!(new.state.repair_awaits_split(stream, &repair), awaits_split);
        assert_eq!(new.state.after_next_split(table_t(&new), 4, Some(job)).is_ok(), awaits_split);
    }
}

#[test]
fn child_inherits_the_repair_and_the_watermark_of_its_parent() {
    let [mut primary, mut standby] = pair_with_table();
    split_once(&mut primary, 2);
    let key = PartitionKey::new(1, 0);
    let epoch = standby.of(key).epoch;
    standby.done(Command::Replication(StandbyChange::ResetPartition(key, epoch)));

    let lineage = generation(&standby).lineage;
    let tables = BTreeMap::from([(key.tid, (500, standby.state.rollbacks(key.tid)))]);
    standby.done(Command::Replication(StandbyChange::RecordWatermarks(Watermarks {
        lineage,
        tables,
    })));

    let stream = table_t(&standby).stream.unwrap();
    let repair = Repair {
        id: 1,
        from: site(0).0,
        partitions: [key.pid].into(),
        is_forced: true,
        filled_version: None,
    };
    standby.done(Command::Replication(StandbyChange::BeginRepair {
        stream,
        repair,
        restored: None,
    }));
    assert_eq!(due_child(&standby, &primary, false), Some(1));

    split_once(&mut standby, 2);
    assert!(standby.state.awaits_repair(PartitionKey::new(1, 1)));
    assert_eq!(standby.state.watermarks(lineage), BTreeMap::from([(key.tid, 500)]));
}

//! Dropped tables can be undropped, and restored tables become visible only when complete.

use std::collections::BTreeSet;

use stela_meta_state::command::Command;
use stela_meta_state::observed::{Observed, TabletLiveness};
use stela_meta_state::op::OpStatus;
use stela_meta_state::order::{Order, TableRef};
use stela_meta_state::plan::{self, expired};
use stela_meta_state::reply::Reply;
use stela_types::code::Code;
use stela_types::ids::{PartitionKey, TableId, TabletId};
use stela_types::level::Level;
use stela_types::schema::{Hidden, Table};
use stela_types::wire::Member;

use super::{World, table};

const DAY: u64 = 24 * 3_600_000;

/// Returns a cluster at level 2 with three tablets.
fn world() -> (World, [TabletId; 3]) {
    let mut w = World::new();
    w.done(Command::SetLevel { level: Level(2) });
    let t = ["a:1", "b:1", "c:1"].map(|e| w.register(e));
    (w, t)
}

fn drop_table(name: &str) -> Command {
    Command::DropTable { db: "db".into(), name: name.into() }
}

fn undrop(name: &str, new: &str) -> Command {
    let table = TableRef::Name { db: "db".into(), name: name.into() };
    Command::Order(Order::Undrop { table, name: new.into() })
}

#[test]
fn dropped_table_keeps_its_replicas_and_can_be_undropped() {
    let (mut w, t) = world();
    let first = w.create("t", &[&t, &[t[1], t[2], t[0]]]);
    let key = PartitionKey { tid: first, pid: 0.into() };
    let table = TableRef::Name { db: "db".into(), name: "t".into() };
    w.done(Command::Order(Order::MakeSnapshot { table, pid: 0 }));
    w.done(drop_table("t"));
    assert!(w.state.table("db", "t").is_none());
    assert!(w.state.ops.values().all(|op| op.status == OpStatus::Canceled));
    w.refused(drop_table("t"), Code::TableNotFound);

    // The dropped table still fails over like any other.
    w.offline(t[0]);
    w.done(Command::Elect(w.elect(key, t[1])));
    w.online(t[0]);

    w.now += 1;
    let second = w.create("t", &[&t[1..]]);
    w.refused(undrop("t", ""), Code::TableExists);
    w.refused(undrop("t", "a/b"), Code::InvalidParameter);
    w.done(drop_table("t"));
    assert_eq!(w.done(undrop("t", "")), Reply::Created(second), "the one that was dropped last");
    assert_eq!(w.done(undrop("t", "old")), Reply::Created(first));
    assert_eq!(w.state.table("db", "old").map(|t| t.tid), Some(first));
    assert_eq!(w.of(key).leader, t[1]);
    w.refused(undrop("t", "new"), Code::TableNotFound);
}

#[test]
fn dropped_table_does_not_block_dropdb_but_undrop_needs_the_database() {
    let (mut w, t) = world();
    w.create("t", &[&t]);
    w.done(drop_table("t"));
    w.done(Command::DropDatabase { name: "db".into() });
    w.refused(undrop("t", ""), Code::DatabaseNotFound);
    w.done(Command::CreateDatabase { name: "db".into() });
    w.done(undrop("t", ""));
}

#[test]
fn only_hidden_tables_are_purged_and_their_tablets_confirm_it() {
    let (mut w, t) = world();
    let tid = w.create("t", &[&t]);
    w.refused(Command::Purge { tid }, Code::TableExists);
    w.done(drop_table("t"));
    w.done(Command::Purge { tid });
    w.done(Command::Purge { tid });
    assert_eq!(w.state.tombstones[&tid].waiting, BTreeSet::from(t));
    w.refused(undrop("t", ""), Code::TableNotFound);
}

#[test]
fn dropped_table_is_purged_after_retention_or_when_space_is_low() {
    let (mut w, t) = world();
    let drop_at = |w: &mut World, name: &str, at: u64, row: &[TabletId]| {
        w.now = at;
        let tid = w.create(name, &[row]);
        w.done(drop_table(name));
        tid
    };

    let one = drop_at(&mut w, "one", 1_000, &t[..1]);
    let two = drop_at(&mut w, "two", 2_000, &t[..2]);
    let shown = w.create("shown", &[&t]);
    let none = BTreeSet::new();
    let gone = |w: &World, time, short: &BTreeSet<TabletId>| {
        expired(&w.state, time, DAY, short).into_iter().collect::<Vec<_>>()
    };

    assert_eq!(gone(&w, DAY + 999, &none), []);
    assert_eq!(gone(&w, DAY + 1_000, &none), [one]);
    assert_eq!(gone(&w, DAY + 2_000, &none), [one, two]);
    assert_eq!(expired(&w.state, 2_000, 0, &none), BTreeSet::from([one, two]));

    assert_eq!(gone(&w, 2_000, &BTreeSet::from([t[0]])), [one], "the first one may be enough");
    assert_eq!(gone(&w, 2_000, &BTreeSet::from([t[0], t[1]])), [one, two]);
    assert_eq!(gone(&w, 2_000, &BTreeSet::from([t[2]])), [], "it has none of them");

    let seen = |id: &TabletId| TabletLiveness {
        incarnation: w.incarnation(*id),
        alive: true,
        ..TabletLiveness::default()
    };
    let tablets = t.iter().map(|id| (*id, seen(id))).collect();
    let observed =
        Observed { expired: BTreeSet::from([one, shown]), tablets, ..Observed::default() };
    assert_eq!(plan::plan(&w.state, &observed), [Command::Purge { tid: one }]);
    w.done(Command::Purge { tid: one });
    assert_eq!(gone(&w, 2_000, &BTreeSet::from([t[0]])), [], "its tablet is removing one");

    let many = Table { partition_num: 1_000, ..table("many", 1, 1) };
    let row = [t[2]];
    let many = w.create_as(many, &[&row[..]; 1_000]);
    w.done(drop_table("many"));
    assert_eq!(gone(&w, 2_000, &none), [two]);
    assert_ne!(many, two);
}

fn restoring(w: &mut World, name: &str, rows: &[&[TabletId]]) -> TableId {
    let hidden = Some(Hidden::Restoring(w.now));
    w.create_as(Table { hidden, ..table(name, rows.len(), rows[0].len()) }, rows)
}

#[test]
fn restored_table_gets_leaders_and_becomes_visible_when_complete() {
    let (mut w, t) = world();
    let tid = restoring(&mut w, "t", &[&t, &[t[1], t[2], t[0]]]);
    let seen = |id: &TabletId| TabletLiveness {
        incarnation: w.incarnation(*id),
        alive: true,
        ..TabletLiveness::default()
    };
    let tablets = t.iter().map(|id| (*id, seen(id))).collect();
    let observed = Observed { tablets, ..Observed::default() };
    assert_eq!(plan::plan(&w.state, &observed), [], "nobody leads before it has the rows");
    assert!(w.state.table("db", "t").is_none());

    let end = |restored: &[Vec<Member>]| Command::EndRestore {
        restored: [(tid, restored.to_vec())].into(),
    };
    let has = |w: &World, id: TabletId| Member {
        tablet: id,
        incarnation: w.incarnation(id),
        untrusted: false,
    };
    let all = t.map(|id| has(&w, id)).to_vec();
    w.refused(end(std::slice::from_ref(&all)), Code::InvalidParameter);
    w.refused(end(&[all.clone(), vec![]]), Code::TabletNotHealthy);

    // A restarted tablet must confirm the rows again. The restore finishes without it.
    w.restart(t[0]);
    w.refused(end(&[all[..1].to_vec(), all.clone()]), Code::TabletNotHealthy);
    w.done(end(&[all.clone(), all.clone()]));
    let led: Vec<_> =
        w.state.partitions_of(tid).map(|(_, p)| (p.leader, p.in_sync.len())).collect();
    assert_eq!(led, [(t[1], 2), (t[1], 2)]);
    assert!(w.state.partitions_of(tid).all(|(_, p)| w.state.is_leader_running(p)));
    assert_eq!(w.state.table("db", "t").map(|t| t.tid), Some(tid));
    w.refused(end(&[all.clone(), all]), Code::TableNotFound);
}

#[test]
fn a_table_that_exists_is_never_replaced_by_a_restored_one() {
    let (mut w, t) = world();
    let tid = restoring(&mut w, "t", &[&t]);
    w.create("t", &[&t]);
    let has = t.map(|id| Member { tablet: id, incarnation: w.incarnation(id), untrusted: false });
    w.refused(
        Command::EndRestore { restored: [(tid, vec![has.to_vec()])].into() },
        Code::TableExists,
    );
    w.done(Command::Purge { tid });
    let hidden = Some(Hidden::Restoring(1));
    let again = Table { hidden, ..table("t", 1, 3) };
    w.refused(
        Command::CreateTable { table: again, placement: vec![t.to_vec()] },
        Code::TableExists,
    );
}

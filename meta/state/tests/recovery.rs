//! Recovery from loss of quorum: one nameserver continues alone from its own state.

use stela_meta_state::check;
use stela_meta_state::command::{Command, Elect, Register};
use stela_meta_state::observed::{Observed, Report};
use stela_meta_state::order::{AdoptedReplicas, Order, TableRef};
use stela_meta_state::plan::{obstacles, plan};
use stela_types::code::Code;
use stela_types::ids::{Epoch, Incarnation, Offset, PartitionKey, TableId, TabletId};
use stela_types::level::Level;
use stela_types::schema::{Hidden, Table};

use super::planning::all_alive;
use super::{World, table, three};

/// Returns observations in which the given tablets are alive and have reported their log ends.
fn reported(w: &World, key: PartitionKey, logs: &[(TabletId, u64)]) -> Observed {
    let mut observed = all_alive(w);
    for (tablet, offset) in logs {
        let incarnation = w.incarnation(*tablet);
        let last_epoch = Epoch(if *offset == 0 { 0 } else { 2 });
        let offset = Offset(*offset);
        let report = Report { incarnation, offset, last_epoch, ..Report::default() };
        observed.replicas.insert((key, *tablet), report);
    }
    observed
}

/// Returns the command that `stela cluster adopt` sends after finding replicas on these tablets.
fn adopt(w: &World, key: PartitionKey, endpoints: &[&str]) -> Command {
    let endpoints = endpoints.iter().map(|&endpoint| endpoint.into()).collect();
    let table = w.state.tables[&key.tid].clone();
    Command::Order(Order::Adopt {
        table,
        partitions: vec![AdoptedReplicas { epoch: Epoch(7), endpoints }],
    })
}

/// Re-registers the tablet under its existing incarnation.
fn comes_back(w: &mut World, tablet: TabletId, run: Incarnation) {
    let endpoint = w.state.endpoint(tablet);
    let again = Register { starts: vec![run], ..w.registration(&endpoint) };
    assert_eq!(w.register_as(again), tablet);
}

#[test]
fn the_longest_log_leads_once_all_replicas_are_back() {
    let (mut w, key, [a, b, c]) = three();
    w.done(Command::SetLevel { level: Level(2) });
    let old_state = w.state.clone();

    // These changes will be lost: the election of another leader, and its restart.
    w.offline(a);
    let elect = w.elect(key, b);
    w.done(Command::Elect(elect));
    w.restart(b);
    let runs = [a, b, c].map(|t| w.incarnation(t));

    w.state = old_state.recovered(1 << 30, 5);
    check::state(&w.state).unwrap();
    assert!(w.of(key).epoch > Epoch(1000) && w.in_sync(key).len() == 3);

    w.done(adopt(&w, key, &[]));
    let logs = [(a, 7), (b, 9), (c, 8)];
    let mut observed = all_alive(&w);
    for (at, (tablet, run)) in [a, b, c].into_iter().zip(runs).enumerate() {
        assert_eq!(plan(&w.state, &all_alive(&w)).iter().filter(|c| elects(c)).count(), 0);
        comes_back(&mut w, tablet, run);
        observed = reported(&w, key, &logs[..=at]);
    }

    let commands = plan(&w.state, &observed);
    let Some(Command::Elect(elect)) = commands.iter().find(|c| elects(c)) else {
        panic!("{commands:?}")
    };
    assert_eq!(elect.leader, b, "it has the longest log");
    w.done(Command::Elect(elect.clone()));
}

/// The metadata lists three replicas, but all of them have moved to other tablets, one of which is unknown.
#[test]
fn unlisted_replica_is_adopted_before_an_empty_one_can_lead() {
    let (mut w, key, [a, b, c]) = three();
    let d = w.register("d:1");
    w.done(Command::SetLevel { level: Level(2) });
    let runs = [a, b, c, d].map(|t| (t, w.incarnation(t)));
    w.state = w.state.clone().recovered(1 << 30, 5);
    for (tablet, run) in runs {
        comes_back(&mut w, tablet, run);
    }
    let e = w.register("e:1");

    let empty = [(a, 0), (b, 0), (c, 0)];
    let observed = reported(&w, key, &empty);
    assert!(!plan(&w.state, &observed).iter().any(elects));
    let reason = obstacles(&w.state, &observed);
    assert!(
        matches!(&reason[..], [(_, reason)] if reason.contains("stela cluster adopt")),
        "{reason:?}"
    );
    let early = Elect { unclean: Some(String::new()), auto: true, ..w.elect(key, a) };
    w.refused(Command::Elect(early), Code::InvalidParameter);

    w.done(adopt(&w, key, &["d:1", "e:1"]));
    check::state(&w.state).unwrap();
    assert!(
        !plan(&w.state, &reported(&w, key, &empty)).iter().any(elects),
        "two have not reported"
    );

    let all = [(a, 0), (b, 0), (c, 0), (d, 90), (e, 100)];
    let commands = plan(&w.state, &reported(&w, key, &all));
    let elect = commands.iter().find(|c| elects(c)).expect("an election");
    assert!(matches!(elect, Command::Elect(elect) if elect.leader == e));
    w.done(elect.clone());

    // Once the partition is served, later adoptions change nothing.
    let before = w.of(key).clone();
    w.done(adopt(&w, key, &["a:1"]));
    assert_eq!(*w.of(key), before);
}

fn elects(command: &Command) -> bool {
    matches!(command, Command::Elect(_))
}

#[test]
fn recovery_ends_open_operations_and_never_reuses_ids() {
    let mut w = World::new();
    let [a, b] = ["a:1", "b:1"].map(|e| w.register(e));
    let tid = w.create("t", &[&[a, b]]);
    let key = stela_types::ids::PartitionKey { tid, pid: 0.into() };
    w.done(Command::Switch { key, target: Some(b) });
    assert!(!w.of(key).queue.is_empty());
    w.state = w.state.clone().recovered(1 << 30, 5);
    check::state(&w.state).unwrap();
    assert!(w.state.ops.values().all(|op| op.status.is_final()));
    assert!(w.register("c:1").0 > b.0 + 1000);
}

/// A client or watch that presents an unclean election count from before the recovery must not be mistaken for one that
/// knows the current log (R35).
#[test]
fn unclean_election_count_is_never_reused() {
    let (mut w, key, [a, b, c]) = three();
    w.done(Command::SetLevel { level: Level(3) });
    w.auto_failover("false");
    w.shrink(key, &[b, c]);
    let old_state = w.state.clone();
    let visible_count = |w: &World| w.state.view(key).unwrap().uncleans;
    let unclean = |w: &World, leader| {
        let unclean = Some("shown".into());
        Command::Elect(Elect { auto: false, unclean, ..w.elect(key, leader) })
    };
    // These elections are lost with the nameservers.
    for (before, next) in [(a, b), (b, c)] {
        w.offline(before);
        w.done(unclean(&w, next));
    }
    assert_eq!(visible_count(&w), 2);

    w.state = old_state.recovered(1 << 30, 5);
    check::state(&w.state).unwrap();
    let initial = visible_count(&w);
    assert!(initial > 2);
    w.register("a:1");
    w.done(adopt(&w, key, &[]));
    w.done(unclean(&w, a));
    assert_eq!((visible_count(&w), w.of(key).uncleans), (initial + 1, 1));

    // This also holds for an adopted table that the metadata did not know.
    let table = Table { tid: TableId(9_000), created_index: 300, ..table("found", 1, 1) };
    let partitions = vec![AdoptedReplicas { epoch: Epoch(7), endpoints: vec!["a:1".into()] }];
    w.done(Command::Order(Order::Adopt { table, partitions }));
    assert!(w.state.view(PartitionKey::new(9_000, 0)).unwrap().uncleans > 1 << 30);
}

/// An interrupted restore leaves only some of the rows. A restore that has finished since leaves a table that may have
/// been written to.
#[test]
fn table_that_was_being_restored_has_no_leader_until_it_is_undropped() {
    let mut w = World::new();
    w.done(Command::SetLevel { level: Level(3) });
    let a = w.register("a:1");
    let hidden = Some(Hidden::Restoring(w.now));
    let tid = w.create_as(Table { hidden, ..table("t", 1, 1) }, &[&[a]]);
    let named = TableRef::Name { db: "db".into(), name: "t".into() };
    assert_eq!(w.state.dropped(&named), None, "it goes on");

    let run = w.incarnation(a);
    w.state = w.state.clone().recovered(1 << 30, 5);
    check::state(&w.state).unwrap();
    comes_back(&mut w, a, run);
    let key = PartitionKey { tid, pid: 0.into() };
    w.done(adopt(&w, key, &[]));
    assert_eq!(plan(&w.state, &reported(&w, key, &[(a, 7)])), [], "nobody leads half of a table");

    let dropped = w.state.dropped(&named).expect("it can be brought back");
    assert!(w.state.may_be_restored(dropped));
    w.done(Command::Order(Order::Undrop { table: named, name: String::new() }));
    let commands = plan(&w.state, &reported(&w, key, &[(a, 7)]));
    assert!(commands.iter().any(elects), "{commands:?}");
}

#[test]
fn recovery_restarts_the_retention_of_dropped_tables() {
    let (mut w, key, _) = three();
    w.done(Command::SetLevel { level: Level(2) });
    w.done(Command::DropTable { db: "db".into(), name: w.state.tables[&key.tid].name.clone() });
    let day = 24 * 3_600_000;
    let late = 9 * day;
    w.state = w.state.clone().recovered(1 << 30, late);
    check::state(&w.state).unwrap();
    let expired = |time| stela_meta_state::plan::expired(&w.state, time, day, &Default::default());
    assert!(expired(late + day - 1).is_empty() && !expired(late + day).is_empty());
}

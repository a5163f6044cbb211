//! Interleavings in which other systems lose data or stall, to the extent that the metadata prevents them. The names
//! come from docs/internals/interleavings.md. Interleavings that a rule's own tests cover are not repeated here.

use stela_meta_state::command::{ChangeInSync, Command, Register};
use stela_meta_state::plan::plan;
use stela_types::code::Code;
use stela_types::ids::{PartitionKey, TabletId};
use stela_types::wire::Member;

use super::planning::{all_alive, apply_plan, elected, refused, report};
use super::{World, three};

/// Registers an empty directory under the same endpoint.
fn on_an_empty_disk(w: &mut World, endpoint: &str) {
    let registration = w.registration(endpoint);
    w.register_as(Register { dir_uuid: "empty".into(), ..registration });
}

/// H18: a new epoch drops offline members from the set, so that the new leader can commit immediately. It keeps slow
/// members, so that a candidate remains if the new leader fails before it serves.
#[test]
fn h18_the_next_set_drops_the_dead_and_keeps_the_slow() {
    let (mut w, key, [a, b, c]) = three();
    let mut o = all_alive(&w);
    refused(&mut o, a);
    o.tablets.get_mut(&c).unwrap().alive = false;
    assert_eq!(elected(&apply_plan(&mut w, &o)), [(key, b)]);
    assert_eq!(w.in_sync(key), [b, c]);
    let mut o = all_alive(&w);
    refused(&mut o, a);
    refused(&mut o, b);
    assert_eq!(elected(&apply_plan(&mut w, &o)), [(key, c)]);
}

/// H19: no sequence of commands removes the last replica that has all the data.
#[test]
fn h19_the_last_member_stays_whatever_happens_to_it() {
    let (mut w, key, [a, b, c]) = three();
    for t in [b, c] {
        w.offline(t);
    }
    w.shrink(key, &[b, c]);
    for t in [b, c] {
        w.online(t);
    }

    let nobody = |by: TabletId, w: &World| {
        let change = w.change(key, &[a], &[]);
        ChangeInSync { by, by_incarnation: w.incarnation(by), ..change }
    };
    let change = nobody(a, &w);
    w.refused(Command::ChangeInSync(change), Code::TableIsLeader);
    let change = nobody(b, &w);
    w.refused(Command::ChangeInSync(change), Code::TableIsLeader);

    // Another member cannot take its place either.
    let mut change = nobody(b, &w);
    let incarnation = w.incarnation(b);
    change.in_sync.push(Member { tablet: b, incarnation, untrusted: false });
    w.refused(Command::ChangeInSync(change), Code::TableIsLeader);

    w.offline(a);
    let elect = w.elect(key, b);
    w.refused(Command::Elect(elect), Code::InvalidParameter);

    on_an_empty_disk(&mut w, "a:1");
    assert_eq!(w.in_sync(key), [a], "marked, and still there: an operator can see what is lost");
    let o = all_alive(&w);
    assert_eq!(elected(&apply_plan(&mut w, &o)), []);
}

/// H21: an automatic decision is applied after turning `auto_failover` off was acknowledged.
#[test]
fn h21_election_planned_before_auto_failover_is_turned_off_is_rejected() {
    let (mut w, key, [a, b, _]) = three();
    let mut o = all_alive(&w);
    refused(&mut o, a);
    let decided = plan(&w.state, &o);
    assert_eq!(elected(&decided), [(key, b)]);
    w.auto_failover("false");
    let epoch = w.of(key).epoch;
    w.propose(decided);
    assert_eq!(w.of(key).epoch, epoch);
}

/// L11: the disk of the only replica is not mounted, so the tablet starts on an empty directory.
#[test]
fn l11_the_only_replica_is_not_elected_from_an_empty_directory() {
    let mut w = World::new();
    let a = w.register("a:1");
    let key = PartitionKey { tid: w.create("t", &[&[a]]), pid: 0.into() };
    on_an_empty_disk(&mut w, "a:1");
    let mut o = all_alive(&w);
    report(&w, &mut o, key, a, 0, 0);
    assert_eq!(elected(&apply_plan(&mut w, &o)), []);
    // The remounted directory differs from the one that registered last and might be a stale snapshot, so it proves
    // nothing either. An operator must decide (R16).
    w.restart(a);
    let o = all_alive(&w);
    assert_eq!(elected(&apply_plan(&mut w, &o)), []);
}

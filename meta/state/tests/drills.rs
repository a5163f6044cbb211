//! The record of a drill: its lock, and its events in the timeline.

use std::collections::BTreeSet;

use stela_meta_state::command::Command;
use stela_meta_state::event::EventKind;
use stela_meta_state::plan::expired;
use stela_types::code::Code;
use stela_types::drill::{DRILL, DRILL_LEASE_MS, DrillRecord, Verdict, table_name};
use stela_types::level::Level;
use stela_types::schema::Table;

use super::{World, set, table};

pub(super) fn record(owner: u64, revision: u64, verdict: Option<Verdict>) -> Command {
    let scenario = Some("kill-all".to_owned());
    let record = DrillRecord { owner, revision, scenario, verdict, ..DrillRecord::default() };
    set(DRILL, &serde_json::to_string(&record).unwrap())
}

fn events(world: &World) -> Vec<&str> {
    let drills = world.state.timeline.values().filter(|event| event.kind == EventKind::Drill);
    drills.map(|event| event.text.as_str()).collect()
}

#[test]
fn only_one_drill_holds_the_lock() {
    let mut world = World::new();
    world.done(Command::SetLevel { level: Level(5) });
    world.refused(record(1, 0, None), Code::InvalidParameter);
    world.done(Command::SetLevel { level: Level(6) });
    for invalid in ["true", "{}"] {
        world.refused(set(DRILL, invalid), Code::InvalidParameter);
    }

    world.done(record(1, 0, None));
    world.refused(record(2, 0, None), Code::OpExists);
    world.done(record(1, 2, None));
    world.refused(record(1, 1, None), Code::OpExists);

    world.done(record(1, 3, Some(Verdict::Failed)));
    world.done(record(2, 0, None));
    let expected = ["drill kill-all started", "drill kill-all failed", "drill kill-all started"];
    assert_eq!(events(&world), expected);
}

#[test]
fn an_abandoned_drill_is_taken_over_and_cannot_return() {
    let mut world = World::new();
    world.done(Command::SetLevel { level: Level(6) });
    world.done(record(1, 0, None));

    world.now += DRILL_LEASE_MS;
    world.done(record(2, 0, None));
    world.done(record(2, 1, Some(Verdict::CouldNotRun)));
    world.refused(record(1, 1, None), Code::OpExists);
    assert_eq!(events(&world), ["drill kill-all started", "drill kill-all could not run"]);
}

#[test]
fn only_the_table_of_a_drill_is_purged_as_soon_as_it_is_dropped() {
    let mut world = World::new();
    world.done(Command::SetLevel { level: Level(6) });
    let tablet = world.register("a:1");

    let tids = [table_name(7), "stela_drill_20270105".to_owned()].map(|name| {
        let tid = world.create_as(Table { db: String::new(), ..table(&name, 1, 1) }, &[&[tablet]]);
        world.done(Command::DropTable { db: String::new(), name });
        tid
    });
    assert_eq!(expired(&world.state, world.now, 60_000, &BTreeSet::new()), [tids[0]].into());
}

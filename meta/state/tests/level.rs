//! Format levels: a feature of a higher level is rejected until that level is active, and leaves no trace in storage.

use stela_meta_state::command::{Command, Register};
use stela_meta_state::job::JobKind;
use stela_meta_state::object::{Key, Object};
use stela_meta_state::op::OpStatus;
use stela_meta_state::reply::Reply;
use stela_types::code::Code;
use stela_types::level::Level;
use stela_types::schema::{Hidden, Options, Replace, Table};

use super::World;

#[test]
fn level_never_decreases() {
    let mut w = World::new();
    assert_eq!(w.state.level, Level::FIRST);
    w.done(Command::SetLevel { level: Level(2) });
    w.done(Command::SetLevel { level: Level(2) });
    w.refused(Command::SetLevel { level: Level(1) }, Code::InvalidParameter);
    assert_eq!(w.state.level, Level(2));
}

#[test]
fn command_is_rejected_until_its_level_is_active() {
    let mut w = World::new();
    let registration = Register { level: Level(2), ..w.registration("a:1") };
    let command = Command::Register(registration);
    assert_eq!(command.level(), Level(2));
    w.refused(command.clone(), Code::LevelTooLow);
    w.done(Command::SetLevel { level: Level(2) });
    let Reply::Registered(id) = w.done(command) else { panic!("it is not registered") };
    assert_eq!(w.state.tablets[&id].level, Level(2));
}

#[test]
fn replace_option_needs_level_3() {
    let mut w = World::new();
    let id = w.register("a:1");
    w.done(Command::SetLevel { level: Level(2) });
    let options = Options { replace: Replace::Time, ..Options::default() };
    let placement = vec![vec![id]];
    for hidden in [None, Some(Hidden::Restoring(7))] {
        let table = Table { options, hidden, ..Table::new("t", 1, 1) };
        w.refused(Command::CreateTable { table, placement: placement.clone() }, Code::LevelTooLow);
    }
    w.done(Command::SetLevel { level: Level(3) });
    let table = Table { options, ..Table::new("t", 1, 1) };
    let Reply::Created(tid) = w.done(Command::CreateTable { table, placement }) else {
        panic!("it is not created")
    };
    assert_eq!(w.state.tables[&tid].options.replace, Replace::Time);
}

/// The first release reads these bytes, and must write the same ones.
#[test]
fn level_field_is_not_serialized_at_level_1() {
    let mut w = World::new();
    let registration = w.registration("a:1");
    let id = w.register("a:1");
    let named = |bytes: Vec<u8>| bytes.windows(5).any(|w| w == b"level");
    let objects = |w: &World| {
        let of = [Key::Meta, Key::Tablet(id)].map(|key| w.state.get(&key).unwrap());
        of.map(|object: Object| named(rmp_serde::to_vec_named(&object).unwrap()))
    };
    assert_eq!(objects(&w), [false, false]);
    assert!(!named(rmp_serde::to_vec_named(&w.state).unwrap()));
    assert!(!named(rmp_serde::to_vec_named(&Command::Register(registration)).unwrap()));
    w.done(Command::SetLevel { level: Level(2) });
    assert_eq!(objects(&w), [true, false]);
}

#[test]
fn from_level_4_only_an_operator_ends_draining() {
    for (level, survives) in [(3, false), (4, true)] {
        let mut w = World::new();
        w.done(Command::SetLevel { level: Level(level) });
        w.register("a:1");
        let drained = w.register("b:1");
        let start = |kind, endpoints| {
            Command::Order(stela_meta_state::order::Order::StartJob {
                kind,
                endpoints,
                allow_single_replica: false,
            })
        };
        let Reply::Job(job) = w.done(start(JobKind::ScaleIn, vec!["b:1".into()])) else {
            panic!("no job")
        };
        w.done(Command::EndJob { job, status: OpStatus::Done, why: String::new() });
        w.restart(drained);
        assert_eq!(w.state.tablets[&drained].leaving, survives, "level {level}");
        w.done(start(JobKind::ScaleOut, Vec::new()));
        assert!(!w.state.tablets[&drained].leaving);
    }
}

#[test]
fn the_cluster_id_is_set_once_and_keeps_foreign_directories_out() {
    let ours = "a".repeat(32);
    let theirs = "b".repeat(32);
    let mut w = World::new();
    w.refused(super::set("cluster_id", &ours), Code::InvalidParameter);
    w.done(Command::SetLevel { level: Level(4) });
    assert!(!w.state.accepts_directory(&theirs, "unknown"), "a new cluster has no ID yet");
    w.done(super::set("cluster_id", &ours));
    w.refused(super::set("cluster_id", &theirs), Code::InvalidParameter);
    assert_eq!(w.state.clone().recovered(1 << 40, 1).cluster_id(), ours);

    assert!(w.state.accepts_directory("", "new") && w.state.accepts_directory(&ours, "forgotten"));
    assert!(!w.state.accepts_directory(&theirs, "unknown"));
    let tablet = w.register("a:1");
    assert!(w.state.accepts_directory(&theirs, &w.state.tablets[&tablet].dir_uuid));
}

#[test]
fn the_default_min_insync_is_one_or_a_majority() {
    let mut world = World::new();
    world.done(Command::SetLevel { level: Level(4) });
    // Nameservers of level 4 store this rejection.
    world.refused(super::set("default_min_insync", "majority"), Code::InvalidParameter);

    world.done(Command::SetLevel { level: Level(5) });
    world.refused(super::set("default_min_insync", "2"), Code::InvalidParameter);
    assert_eq!(world.state.default_min_insync(), "1");

    world.done(super::set("default_min_insync", "Majority"));
    assert_eq!(world.state.default_min_insync(), "majority");
    world.done(super::set("default_min_insync", "1"));
    assert_eq!(world.state.default_min_insync(), "1");
}

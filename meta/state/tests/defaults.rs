//! The defaults of databases for their new tables.

use stela_meta_state::command::Command;
use stela_types::code::Code;
use stela_types::level::Level;

use super::{World, set};

pub(super) fn set_default(db: &str, name: &str, value: &str) -> Command {
    let changes = [(name.to_owned(), value.to_owned())].into();
    Command::SetTableDefaults { db: db.into(), changes, creates_database: false }
}

pub(super) fn create_with_ttl(db: &str, minutes: &str) -> Command {
    let changes = [("ttl_minutes".to_owned(), minutes.to_owned())].into();
    Command::SetTableDefaults { db: db.into(), changes, creates_database: true }
}

#[test]
fn defaults_change_independently_and_end_with_their_database() {
    let mut world = World::new();
    world.done(Command::SetLevel { level: Level(4) });
    world.refused(set_default("db", "replicas", "2"), Code::LevelTooLow);
    world.done(Command::SetLevel { level: Level(5) });
    world.refused(set_default("unknown", "replicas", "2"), Code::DatabaseNotFound);
    world.refused(set("table_defaults/db", "true"), Code::InvalidParameter);

    world.done(set_default("db", "replicas", "2"));
    world.refused(set_default("db", "min_insync", "3"), Code::InvalidParameter);
    world.done(set_default("db", "ack", "leader"));
    world.done(set_default("db", "replicas", ""));
    assert_eq!(world.state.table_defaults("db").iter().collect::<Vec<_>>(), [("ack", "leader")]);

    world.done(Command::DropDatabase { name: "db".into() });
    assert_eq!(world.state.all_table_defaults().count(), 0);
}

#[test]
fn a_database_is_created_with_its_defaults_or_not_at_all() {
    let mut world = World::new();
    world.done(Command::SetLevel { level: Level(5) });
    world.refused(create_with_ttl("new", "never"), Code::InvalidParameter);
    world.done(create_with_ttl("new", "60"));
    world.refused(create_with_ttl("new", "5"), Code::DatabaseExists);
    assert_eq!(world.state.table_defaults("new").number("ttl_minutes"), Some(60));
}

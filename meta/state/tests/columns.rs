//! The addition of columns, and its limits.

use std::ops::Range;

use stela_meta_state::command::Command;
use stela_meta_state::order::{Alter, Order, TableRef};
use stela_types::code::Code;
use stela_types::level::Level;
use stela_types::schema::{Column, ColumnType, Index, Table};

use super::{World, table};

fn column(number: usize) -> Column {
    Column { name: format!("c{number}"), kind: ColumnType::Int, not_null: false }
}

fn alter(change: Alter) -> Command {
    let table = TableRef::Name { db: "db".into(), name: "wide".into() };
    Command::Order(Order::Alter { table, change })
}

pub(super) fn add_columns(numbers: Range<usize>) -> Command {
    alter(Alter::AddColumns(numbers.map(column).collect(), [].into()))
}

pub(super) fn table_with_columns(count: usize) -> Table {
    let columns = (0..count).map(column).collect();
    Table { columns, indexes: vec![Index::new("first", &["c0"])], ..table("wide", 1, 1) }
}

fn world_with_table(level: u32, columns: usize) -> World {
    let mut world = World::new();
    world.done(Command::SetLevel { level: Level(level) });
    let tablet = world.register("a:1");
    world.create_as(table_with_columns(columns), &[&[tablet]]);
    world
}

#[test]
fn columns_are_added_in_one_change_or_not_at_all() {
    let mut world = world_with_table(5, 2);
    let invalid = Column { name: "a b".into(), ..column(0) };
    world.refused(
        alter(Alter::AddColumns(vec![column(2), invalid], [].into())),
        Code::InvalidParameter,
    );
    world.refused(add_columns(0..4097), Code::TooManyColumns);

    world.done(alter(Alter::AddColumns(vec![column(1), column(2), column(2)], [].into())));
    world.done(add_columns(0..4096));
    world.done(add_columns(0..4096));
    world.refused(alter(Alter::AddColumn(column(4096))), Code::TooManyColumns);

    let table = world.state.table("db", "wide").unwrap();
    assert_eq!((table.columns.len(), table.first_columns(), table.before.len()), (4096, 2, 2));
}

#[test]
fn a_table_that_was_created_wide_still_gains_63_columns() {
    let mut world = world_with_table(5, 4090);
    world.refused(add_columns(4090..4154), Code::TooManyColumns);
    world.done(add_columns(4090..4153));
}

#[test]
fn the_limit_rises_with_level_5() {
    let mut world = world_with_table(4, 1);
    world.refused(add_columns(1..2), Code::LevelTooLow);
    for number in 1..64 {
        world.done(alter(Alter::AddColumn(column(number))));
    }
    let reply = world.apply(alter(Alter::AddColumn(column(64))));
    assert_eq!(reply.refusal(), Some(Code::TooManyColumns.into()));

    world.done(Command::SetLevel { level: Level(5) });
    world.done(alter(Alter::AddColumn(column(64))));
}

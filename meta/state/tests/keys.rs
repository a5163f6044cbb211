//! Tests which indexes get escaped keys.

use stela_meta_state::command::Command;
use stela_meta_state::order::{AdoptedReplicas, Alter, Order, TableRef};
use stela_types::level::Level;
use stela_types::schema::{Added, Column, ColumnType, Hidden, Index, Table};

use super::{World, table};

fn wide(name: &str, escaped: bool) -> Table {
    let column =
        |name: &str| Column { name: name.into(), kind: ColumnType::Varchar, not_null: false };
    let columns = vec![column("a"), column("b")];
    let indexes = vec![Index { escaped, ..Index::new("both", &["a", "b"]) }];
    Table { columns, indexes, ..table(name, 1, 1) }
}

fn named(name: &str) -> TableRef {
    TableRef::Name { db: "db".into(), name: name.into() }
}

fn marks(w: &World, name: &str) -> Vec<bool> {
    w.state.table("db", name).unwrap().indexes.iter().map(|index| index.escaped).collect()
}

#[test]
fn only_new_indexes_get_escapes_and_only_from_level_3_on() {
    let mut w = World::new();
    w.done(Command::SetLevel { level: Level(2) });
    let t = w.register("a:1");
    let rows: &[&[_]] = &[&[t]];

    // The client's value is ignored, because it may be copied from another table's definition.
    w.create_as(wide("old", true), rows);
    assert_eq!(marks(&w, "old"), [false]);

    w.done(Command::SetLevel { level: Level(3) });
    w.create_as(wide("new", false), rows);
    w.create("plain", rows);
    assert_eq!((marks(&w, "new"), marks(&w, "plain")), (vec![true], vec![false]));

    let index = Index::new("a", &["a"]);
    w.done(Command::Order(Order::Alter { table: named("old"), change: Alter::AddIndex(index) }));
    assert_eq!(marks(&w, "old"), [false, true]);

    for name in ["old", "new"] {
        let before = marks(&w, name);
        w.done(Command::DropTable { db: "db".into(), name: name.into() });
        w.done(Command::Order(Order::Undrop { table: named(name), name: String::new() }));
        assert_eq!(marks(&w, name), before);
    }
}

/// Restored and adopted rows must keep their existing keys.
#[test]
fn restored_and_adopted_tables_keep_their_key_escaping() {
    let mut w = World::new();
    w.done(Command::SetLevel { level: Level(3) });
    let t = w.register("a:1");
    for escaped in [false, true] {
        let mut restored =
            Table { hidden: Some(Hidden::Restoring(1)), ..wide("restored", escaped) };
        restored.indexes[0].added = Added { version: 3, filling: false };
        let create = Command::CreateTable { table: restored.clone(), placement: vec![vec![t]] };
        assert_eq!(create.level(), Level(if escaped { 3 } else { 2 }));
        let tid = w.create_as(restored, &[&[t]]);
        let index = &w.state.tables[&tid].indexes[0];
        assert_eq!((index.escaped, index.added.version), (escaped, 3), "its rows need both");

        let name = if escaped { "new" } else { "old" };
        let adopted = Table { tid: (tid.0 + 10).into(), created_index: 1, ..wide(name, escaped) };
        let partitions = vec![AdoptedReplicas { epoch: 1.into(), endpoints: vec!["a:1".into()] }];
        let adopt = Command::Order(Order::Adopt { table: adopted, partitions });
        assert_eq!(adopt.level(), Level(if escaped { 3 } else { 2 }));
        w.done(adopt);
        assert_eq!(marks(&w, name), [escaped]);
    }
}

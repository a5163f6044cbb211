//! Tests that a change to a table is in effect on its tablets when it is acknowledged.

use stela_client::{Code, ColumnType, NewTable};
use stela_proto::nameserver::alter_table_request::Change;
use stela_proto::nameserver::{SetTtl, TableName};
use stela_types::schema::{OptionChanges, Ttl};
use stela_types::wire;

use crate::control::Cluster;

#[test]
fn a_table_change_is_acknowledged_after_the_tablets_have_confirmed_it() {
    let cluster = Cluster::start(3, 2);
    cluster.create("t", 2, 2);
    let admin = cluster.client.admin();
    // The fake tablets confirm only with their next heartbeat, long after the change is committed.
    let assert_confirmed = |change: &str, index: u64| {
        let tablets = cluster.block_on(admin.show_tablet()).unwrap().tablets;
        let applied: Vec<u64> = tablets.iter().map(|tablet| tablet.known_index).collect();
        assert!(
            applied.iter().all(|applied_index| *applied_index >= index),
            "{change} at {index}: {applied:?}"
        );
    };

    let name = TableName { db: "db".into(), name: "t".into(), tid: 0 };
    let ttl = SetTtl { ttl: Some(wire::ttl(&Ttl::either(5, 0))), index: String::new() };
    let altered = cluster.block_on(admin.alter_table(name, Change::Ttl(ttl)));
    assert_confirmed("the TTL", altered.unwrap().index);

    let options = OptionChanges::parse(&["min_insync=2".to_owned()]).unwrap();
    let changed = cluster.block_on(admin.change_options("db", "t", &options));
    assert_confirmed("the option", changed.unwrap().index);

    let dropped = cluster.block_on(admin.drop_table("db", "t"));
    assert_confirmed("the drop", dropped.unwrap().index);
}

#[test]
fn below_level_5_all_columns_are_added_or_none() {
    let cluster = Cluster::start(1, 1);
    let definition = NewTable::new("t").column("c0", ColumnType::Int).index("i", &["c0"], None);
    cluster.block_on(cluster.client.create_table(definition)).unwrap();
    let table = cluster.block_on(cluster.client.table("", "t")).unwrap();
    let columns: Vec<_> = (0..65).map(|number| (format!("c{number}"), ColumnType::Int)).collect();

    let error = cluster.block_on(table.add_columns(&columns)).unwrap_err();
    assert_eq!(error.code, Code::TooManyColumns);
    cluster.block_on(table.add_columns(&columns[..3])).unwrap();
    assert_eq!(table.schema().columns.len(), 3);
}

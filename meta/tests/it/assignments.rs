//! Tests of tablets whose assignments do not fit into one message.

use stela_types::schema::{Column, ColumnType, Table};

use crate::control::{Cluster, table};
use crate::nodes::until;

/// The number of tables. In the format of the first version, their assignments take 12 MB, which is more than the fake
/// tablets accept.
const TABLE_COUNT: usize = 24;

/// Returns a table with a 60 KB schema and 8 partitions.
fn wide_table(name: &str) -> Table {
    let column =
        |n| Column { name: format!("{n:0>96}"), kind: ColumnType::Varchar, not_null: false };
    let mut table = table(name, 8, 1);
    table.columns = (0..600).map(column).collect();
    table.indexes[0].columns = vec![table.columns[0].name.clone()];
    table
}

#[test]
fn oversized_assignments_take_an_old_tablet_offline_and_are_split_for_a_new_one() {
    let mut cluster = Cluster::start(1, 1);
    for n in 0..TABLE_COUNT {
        cluster.create_table(&wide_table(&format!("t{n}")));
    }
    let endpoint = cluster.tablets[0].endpoint.clone();
    // So far, each table was sent in a message of its own.
    assert!(cluster.is_healthy(&endpoint) && cluster.tablets[0].state.lock().partial_messages == 0);

    cluster.tablets[0].kill();
    cluster.tablets[0].restart();
    until("the tablet has registered", || {
        cluster.tablets[0].id() != 0 && cluster.is_healthy(&endpoint)
    });
    until("the tablet is offline although it sends heartbeats", || !cluster.is_healthy(&endpoint));
    assert!(cluster.tablets[0].state.lock().views.is_empty());

    cluster.tablets[0].restart_as(2);
    until("all partitions are served", || {
        (0..TABLE_COUNT).all(|n| {
            cluster.show_partitions(&format!("t{n}")).iter().all(|partition| partition.serving)
        })
    });
    assert!(cluster.is_healthy(&endpoint));
    let state = cluster.tablets[0].state.lock();
    assert_eq!(state.views.len(), TABLE_COUNT * 8);
    assert!(
        state.largest_message_bytes < 2 << 20 && state.partial_messages > 0,
        "{} bytes",
        state.largest_message_bytes
    );
}

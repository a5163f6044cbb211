//! A new definition of a table that arrives without its partitions.

use super::*;

#[tokio::test]
async fn new_definition_is_applied_and_persisted_only_for_the_same_creation() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    let other = PartitionKey { pid: PartitionId(2), ..KEY };
    running.lead(KEY, 1).await;
    running.lead(other, 1).await;

    let mut table = schemaless_table();
    table.options.min_insync = 2;
    let define = |table: &Table| {
        let update = NameserverUpdate {
            tables: vec![Arc::new(table.clone())],
            ..NameserverUpdate::default()
        };
        assignments::apply(&running.applier, update).unwrap();
        let min_insync_of =
            |key| running.node.shard(key).partitions[&key].store.table().options.min_insync;
        let in_memory = [KEY, other].map(min_insync_of);
        (in_memory, running.node.files.tables().unwrap()[&KEY.tid].table.options.min_insync)
    };

    assert_eq!(define(&table), ([2, 2], 2));
    assert_eq!(running.node.control().tables[&KEY.tid].pids.len(), 2);

    // The catalog was lost and has reused the table ID (H26).
    table.created_index += 1;
    table.options.min_insync = 3;
    assert_eq!(define(&table), ([2, 2], 2));

    // This tablet has nothing of the new table.
    table.tid = TableId(99);
    table.options.min_insync = 4;
    assert_eq!(define(&table), ([2, 2], 2));
    assert!(!running.node.control().tables.contains_key(&TableId(99)));
}

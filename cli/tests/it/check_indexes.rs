//! `stela table check-indexes`.

use std::ops::Range;
use std::sync::Arc;

use stela_client::ColumnType::{Timestamp, Varchar};
use stela_client::{Client, Deletion, NewTable, TableHandle, Value};
use tokio::runtime::Runtime;

use crate::settings::cluster::{Cluster, rows};

/// A cluster with the table `db.t`, whose indexes are on the columns `a`, `b` and `c`.
struct Fixture {
    cluster: Cluster,
    runtime: Runtime,
    client: Client,
    table: Arc<TableHandle>,
}

impl Fixture {
    /// Creates the table. `add_indexes` adds the indexes after the first.
    fn new(add_indexes: impl FnOnce(NewTable) -> NewTable) -> Self {
        let cluster = Cluster::start(1);
        cluster.command("createdb db");
        let runtime = Runtime::new().unwrap();
        let client = runtime.block_on(Client::connect(cluster.nameserver_endpoint())).unwrap();

        let table = NewTable::new("t").in_db("db").partitions(3).replicas(1);
        let table = table
            .column("a", Varchar)
            .column("b", Varchar)
            .column("c", Varchar)
            .column("at", Timestamp);
        let table = add_indexes(table.index("a", &["a"], Some("at")));
        runtime.block_on(client.create_table(table)).unwrap();
        let table = runtime.block_on(client.table("db", "t")).unwrap();
        Self { cluster, runtime, client, table }
    }

    fn with_three_indexes() -> Self {
        Self::new(|table| table.index("b", &["b"], Some("at")).index("c", &["c"], Some("at")))
    }

    /// Writes a row for each time, to only these indexes. All rows share their key in `c`.
    fn put(&self, times: Range<i64>, indexes: &[u32]) {
        let row = |time| {
            let keys = [format!("a{time}"), format!("b{time}"), "c".into()].map(Value::Varchar);
            let mut row =
                self.table.row(&[&keys[..], &[Value::Timestamp(time)]].concat(), 7).unwrap();
            row.dimensions.retain(|(index, _)| indexes.contains(index));
            row
        };
        self.runtime.block_on(self.client.put(&self.table, times.map(row).collect())).unwrap();
    }

    fn delete(&self, index: u32, key: &str, deletion: Deletion) {
        self.runtime
            .block_on(self.client.delete(&self.table, index, key.as_bytes(), deletion))
            .unwrap();
    }
}

/// Runs the command, and checks its exit status and one column of its output.
#[track_caller]
fn assert_check(cluster: &Cluster, flags: &[&str], status: i32, column: &str, counts: &[u64]) {
    let outcome =
        cluster.try_stela(&[&["table", "check-indexes", "db.t", "--settle=0"], flags].concat());
    let printed: Vec<u64> =
        rows(&outcome).iter().map(|row| row[column].as_u64().unwrap()).collect();
    assert_eq!((outcome.status, &printed[..]), (status, counts), "{outcome:?}");
}

#[test]
fn repair_writes_each_row_once_to_the_indexes_that_lack_it() {
    let fixture = Fixture::with_three_indexes();
    fixture.put(0..1100, &[2]);
    fixture.put(1100..1110, &[0, 1]);
    fixture.put(1110..1200, &[0, 1, 2]);

    assert_check(&fixture.cluster, &[], 1, "missing", &[1100, 1100, 10]);
    assert_check(&fixture.cluster, &["--repair"], 0, "repaired", &[1100, 1100, 10]);
    assert_check(&fixture.cluster, &["--repair"], 0, "repaired", &[0; 3]);
    assert_check(&fixture.cluster, &[], 0, "rows", &[1200; 3]);
}

#[test]
fn deleted_rows_are_not_written_again() {
    let fixture = Fixture::with_three_indexes();
    fixture.put(1..5, &[0, 1, 2]);
    fixture.delete(1, "b1", Deletion::default().this_index_only());
    assert_check(&fixture.cluster, &["--repair", "--include-undecided"], 0, "deleted", &[0, 1, 0]);

    fixture.put(5..6, &[0, 1]);
    fixture.delete(1, "b5", Deletion::default().this_index_only());
    assert_check(&fixture.cluster, &["--repair"], 1, "undecided", &[0, 0, 1]);
    assert_check(&fixture.cluster, &[], 1, "rows", &[5, 3, 4]);
}

#[test]
fn delete_of_a_row_that_never_arrived_is_not_undone() {
    let fixture = Fixture::with_three_indexes();
    fixture.put(1..3, &[2]);
    fixture.delete(0, "a1", Deletion::default());
    fixture.delete(0, "a2", Deletion { oldest: Some(2), ..Deletion::default() });

    assert_check(&fixture.cluster, &["--repair"], 1, "repaired", &[1, 1, 0]);
    assert_check(&fixture.cluster, &[], 1, "undecided", &[1, 1, 0]);
}

#[test]
fn rows_that_were_put_again_do_not_count_as_deleted() {
    let fixture = Fixture::with_three_indexes();
    fixture.put(1..4, &[0, 1, 2]);
    fixture.delete(2, "c", Deletion::default());
    fixture.put(1..4, &[0, 2]);

    assert_check(&fixture.cluster, &["--repair"], 1, "undecided", &[0, 3, 0]);
    assert_check(&fixture.cluster, &["--repair", "--include-undecided"], 0, "repaired", &[0, 3, 0]);
}

#[test]
fn lost_row_with_the_time_of_a_kept_one_is_reported() {
    let fixture = Fixture::new(|table| table.index("b", &["b"], None).index("c", &["c"], None));
    fixture.cluster.command_in_db("setttl t latest 1 c");
    fixture.put(1..4, &[0, 1, 2]);
    assert_check(&fixture.cluster, &[], 0, "deleted", &[0; 3]);

    fixture.put(4..5, &[0, 1]);
    assert_check(&fixture.cluster, &["--repair"], 1, "undecided", &[0, 0, 1]);
    assert_check(&fixture.cluster, &["--repair", "--include-undecided"], 0, "repaired", &[0, 0, 1]);
    assert_check(&fixture.cluster, &[], 0, "undecided", &[0; 3]);
}

#[test]
fn identical_rows_count_as_one_repair() {
    let fixture = Fixture::with_three_indexes();
    fixture.put(1..7, &[0, 1]);
    fixture.put(1..7, &[0, 1]);

    assert_check(&fixture.cluster, &["--repair"], 0, "repaired", &[0, 0, 6]);
    assert_check(&fixture.cluster, &[], 0, "rows", &[12, 12, 6]);
}

#[test]
fn expired_rows_are_not_missing() {
    let fixture = Fixture::with_three_indexes();
    fixture.cluster.command_in_db("setttl t absolute 1 b");
    fixture.cluster.command_in_db("setttl t latest 2 c");
    fixture.put(1..5, &[0]);
    fixture.put(5..9, &[0, 1, 2]);
    fixture.put(9..10, &[0]);

    assert_check(&fixture.cluster, &["--repair"], 0, "repaired", &[0, 0, 1]);
    assert_check(&fixture.cluster, &[], 0, "rows", &[9, 0, 2]);
}

#[test]
fn time_of_a_put_is_never_invented() {
    let fixture = Fixture::new(|table| table.index("b", &["b"], None).index("c", &["c"], None));
    fixture.put(1..3, &[0, 2]);
    fixture.put(3..4, &[0]);

    assert_check(&fixture.cluster, &["--repair", "--include-undecided"], 1, "repaired", &[0, 2, 0]);
    assert_check(&fixture.cluster, &[], 1, "undecided", &[0, 1, 1]);
}

#[test]
fn rows_from_before_the_log_are_written_only_on_request() {
    let mut fixture = Fixture::with_three_indexes();
    fixture.put(1..30, &[0, 1, 2]);
    fixture.put(30..32, &[0, 2]);
    fixture.cluster.stela(&["table", "merge", "db.t"]);

    // A restored table begins with a snapshot, so its log has only the later writes.
    let location = tempfile::tempdir().unwrap();
    let location = location.path().to_str().unwrap();
    fixture.cluster.stela(&["backup", "create", "--to", location]);
    fixture.runtime.block_on(fixture.client.drop_table("db", "t")).unwrap();
    fixture.cluster.stela(&["restore", "--from", location, "--table=db/t"]);
    fixture.table = fixture.runtime.block_on(fixture.client.table("db", "t")).unwrap();
    fixture.put(32..33, &[0, 1, 2]);
    fixture.delete(1, "b32", Deletion::default().this_index_only());

    let cluster = &fixture.cluster;
    assert_check(cluster, &["--repair"], 1, "undecided", &[0, 2, 0]);
    assert_check(cluster, &["--repair", "--include-undecided"], 0, "repaired", &[0, 2, 0]);
    assert_check(cluster, &[], 0, "deleted", &[0, 1, 0]);
}

#[test]
fn a_former_standby_decides_by_the_log_from_before_its_first_copy() {
    let fixture = Fixture::with_three_indexes();
    fixture.put(1..30, &[0, 1, 2]);
    fixture.put(30..32, &[0, 2]);
    fixture.delete(1, "b1", Deletion::default().this_index_only());
    fixture.cluster.stela(&["table", "merge", "db.t"]);

    let west = fixture.cluster.start_standby();
    assert!(west.try_stela(&["table", "check-indexes", "db.t"]).err.contains("on a standby"));
    fixture.cluster.stela(&["replication", "switchover", "west"]);

    assert_check(&west, &["--repair"], 0, "repaired", &[0, 2, 0]);
    assert_check(&west, &[], 0, "deleted", &[0, 1, 0]);
}

#[test]
fn concurrent_writes_are_neither_duplicated_nor_undone() {
    let fixture = Fixture::with_three_indexes();
    let nameservers = fixture.cluster.nameserver_endpoint();
    let repair = std::thread::spawn(move || {
        crate::process::run(&[
            "table",
            "check-indexes",
            "db.t",
            "--repair",
            "--nameservers",
            &nameservers,
        ])
    });

    let mut kept = 0;
    while !repair.is_finished() {
        let time = 2 * kept + 1;
        (0..3).for_each(|index| fixture.put(time..time + 2, &[index]));
        fixture.delete(0, &format!("a{time}"), Deletion::default());
        kept += 1;
    }

    assert_eq!(repair.join().unwrap().status, 0);
    assert_check(&fixture.cluster, &[], 0, "rows", &[kept.cast_unsigned(); 3]);
}

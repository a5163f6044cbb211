//! The creation of a table while one of its tablets is down.

use stela_client::{Client, Code, NewTable, Options};
use tokio::runtime::Runtime;

use crate::settings::cluster::{Cluster, rows, wait_until};

#[test]
fn a_table_with_a_missing_replica_is_writable_reported_and_completed() {
    let mut cluster = Cluster::start(3);
    let runtime = Runtime::new().unwrap();
    let options = Options::new(vec![cluster.nameserver_endpoint()]);
    let client = runtime.block_on(Client::connect(options)).unwrap();
    cluster.tablets[2].kill();
    cluster.wait_for_online_tablets(2);

    let table = NewTable::new("t").partitions(1).min_insync(2);
    let error = runtime.block_on(client.create_table(table.clone())).unwrap_err();
    assert_eq!(error.code, Code::TooFewTablets);
    runtime.block_on(client.create_table(table.allow_missing_replicas())).unwrap();
    cluster.command("put t key 1700000000000 value");
    wait_until("the doctor reports the replica", || cluster.finding("replicas-missing").is_some());

    cluster.tablets[2] = cluster.start_tablet(2, &[]);
    wait_until("all three replicas have the row", || {
        let replicas = rows(&cluster.command("showtable t"));
        replicas.iter().filter(|row| row["is_alive"] == true && row["record_cnt"] == 1).count() == 3
    });
    wait_until("the finding is gone", || cluster.finding("replicas-missing").is_none());
}

//! `stela table` creates, lists and drops tables, and commands accept their qualified names.

use crate::process::pipe;
use crate::settings::cluster::{Cluster, rows};

#[test]
fn tables_are_managed_by_their_qualified_names() {
    let cluster = Cluster::start(1);
    let run = |line: &str| cluster.stela(&line.split(' ').collect::<Vec<_>>());
    let assert_fails = |line: &str, cause: &str| {
        let outcome = cluster.try_stela(&line.split(' ').collect::<Vec<_>>());
        assert!(outcome.status != 0 && outcome.err.contains(cause), "{line}: {outcome:?}");
    };
    let names =
        |line: &str| rows(&run(line)).iter().map(|row| row["name"].clone()).collect::<Vec<_>>();

    let create = "table create shop.orders id:string at:bigint --key=id --time=at --partitions=1";
    assert_fails(create, "--create-db");
    run(&format!("{create} --create_db"));
    assert_fails(create, "exists");
    run(&format!("{create} --if-not-exists"));
    assert_fails("table create t x:int --key=y", "unknown column 'y'");
    assert_fails("table create t --option=foo=1", "leader_zone");
    cluster.command("create cpu.load 0 1 1");
    assert_eq!(names("table list"), ["cpu.load", "orders"]);
    assert_fails("table list --db=typo", "typo");

    // A qualified name does not change the database of the next command.
    let nameservers = format!("--nameservers={}", cluster.nameserver_endpoint());
    let script =
        "put shop/orders ann 5\nget table_name=shop.orders key=ann ts=5\nput cpu.load k 1 v\n";
    let outcome = pipe(&["ns-client", "--strict-exit", &nameservers], script);
    assert!(outcome.status == 0 && outcome.out.contains("ann"), "{outcome:?}");
    cluster.stela(&["sql-client", "--strict-exit", "--cmd=DESC shop/orders"]);
    let outcome = cluster.try_stela(&["ns-client", "--db=shop", "--cmd=info /cpu.load"]);
    assert!(outcome.out.contains("--db names 'shop'"), "{outcome:?}");

    // A dot leads neither a destructive command into a database, nor a write out of the selected one.
    for script in ["drop shop.orders\n", "createdb scratch\nuse scratch\nput shop.orders bob 6\n"] {
        let outcome = pipe(&["ns-client", "--interactive=false", &nameservers], script);
        assert!(outcome.err.contains("write shop/orders"), "{outcome:?}");
    }
    run("table show orders --db=shop");

    // A restore finds the name in the backup, after the table has left the cluster.
    let backups = tempfile::tempdir().unwrap();
    let location = backups.path().to_str().unwrap();
    cluster.stela(&["backup", "create", "--table=shop.orders", "--to", location]);
    assert_fails("table drop shop.orders", "--yes");
    assert_fails("table drop shop.orders --db=other --yes", "--db names 'other'");
    run("table drop shop.orders --yes");
    assert_fails("table drop shop/orders --yes", "does not exist");
    run("table drop shop/orders --yes --if-exists");
    cluster.stela(&["restore", "--table=shop.orders", "--as=shop.copy", "--from", location]);
    cluster.command("undrop shop.orders");
    assert_eq!(names("table list --database=shop"), ["copy", "orders"]);
}

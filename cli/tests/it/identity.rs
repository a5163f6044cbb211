//! Tests that clusters with the same name are distinguished by their ID.

use stela_client::{Client, Code, Options};

use crate::process::{Server, address, run, spawn};
use crate::servers::{as_strs, nameserver, tablet};
use crate::settings::cluster::wait_until;
use crate::settings::http::{Request, metric};

/// Starts a nameserver and a tablet, with a table `t` that has one row.
fn start(ip: &str, root: &std::path::Path, value: &str) -> [Server; 2] {
    let servers = [nameserver(ip, root), tablet(ip, root)].map(|flags| {
        let mut server = spawn(&as_strs(&flags));
        server.wait_for_line("ready");
        server
    });
    let endpoint = format!("{ip}:6527");
    wait_until("the cluster has level 4", || metric(&endpoint, "stela_format_level") >= Some(4.0));
    Request::send(&endpoint, "POST", "/tables", r#"{"name":"t","partitions":1}"#).expect_ok();
    let row = format!(r#"{{"key":"k","value":"{value}"}}"#);
    Request::send(&endpoint, "POST", "/tables/t/rows", &row).expect_ok();
    servers
}

#[test]
fn clients_and_tablets_stay_out_of_a_new_cluster_at_the_same_addresses() {
    let (old, new, ip) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap(), address());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let servers = start(&ip, old.path(), "old");
    let timeout = std::time::Duration::from_secs(5);
    let options = Options { timeout, ..Options::from(format!("{ip}:6527")) };
    let client = runtime.block_on(Client::connect(options)).unwrap();
    let table = runtime.block_on(client.table("", "t")).unwrap();
    drop(servers);

    let [_nameserver, new_tablet] = start(&ip, new.path(), "new");
    let deleted = runtime.block_on(async { table.delete("k").await }).unwrap_err();
    assert!(deleted.to_string().contains("another cluster"), "{deleted}");
    assert_eq!(runtime.block_on(client.drop_table("", "t")).unwrap_err().code, Code::WrongCluster);
    let rows = Request::send(&format!("{ip}:6527"), "GET", "/tables/t/rows?key=k", "").expect_ok();
    assert!(rows.contains("new"), "{rows}");

    drop(new_tablet);
    let old_tablet = run(&as_strs(&tablet(&ip, old.path())));
    assert_ne!(old_tablet.status, 0);
    assert!(old_tablet.err.contains("belongs to another cluster"), "{old_tablet:?}");
}

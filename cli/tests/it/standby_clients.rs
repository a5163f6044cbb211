//! Tests clients that list the nameservers of a primary and of a standby that is then removed.

use stela_client::{Client, Code, WriteError};
use tokio::runtime::Runtime;

use crate::process::run;
use crate::settings::cluster::{Cluster, wait_until};

/// Starts a primary and its standby, and returns them with the list of both nameservers.
fn clusters() -> (Cluster, Cluster, String) {
    let east = Cluster::start(1);
    east.command("createdb db");
    east.command_in_db("create t 0 1 1");
    let west = east.start_standby();
    let both = format!("{},{}", west.nameserver_endpoint(), east.nameserver_endpoint());
    (east, west, both)
}

async fn put(client: Client) -> Result<(), Code> {
    let table = client.table("db", "t").await.unwrap();
    let outcome = client.put(&table, vec![table.plain("k", "v", 1)]).await;
    outcome.map(drop).map_err(|error| WriteError::refusal(error).code)
}

#[test]
fn removal_rejects_new_clients_and_keeps_running_ones_on_the_primary() {
    let (east, _west, both) = clusters();
    let runtime = Runtime::new().unwrap();
    let running = runtime.block_on(Client::connect(both.as_str())).unwrap();
    east.stela(&["replication", "remove", "west", "--yes"]);

    let rejected = run(&["table", "show", "db.t", "--nameservers", &both]);
    assert!(rejected.status == 1 && rejected.err.contains("unrelated clusters"), "{rejected:?}");

    // A client that could reach only the removed standby stops writing once the primary answers.
    east.nameserver.pause();
    let stray = runtime.block_on(Client::connect(both.as_str())).unwrap();
    east.nameserver.resume();
    wait_until("the client notices the other cluster", || {
        runtime.block_on(put(stray.clone())) == Err(Code::WrongCluster)
    });
    assert_eq!(runtime.block_on(stray.drop_table("db", "t")).unwrap_err().code, Code::WrongCluster);

    assert_ne!(running.cluster_id(), stray.cluster_id());
    assert_eq!(runtime.block_on(put(running)), Ok(()));
}

#[test]
fn removed_standby_rejects_writes_until_it_is_opened() {
    let (east, west, _) = clusters();
    let runtime = Runtime::new().unwrap();
    let client = runtime.block_on(Client::connect(west.nameserver_endpoint().as_str())).unwrap();
    wait_until("the standby has the table", || runtime.block_on(client.table("db", "t")).is_ok());
    let open = || west.try_stela(&["replication", "open"]);
    assert!(open().err.contains("still a standby"));

    east.stela(&["replication", "remove", "west", "--yes"]);
    let write = || west.try_http("POST", "/dbs/db/tables/t/rows", r#"{"key": "k", "value": "v"}"#);
    wait_until("the tablet learns of the removal", || {
        let (status, body) = write();
        status == 421 && body.to_string().contains("replication open")
    });
    assert_eq!(runtime.block_on(put(client.clone())), Err(Code::Standby));
    for command in [&["table", "create", "db.u"][..], &["table", "split", "db.t", "--partitions=2"]]
    {
        let outcome = west.try_stela(command);
        assert!(outcome.status == 1 && outcome.err.contains("removed standby"), "{outcome:?}");
    }
    assert!(west.finding("standby").unwrap().to_string().contains("replication open"));

    assert_eq!(open().status, 0);
    wait_until("the standby accepts writes", || runtime.block_on(put(client.clone())).is_ok());
    assert!(west.finding("standby").is_none());
}

#[test]
fn waiting_write_goes_to_a_promoted_standby_but_not_to_a_detached_one() {
    let runtime = Runtime::new().unwrap();
    for (command, expected) in
        [(&["failover"][..], Ok(())), (&["remove", "--detach"], Err(Code::WrongCluster))]
    {
        let (east, west, both) = clusters();
        drop(east);
        let client = runtime.block_on(Client::connect(both)).unwrap();
        let write = runtime.spawn(put(client));

        west.stela(&[&["replication"], command, &["--yes"]].concat());
        assert_eq!(runtime.block_on(write).unwrap(), expected, "{command:?}");
    }
}

#[test]
fn switchmode_changes_a_standby_only_after_a_confirmation() {
    let primary = Cluster::start(1);
    primary.command("createdb db");
    let standby = primary.start_standby();
    let nameservers = format!("--nameservers={}", standby.nameserver_endpoint());
    let shell = |input: &str| crate::process::pipe(&["ns-client", &nameservers], input);

    for mode in ["leader", "normal"] {
        let declined = shell(&format!("switchmode {mode}\nno\n"));
        assert!(declined.status == 1 && declined.out.contains("canceled"), "{declined:?}");
    }

    let confirmed = shell("switchmode leader\nyes\n");
    assert!(confirmed.status == 0 && confirmed.out.contains("Fail over"), "{confirmed:?}");
}

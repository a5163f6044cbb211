//! Tests which replicas serve the reads of a client in the zone `here`.

use std::collections::BTreeSet;

use stela_types::wire;

use super::*;

/// Starts a tablet that answers every read with its name.
fn named(name: &'static str) -> Tablet {
    Tablet::start(move |_| {
        let reply = pb::GetReply { status: wire::ok(), value: name.into(), ..Default::default() };
        CallAction::Reply(pb::answer::Kind::Get(reply))
    })
}

/// Opens a table whose only partition has these in-sync replicas, each with its zone. The first one leads.
async fn open(replicas: &[(&str, &str)]) -> (Client, Arc<TableHandle>, Nameserver) {
    let endpoints: Vec<_> = replicas.iter().map(|(endpoint, _)| *endpoint).collect();
    let mut row = table_row(&endpoints[..1], &endpoints);
    for (replica, (_, zone)) in row.partitions[0].replicas.iter_mut().zip(replicas) {
        (replica.zone, replica.in_sync) = ((*zone).into(), true);
    }
    let opened = client(row, Duration::from_secs(30)).await;
    opened.0.set_zone("here").unwrap();
    opened
}

/// Reads 40 keys, and returns the names of the tablets that answered.
async fn servers(client: &Client, table: &TableHandle, from: ReadFrom) -> String {
    let mut names = BTreeSet::new();
    for key in (0..40).map(key) {
        let (_, name) = client.get(table, 0, &key, 0, from).await.unwrap().unwrap();
        names.insert(String::from_utf8(name.into()).unwrap());
    }
    Vec::from_iter(names).join(" ")
}

#[tokio::test]
async fn follower_reads_are_spread_over_local_replicas_and_others_go_to_the_leader() {
    let [leader, a, b] = ["leader", "a", "b"].map(named);
    let replicas = [(&*leader.endpoint, "far"), (&*a.endpoint, "here"), (&*b.endpoint, "here")];
    let (client, table, _nameserver) = open(&replicas).await;
    for _ in 0..20 {
        client.get(&table, 0, b"k", 0, ReadFrom::Any).await.unwrap();
    }
    assert_ne!(a.calls.lock().is_empty(), b.calls.lock().is_empty(), "a key has one replica");
    let token = WriteToken { pid: 0, offset: 1, epoch: 1, uncleans: 0 };
    assert_eq!(servers(&client, &table, ReadFrom::Any).await, "a b");
    assert_eq!(servers(&client, &table, ReadFrom::After(token)).await, "a b");
    assert_eq!(servers(&client, &table, ReadFrom::Leader).await, "leader");

    client.set_zone("far").unwrap();
    assert_eq!(servers(&client, &table, ReadFrom::Any).await, "leader");
    client.set_zone("empty").unwrap();
    assert_eq!(servers(&client, &table, ReadFrom::Any).await, "a b leader");
    assert_eq!(client.set_zone("a b").unwrap_err().code, Code::InvalidParameter);
}

#[tokio::test]
async fn a_local_replica_that_fails_is_avoided() {
    let behind = pb::GetReply { status: wire::refused(&Code::Behind.into()), ..Default::default() };
    let lagging = Tablet::start(move |_| CallAction::Reply(pb::answer::Kind::Get(behind.clone())));
    let remote = named("remote");
    let broken = Tablet::start(|_| CallAction::HangUp);
    let down = ClosedPort::reserve();
    let local = [&lagging.endpoint, &broken.endpoint, &down.endpoint].map(|e| (&**e, "here"));
    let replicas = [&[(&*remote.endpoint, "far")], &local[..]].concat();
    let (client, table, _nameserver) = open(&replicas).await;
    assert_eq!(servers(&client, &table, ReadFrom::Any).await, "remote");
    for tablet in [lagging, broken] {
        let calls = tablet.calls.lock().len();
        assert!((1..10).contains(&calls), "{calls} of 40 reads tried a failing replica");
    }
}

#[tokio::test]
async fn reads_leave_a_local_replica_while_it_is_out_of_sync() {
    let [remote, local] = ["remote", "local"].map(named);
    let (client, table, nameserver) =
        open(&[(&remote.endpoint, "far"), (&local.endpoint, "here")]).await;
    let set_in_sync =
        |in_sync| nameserver.metadata.lock().tables[0].partitions[0].replicas[1].in_sync = in_sync;
    assert_eq!(servers(&client, &table, ReadFrom::Any).await, "local");

    // The replica keeps answering, so only the periodic refresh can reveal its lag.
    set_in_sync(false);
    let deadline = Instant::now() + Duration::from_secs(60);
    while servers(&client, &table, ReadFrom::Any).await != "remote" {
        assert!(Instant::now() < deadline, "reads still go to the lagging replica");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    set_in_sync(true);
    table.refresh().await.unwrap();
    assert_eq!(servers(&client, &table, ReadFrom::Any).await, "local");
}

//! Tests the client against scripted fake nameservers and tablets.

mod connecting;
mod fairness;
mod fixture;
mod follower_reads;
mod level;
mod quotas;
mod splits;

use std::time::{Duration, Instant};

use futures::future::join_all;
use stela_proto::tablet as pb;
use stela_test_support::{CallAction, ClosedPort, Metadata, Nameserver, Tablet};

use self::fixture::{client, ids, key, reject, stored, table_row};
use crate::*;

const TEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a script that performs the given actions in order, and then acknowledges every write.
fn steps(list: Vec<CallAction>) -> impl FnMut(&pb::Call) -> CallAction + Send {
    let mut list = list.into_iter();
    move |_| list.next().unwrap_or_else(|| stored(1))
}

#[tokio::test]
async fn a_redirect_follows_the_hint() {
    let new = Tablet::start(|_| stored(9));
    let hint = new.endpoint.clone();
    let old = Tablet::start(move |_| reject(Code::TableIsFollower, &hint, 2));
    let (client, table, nameserver) =
        client(table_row(&[&old.endpoint], &[&old.endpoint]), TEST_TIMEOUT).await;
    // The redirect does not need the nameserver.
    drop(nameserver);
    let outcome = client.put(&table, vec![table.plain("k", "v", 1)]).await.unwrap();
    assert_eq!(outcome.parts[0].offset, 9);
    assert_eq!(table.leader(0), Some(new.endpoint.clone()));
    assert_eq!(ids(&old), ids(&new), "the redirected request is the same one");
    client.put(&table, vec![table.plain("k", "v", 2)]).await.unwrap();
    assert_eq!((old.calls.lock().len(), new.calls.lock().len()), (1, 2), "the hint is remembered");
}

#[tokio::test]
async fn a_retry_keeps_the_request_id() {
    // The first request establishes the session. It is followed by a lost connection, an unanswered request, and
    // retryable errors.
    let list = vec![
        stored(1),
        CallAction::HangUp,
        CallAction::Ignore,
        reject(Code::LeaseExpired, "", 1),
        reject(Code::NotServing, "", 1),
        reject(Code::TableNotFound, "", 0),
        reject(Code::Busy, "", 0),
        reject(Code::NotEnoughInSync, "", 1),
    ];
    let fake = Tablet::start(steps(list));
    let (client, table, _nameserver) =
        client(table_row(&[&fake.endpoint], &[&fake.endpoint]), TEST_TIMEOUT).await;
    for n in 1..=3 {
        client.put(&table, vec![table.plain("k", "v", n)]).await.unwrap();
    }
    let ids = ids(&fake);
    let session = ids[0].0;
    let mut expected = vec![(session, 1)];
    expected.extend([(session, 2); 8]);
    expected.push((session, 3));
    assert_eq!(ids, expected);
}

#[tokio::test]
async fn an_unknown_outcome_of_a_first_attempt_opens_a_new_session() {
    let fake = Tablet::start(steps(vec![stored(1), reject(Code::UnknownOutcome, "", 1)]));
    let (client, table, _nameserver) =
        client(table_row(&[&fake.endpoint], &[&fake.endpoint]), TEST_TIMEOUT).await;
    for n in 1..=2 {
        client.put(&table, vec![table.plain("k", "v", n)]).await.unwrap();
    }
    let ids = ids(&fake);
    assert_eq!(ids.iter().map(|(_, seq)| *seq).collect::<Vec<_>>(), [1, 2, 1]);
    assert_eq!(ids[0].0, ids[1].0);
    assert_ne!(ids[1].0, ids[2].0);
}

#[tokio::test]
async fn unknown_outcome_of_a_retry_is_reported() {
    for first in [
        CallAction::HangUp,
        reject(Code::LeaseExpired, "", 1),
        reject(Code::TableIsFollower, "", 1),
    ] {
        let fake =
            Tablet::start(steps(vec![stored(1), first, reject(Code::UnknownOutcome, "", 1)]));
        let (client, table, _nameserver) =
            client(table_row(&[&fake.endpoint], &[&fake.endpoint]), TEST_TIMEOUT).await;
        client.put(&table, vec![table.plain("k", "v", 1)]).await.unwrap();
        let error = client.put(&table, vec![table.plain("k", "v", 2)]).await.unwrap_err();
        assert!(matches!(error, WriteError::Unknown(_)), "{error:?}");
        // The session is not used again.
        client.put(&table, vec![table.plain("k", "v", 3)]).await.unwrap();
        assert_eq!(ids(&fake).last().unwrap().1, 1);
    }
}

#[tokio::test]
async fn rejection_is_distinguished_from_unknown_outcome() {
    let fake = Tablet::start(steps(vec![
        reject(Code::DiskFull, "", 1),
        CallAction::HangUp,
        reject(Code::DiskFull, "", 1),
    ]));
    let (client, table, _nameserver) =
        client(table_row(&[&fake.endpoint], &[&fake.endpoint]), TEST_TIMEOUT).await;
    let put = || client.put(&table, vec![table.plain("k", "v", 1)]);
    assert_eq!(put().await, Err(WriteError::Refused(Code::DiskFull.into())));
    assert!(
        matches!(put().await, Err(WriteError::Unknown(_))),
        "the first attempt may have been applied"
    );
    let huge = client.put(&table, vec![table.plain("k", vec![0; 9 << 20], 1)]).await;
    assert!(matches!(huge, Err(WriteError::Refused(r)) if r.code == Code::TooLarge));
}

#[tokio::test]
async fn dead_leader_gives_rejection_and_silent_leader_unknown_outcome() {
    let fake = Tablet::start(|_| CallAction::Ignore);
    let (client, table, _nameserver) =
        client(table_row(&[&fake.endpoint], &[&fake.endpoint]), Duration::from_millis(600)).await;
    let put = || client.put(&table, vec![table.plain("k", "v", 1)]);
    assert!(matches!(put().await, Err(WriteError::Unknown(_))));
    drop(fake);
    // The client may not have noticed yet, and may send one more request on the closed connection.
    let _ = put().await;
    let began = Instant::now();
    let error = put().await.unwrap_err();
    assert!(matches!(&error, WriteError::Refused(r) if r.code == Code::RpcFailed), "{error:?}");
    assert!(began.elapsed() < Duration::from_secs(10));
}

/// The client's timeout is shorter than that of an attempt, so only a hedged request can meet it. A stalled machine
/// gets further tries.
#[tokio::test]
async fn opening_a_table_does_not_wait_for_a_frozen_nameserver() {
    let tablet = ClosedPort::reserve();
    for _ in 0..10 {
        let tables = vec![table_row(&[&tablet.endpoint], &[&tablet.endpoint])];
        let metadata = || Metadata { tables: tables.clone(), ..Metadata::default() };
        let servers = [metadata(), metadata()].map(Nameserver::start);
        let endpoints = servers.iter().map(|server| server.endpoint.clone()).collect();
        let options = Options { timeout: Duration::from_millis(900), ..Options::new(endpoints) };
        let client = Client::connect(options).await.unwrap();

        let _ = client.table("db", "t").await;
        let was_asked = |server: &&Nameserver| server.metadata.lock().show_table_calls > 0;
        let Some(used) = servers.iter().find(was_asked) else { continue };

        let _frozen = used.freeze();
        if client.table("db", "t").await.is_ok() {
            return;
        }
    }
    panic!("every lookup waited for the frozen nameserver");
}

/// A long poll shows that no timeout is involved: its attempt outlasts the test.
#[tokio::test]
async fn pending_calls_leave_a_silent_leader_once_it_is_replaced() {
    let old = Tablet::start(|_| CallAction::Ignore);
    let new = Tablet::start(|_| stored(2));
    let (client, table, nameserver) =
        client(table_row(&[&old.endpoint], &[&old.endpoint]), TEST_TIMEOUT).await;

    let mut attempts = crate::retry::attempts::Attempts::new(
        &client.0,
        &table,
        0,
        std::time::Instant::now() + Duration::from_secs(3600),
    );
    attempts.extend_timeout(Duration::from_secs(3600));
    let (connection, _) = attempts.target().unwrap();
    let long_poll =
        attempts.attempt(&connection, pb::call::Kind::Get(pb::GetRequest::default()), 1);
    let put = client.put(&table, vec![table.plain("k", "v", 1)]);

    let replace_leader = async {
        stela_test_support::until_async("both calls arrive", || old.calls.lock().len() >= 2).await;
        let mut row = table_row(&[&new.endpoint], &[&old.endpoint, &new.endpoint]);
        row.partitions[0].epoch = 2;
        nameserver.metadata.lock().tables[0] = row;
    };

    let all = async { tokio::join!(long_poll, put, replace_leader) };
    let (long_poll, put, ()) = tokio::time::timeout(TEST_TIMEOUT, all).await.unwrap();
    assert!(long_poll.unwrap_err().sent);
    assert_eq!(put.unwrap().parts[0].offset, 2);
    assert_eq!(ids(&old)[0], ids(&new)[0], "the retry must keep its request id");
}

#[tokio::test]
async fn a_new_leader_is_learned_from_the_nameservers() {
    let old = Tablet::start(|_| stored(1));
    let new = Tablet::start(|_| stored(2));
    let (client, table, nameserver) =
        client(table_row(&[&old.endpoint], &[&old.endpoint]), TEST_TIMEOUT).await;
    client.put(&table, vec![table.plain("k", "v", 1)]).await.unwrap();

    let mut row = table_row(&[&new.endpoint], &[&old.endpoint, &new.endpoint]);
    row.partitions[0].epoch = 2;
    // The offline leader keeps its role until it is in sync again.
    row.partitions[0].replicas[0].leader = true;
    row.partitions[0].replicas[0].alive = false;
    drop(old);
    let metadata = nameserver.metadata.clone();

    // The write is in progress when the leader changes. The drill `kill-leader` judges how soon a client notices.
    let mut put = std::pin::pin!(client.put(&table, vec![table.plain("k", "v", 2)]));
    assert!(tokio::time::timeout(Duration::from_millis(300), &mut put).await.is_err());
    metadata.lock().tables[0] = row;
    assert_eq!(put.await.unwrap().parts[0].offset, 2);
}

/// A delete that may already have been sent must not report an unknown outcome just because the table has a new index.
#[tokio::test]
async fn retried_delete_picks_up_a_new_index() {
    let mut attempts = 0;
    let fake = Tablet::start(move |call| {
        let Some(pb::call::Kind::Delete(delete)) = &call.kind else { return stored(1) };
        attempts += 1;
        match (attempts, delete.table_version) {
            (1, _) => CallAction::HangUp,
            (_, 0) => reject(Code::StaleTable, "", 1),
            _ => stored(2),
        }
    });
    let (client, table, nameserver) =
        client(table_row(&[&fake.endpoint], &[&fake.endpoint]), TEST_TIMEOUT).await;
    {
        let table = &mut nameserver.metadata.lock().tables[0];
        let indexes = &mut table.table.as_mut().unwrap().indexes;
        indexes.push(stela_proto::common::Index {
            name: "new".into(),
            version: 1,
            ..indexes[0].clone()
        });
    }

    let deleted = client.delete(&table, 0, b"k", Deletion::default()).await.unwrap();
    assert_eq!(deleted.parts[0].offset, 2);

    // If the nameservers do not return the new schema in time, the delete may have been partly applied.
    let newer = Tablet::start(|_| reject(Code::StaleTable, "", 1));
    let row = table_row(&[&newer.endpoint], &[&newer.endpoint]);
    let (client, table, _nameserver) = fixture::client(row, Duration::from_millis(300)).await;
    let error = client.delete(&table, 0, b"k", Deletion::default()).await.unwrap_err();
    assert!(matches!(error, WriteError::Unknown(_)), "{error:?}");
}

/// Existence is checked separately for an index that was added later. Checking only the first key would leave rows
/// missing from that index.
#[tokio::test]
async fn put_if_absent_checks_an_added_index_separately() {
    let fake = Tablet::start(|_| stored(1));
    let mut row = table_row(&[&fake.endpoint], &[&fake.endpoint]);
    let indexes = &mut row.table.as_mut().unwrap().indexes;
    for (name, version) in [("second", 0), ("added", 1)] {
        let index = stela_proto::common::Index { name: name.into(), version, ..indexes[0].clone() };
        indexes.push(index);
    }
    let (client, table, _nameserver) = client(row, TEST_TIMEOUT).await;

    let dimensions = (0..3).map(|index| (index, "k".into())).collect();
    let row = Row { time: 1, dimensions, value: "v".into() };
    let sent_indexes = |fake: &Tablet| -> Vec<Vec<u32>> {
        let call = fake.calls.lock().pop().unwrap();
        let Some(pb::call::Kind::Put(put)) = call.kind else { panic!("not a put") };
        put.rows
            .iter()
            .map(|row| row.dimensions.iter().map(|dimension| dimension.index).collect())
            .collect()
    };

    client.put_if_absent(&table, vec![row.clone()]).await.unwrap();
    assert_eq!(sent_indexes(&fake), [vec![0, 1], vec![2]]);

    client.put(&table, vec![row]).await.unwrap();
    assert_eq!(sent_indexes(&fake), [vec![0, 1, 2]]);
}

#[tokio::test]
async fn write_to_dropped_table_is_rejected() {
    let fake = Tablet::start(|_| reject(Code::TableNotFound, "", 0));
    let (client, table, nameserver) =
        client(table_row(&[&fake.endpoint], &[&fake.endpoint]), TEST_TIMEOUT).await;
    nameserver.metadata.lock().tables.clear();
    let error = client.put(&table, vec![table.plain("k", "v", 1)]).await.unwrap_err();
    assert!(matches!(&error, WriteError::Refused(r) if r.code == Code::TableNotFound), "{error:?}");
    assert!(client.table("db", "t").await.is_err());
}

#[tokio::test]
async fn at_most_64_writes_are_in_flight_per_partition() {
    // Only the first write gets a response.
    let fake = Tablet::start(steps(
        std::iter::once(stored(1)).chain((0..300).map(|_| CallAction::Ignore)).collect(),
    ));
    let (client, table, _nameserver) =
        client(table_row(&[&fake.endpoint], &[&fake.endpoint]), TEST_TIMEOUT).await;
    let puts = (0..300).map(|n| client.put(&table, vec![table.plain("k", "v", n)])).map(Box::pin);
    let mut puts = std::pin::pin!(join_all(puts));
    let mut arrived = async |count: usize, timeout: Duration| {
        let deadline = Instant::now() + timeout;
        while fake.calls.lock().len() < count && Instant::now() < deadline {
            let pause = tokio::time::sleep(Duration::from_millis(5));
            futures::future::select(&mut puts, std::pin::pin!(pause)).await;
        }
        fake.calls.lock().len()
    };
    assert_eq!(arrived(65, TEST_TIMEOUT).await, 65);
    assert_eq!(arrived(66, Duration::from_millis(300)).await, 65, "the others wait");
}

#[tokio::test]
async fn many_callers_share_frames() {
    let fake = Tablet::start(|_| stored(1));
    let (client, table, _nameserver) =
        client(table_row(&[fake.endpoint.as_str(); 64], &[&fake.endpoint]), TEST_TIMEOUT).await;

    // The thread that sends frames is blocked until all callers have queued their calls.
    let (release, released) = std::sync::mpsc::channel::<()>();
    let (blocks, is_blocked) = tokio::sync::oneshot::channel();
    client.0.driver.handle().spawn(async move {
        blocks.send(()).unwrap();
        released.recv().unwrap();
    });
    is_blocked.await.unwrap();

    let put = |n| Box::pin(client.put(&table, vec![table.plain(key(n), "v", 1)]));
    let mut puts: Vec<_> = (0..200).map(put).collect();
    for put in &mut puts {
        assert!(futures::poll!(tokio::task::unconstrained(put)).is_pending());
    }

    release.send(()).unwrap();
    assert!(join_all(puts).await.iter().all(Result::is_ok));

    let frames = *fake.frames.lock();
    let calls = fake.calls.lock().len();
    assert_eq!(calls, 200);
    assert!(frames * 2 < calls, "{frames} frames for {calls} calls");
}

#[tokio::test]
async fn rows_are_one_request_per_partition() {
    let good = Tablet::start(|_| stored(5));
    let bad = Tablet::start(|_| reject(Code::DiskFull, "", 1));
    let ends = [good.endpoint.as_str(), good.endpoint.as_str()];
    let (client, table, _nameserver) = client(table_row(&ends, &ends), TEST_TIMEOUT).await;
    let rows = || -> Vec<Row> { (0..20).map(|n| table.plain(key(n), "v", 1)).collect() };

    let outcome = client.put(&table, rows()).await.unwrap();
    assert_eq!(outcome.parts.iter().map(|part| part.pid).collect::<Vec<_>>(), [0, 1]);
    let total: usize = good
        .calls
        .lock()
        .iter()
        .map(|call| match &call.kind {
            Some(pb::call::Kind::Put(put)) => put.rows.len(),
            _ => 0,
        })
        .sum();
    assert_eq!((good.calls.lock().len(), total), (2, 20));

    // The row's keys are in two partitions. One rejects the write, so the row may be stored only in the other (R33).
    table.routes.apply_leader_hint(&client.0.driver.site(), 1, &bad.endpoint, 2);
    let a = (0..).map(key).find(|k| table.partition_of(k) == 0);
    let b = (0..).map(key).find(|k| table.partition_of(k) == 1);
    let row =
        Row { time: 1, dimensions: vec![(0, a.unwrap()), (1, b.unwrap())], value: "v".into() };
    let error = client.put(&table, vec![row]).await.unwrap_err();
    assert!(
        matches!(&error, WriteError::Unknown(text) if text.contains("acknowledged their part: 0")),
        "{error:?}"
    );
    let split = good.calls.lock().last().cloned().unwrap();
    assert!(
        matches!(split.kind, Some(pb::call::Kind::Put(put)) if put.rows[0].dimensions.len() == 1)
    );
}

#[tokio::test]
async fn reads_find_and_miss_and_follow_redirects() {
    let get = |status, value: &'static str| {
        CallAction::Reply(pb::answer::Kind::Get(pb::GetReply {
            status,
            ts: 4,
            value: value.into(),
            epoch: 1,
            ..Default::default()
        }))
    };
    let list = vec![
        get(stela_types::wire::refused(&Code::LeaseExpired.into()), ""),
        get(stela_types::wire::ok(), "x"),
        get(stela_types::wire::refused(&Code::KeyNotFound.into()), ""),
        get(stela_types::wire::refused(&Code::IndexNotFound.into()), ""),
    ];
    let fake = Tablet::start(steps(list));
    let (client, table, _nameserver) =
        client(table_row(&[&fake.endpoint], &[&fake.endpoint]), TEST_TIMEOUT).await;
    let get = || client.get(&table, 0, b"k", 0, ReadFrom::Leader);
    assert_eq!(get().await, Ok(Some((4, "x".into()))));
    assert_eq!(get().await, Ok(None));
    assert_eq!(get().await, Err(Code::IndexNotFound.into()));
}

#[tokio::test]
async fn request_is_retried_if_backfill_is_confirmed_complete() {
    let get = |status| {
        CallAction::Reply(pb::answer::Kind::Get(pb::GetReply { status, ..<_>::default() }))
    };
    let behind = || get(stela_types::wire::refused(&Code::IndexFilling.into()));
    let late = vec![
        behind(),
        get(stela_types::wire::ok()),
        reject(Code::IndexFilling, "", 1),
        stored(1),
        behind(),
        get(stela_types::wire::ok()),
        behind(),
    ];
    let fake = Tablet::start(steps(late));
    let row = table_row(&[&fake.endpoint], &[&fake.endpoint]);
    let (client, table, nameserver) = client(row.clone(), TEST_TIMEOUT).await;
    let get = |index| client.get(&table, index, b"k", 0, ReadFrom::Leader);
    assert_eq!(get(0).await, Ok(Some((0, "".into()))));
    client.delete(&table, 0, b"k", Deletion::default()).await.unwrap();

    // During a backfill, only that index is unreadable, and deletes are rejected.
    let mut filling = row;
    let table = filling.table.as_mut().unwrap();
    table.indexes.push((&stela_types::schema::Index::new("second", &["key"])).into());
    table.indexes[1].filling = true;
    nameserver.metadata.lock().tables = vec![filling];
    assert_eq!(get(0).await, Ok(Some((0, "".into()))));
    assert_eq!(get(1).await, Err(Code::IndexFilling.into()));
}

#[tokio::test]
async fn concurrent_callers_share_a_refresh() {
    let fake = Tablet::start(|_| {
        let status = stela_types::wire::refused(&Code::IndexFilling.into());
        CallAction::Reply(pb::answer::Kind::Get(pb::GetReply { status, ..<_>::default() }))
    });
    let mut row = table_row(&[&fake.endpoint], &[&fake.endpoint]);
    let index = stela_types::schema::Index::new("first", &["key"]);
    let filling = stela_proto::common::Index { filling: true, ..(&index).into() };
    row.table.as_mut().unwrap().indexes = vec![filling];
    let (client, table, nameserver) = client(row, TEST_TIMEOUT).await;

    let before = nameserver.metadata.lock().show_table_calls;
    let results = join_all((0..50).map(|_| client.get(&table, 0, b"k", 0, ReadFrom::Leader))).await;
    assert!(results.iter().all(|result| *result == Err(Code::IndexFilling.into())));
    let refreshes = nameserver.metadata.lock().show_table_calls - before;
    assert!((1..10).contains(&refreshes), "{refreshes} requests for 50 callers");
}

#[cfg(feature = "internals")]
#[tokio::test]
async fn read_from_a_specific_replica_is_not_retried() {
    let closed = ClosedPort::reserve();
    let (client, table, _nameserver) =
        client(table_row(&[&closed.endpoint], &[&closed.endpoint]), TEST_TIMEOUT).await;
    let gone = client.get_at(&closed.endpoint, &table, 0, b"k", 0).await;
    assert_eq!(gone.unwrap_err().code, Code::RpcFailed);
}

#[tokio::test]
async fn a_tablet_of_another_cluster_gets_no_call() {
    let stranger = Tablet::start_in_cluster("other", |_| stored(1));
    let row = table_row(&[&stranger.endpoint], &[&stranger.endpoint]);
    let (client, table, _nameserver) = client(row, Duration::from_millis(300)).await;
    let error = client.put(&table, vec![table.plain("k", "v", 1)]).await.unwrap_err();
    assert!(
        matches!(&error, WriteError::Refused(r) if r.text.contains("cluster 'other', not 'test'")),
        "{error:?}"
    );
    assert!(stranger.calls.lock().is_empty());
}

#[tokio::test]
async fn connect_fails_fast_with_cause_and_remedy() {
    let server = Nameserver::start(Metadata { cluster: "prod".into(), ..Default::default() });
    let port = ClosedPort::reserve();
    let closed = &port.endpoint;
    let list = vec![closed.clone(), server.endpoint.clone()];
    let client = Client::connect(Options::new(list.clone())).await.unwrap();
    assert_eq!(client.cluster(), "prod");

    // None of these errors waits for the timeout.
    let began = Instant::now();
    let timeout = Duration::from_secs(60);
    let options = |list| Options { timeout, ..Options::new(list) };
    let other_cluster = Options { cluster: Some("test".into()), ..options(list) };
    let error = Client::connect(other_cluster).await.err().unwrap();
    assert!(
        matches!(&error, ConnectError::WrongCluster { found, .. } if found == "prod"),
        "{error}"
    );

    let error = Client::connect(options(vec![closed.clone()])).await.err().unwrap();
    let text = error.to_string();
    assert!(text.contains(closed) && text.contains("refused") && !text.contains('\n'), "{text}");

    assert!(Client::connect(Options::new(vec![])).await.is_err());
    assert!(Client::connect(Options::new(vec!["not an endpoint".into()])).await.is_err());
    assert!(began.elapsed() < timeout / 2, "{:?}", began.elapsed());
}

/// Returns the state of a nameserver that fails every metadata write.
fn failing() -> Metadata {
    Metadata {
        write_error: stela_types::wire::refused(&Code::SetFailed.into()),
        ..Default::default()
    }
}

#[tokio::test]
async fn metadata_write_fails_over_with_the_same_id() {
    let a = Nameserver::start(failing());
    let b = Nameserver::start(Metadata::default());
    let client = Client::connect(Options::new(vec![a.endpoint.clone()])).await.unwrap();
    let row = |e: &str| stela_proto::nameserver::NameserverRow {
        endpoint: e.into(),
        ..Default::default()
    };
    let nameservers = vec![row(&a.endpoint), row(&b.endpoint)];
    client
        .0
        .nameservers
        .update_peers(&stela_proto::nameserver::ClusterReply { nameservers, ..Default::default() });

    client.admin().conf_set("auto_failover", "false").await.unwrap();
    client.admin().conf_set("auto_failover", "true").await.unwrap();

    let failed = a.metadata.lock().writes.clone();
    let done = b.metadata.lock().writes.clone();
    assert_eq!(failed, done[..1], "the same id");
    assert_eq!(done.iter().map(|request| request.seq).collect::<Vec<_>>(), [1, 2]);
    assert_eq!(done[0].client, done[1].client);
}

#[tokio::test]
async fn metadata_writes_go_to_the_leader_and_elsewhere_when_it_is_gone() {
    let a = Nameserver::start(Metadata::default());
    let b = Nameserver::start(Metadata::default());
    for server in [&a, &b] {
        server.metadata.lock().leader.clone_from(&b.endpoint);
    }
    let list = vec![a.endpoint.clone(), b.endpoint.clone()];
    let client = Client::connect(Options::new(list)).await.unwrap();
    client.0.nameservers.refresh().await;
    let admin = client.admin();

    // Concurrent writes use different client numbers, because only the last reply per number is remembered.
    let mut both =
        Box::pin(futures::future::join(admin.conf_set("a", "1"), admin.conf_set("b", "1")));
    {
        let _delays_replies = b.metadata.lock();
        assert!(futures::FutureExt::now_or_never(&mut both).is_none());
    }
    let both = both.await;
    assert!(both.0.is_ok() && both.1.is_ok());

    admin.conf_set("a", "2").await.unwrap();
    let writes = b.metadata.lock().writes.clone();
    assert_eq!((a.metadata.lock().writes.len(), writes.len()), (0, 3));
    assert_ne!(writes[0].client, writes[1].client);
    assert_eq!(writes[2].seq, 2, "a number is used again");

    drop(b);
    admin.conf_set("a", "3").await.unwrap();
    assert_eq!(a.metadata.lock().writes.len(), 1);
}

#[tokio::test]
async fn unanswered_metadata_write_has_unknown_outcome() {
    let server = Nameserver::start(failing());
    let options = Options {
        timeout: Duration::from_millis(300),
        ..Options::new(vec![server.endpoint.clone()])
    };
    let client = Client::connect(options).await.unwrap();
    let refusal = client.admin().conf_set("auto_failover", "false").await.unwrap_err();
    assert_eq!(refusal.code, Code::SetFailed);
    drop(server);
    // A request during the loss of the connection may have been applied as well. Later ones are not sent.
    let deadline = std::time::Instant::now() + Duration::from_secs(20);
    loop {
        let refusal = client.admin().conf_set("auto_failover", "false").await.unwrap_err();
        if refusal.code == Code::RpcFailed {
            break;
        }
        assert_eq!(refusal.code, Code::SetFailed, "{refusal}");
        assert!(std::time::Instant::now() < deadline, "{refusal}");
    }
}

#[test]
fn range_builders_set_the_bounds() {
    let range = Range { limit: 7, ..Range::default() }.newest(30).oldest(10);
    assert_eq!((range.st, range.et, range.limit), (30, 10, 7));
    let filter = Filter { distinct: true, ..Filter::default() }.newest(30).oldest(10);
    assert_eq!((filter.st, filter.et, filter.distinct), (30, 10, true));
    let which = Deletion { newest: Some(30), ..Deletion::default() }.this_index_only();
    assert_eq!((which.newest, which.only_there), (Some(30), true));
}

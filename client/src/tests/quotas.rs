//! Tests puts to a database that exceeds its quota.

use stela_test_support::put_reply;
use stela_types::quota::Quota;
use stela_types::wire;

use super::*;

const SHORT_DELAY: Duration = Duration::from_millis(100);
/// A delay that fits in [`LONG_TIMEOUT`], but that no test waits for.
const LONG_DELAY: Duration = Duration::from_secs(600);
const LONG_TIMEOUT: Duration = Duration::from_secs(1200);

fn rate_limited(delay: Duration) -> CallAction {
    let status = wire::refused(&Quota::default().rate_error("db", delay));
    CallAction::Reply(pb::answer::Kind::Put(put_reply(status, 0, "", 1)))
}

/// Opens a table with one partition on each tablet.
async fn open(tablets: &[&Tablet]) -> (Client, Arc<TableHandle>, Nameserver) {
    let endpoints: Vec<_> = tablets.iter().map(|tablet| tablet.endpoint.as_str()).collect();
    client(table_row(&endpoints, &endpoints), LONG_TIMEOUT).await
}

fn rows(table: &TableHandle) -> Vec<Row> {
    (0..20).map(|n| table.plain(key(n), "v", 1)).collect()
}

#[tokio::test]
async fn only_the_rate_limited_part_is_sent_again_after_the_stated_delay() {
    let free = Tablet::start(|_| stored(1));
    let limited = Tablet::start(steps(vec![rate_limited(SHORT_DELAY)]));
    let (client, table, _nameserver) = open(&[&free, &limited]).await;
    let began = Instant::now();
    let outcome = client.put_once(&table, rows(&table), "id").await.unwrap();
    assert!(began.elapsed() >= SHORT_DELAY);
    assert_eq!((outcome.parts.len(), ids(&free).len()), (2, 1));
    assert_eq!(ids(&limited), [ids(&limited)[0]; 2], "the idempotency key yields the same id");
}

#[tokio::test]
async fn a_put_that_cannot_wait_is_rejected_immediately() {
    let delay = 2 * LONG_TIMEOUT;
    let tablet = Tablet::start(move |_| rate_limited(delay));
    let (client, table, _nameserver) = open(&[&tablet, &tablet]).await;
    let put = tokio::time::timeout(LONG_DELAY / 10, client.put(&table, rows(&table)));
    let Err(WriteError::Refused(error)) = put.await.unwrap() else { panic!("not rejected") };
    assert_eq!((retry_after(&error), ids(&tablet).len()), (Some(delay), 2));
}

#[tokio::test]
async fn a_partly_rejected_put_names_the_stored_partitions() {
    let full = || reject(Code::QuotaExceeded, "", 1);
    for rejections in [vec![rate_limited(2 * LONG_TIMEOUT)], vec![full(), full()]] {
        let free = Tablet::start(|_| stored(1));
        let limited = Tablet::start(steps(rejections));
        let (client, table, _nameserver) = open(&[&free, &limited]).await;
        let error = client.put(&table, rows(&table)).await.unwrap_err();
        let is_clear = |text: &str| text.contains("quota") && text.contains("their part: 0)");
        assert!(matches!(&error, WriteError::Unknown(text) if is_clear(text)), "{error:?}");
    }
}

#[tokio::test]
async fn a_rate_limited_put_that_may_be_applied_keeps_its_id() {
    let tablet = Tablet::start(steps(vec![CallAction::HangUp, rate_limited(SHORT_DELAY)]));
    let (client, table, _nameserver) = open(&[&tablet]).await;
    client.put(&table, rows(&table)).await.unwrap();
    assert_eq!(ids(&tablet), [ids(&tablet)[0]; 3]);
}

/// A new session has a single sequence number, which the put must not hold while it waits.
#[tokio::test]
async fn a_waiting_put_does_not_delay_a_delete() {
    let tablet = Tablet::start(steps(vec![rate_limited(LONG_DELAY)]));
    let (client, table, _nameserver) = open(&[&tablet]).await;
    tokio::select! {
        biased;
        put = client.put(&table, rows(&table)) => panic!("the put did not wait: {put:?}"),
        deleted = client.delete(&table, 0, b"k", Deletion::default()) => assert!(deleted.is_ok(), "{deleted:?}"),
        () = tokio::time::sleep(LONG_DELAY / 10) => panic!("the delete waits for the put"),
    }
}

#[tokio::test]
async fn the_rest_of_a_partly_stored_put_is_sent_as_a_continuation() {
    let is_continuation =
        |call: &pb::Call| matches!(&call.kind, Some(pb::call::Kind::Put(put)) if put.continuation);
    for rejection in [rate_limited(SHORT_DELAY), reject(Code::QuotaExceeded, "", 1)] {
        let free = Tablet::start(|_| stored(1));
        let limited = Tablet::start(steps(vec![rejection]));
        let (client, table, _nameserver) = open(&[&free, &limited]).await;
        client.put(&table, rows(&table)).await.unwrap();
        let flags: Vec<_> = limited.calls.lock().iter().map(is_continuation).collect();
        assert_eq!(flags, [false, true]);
    }
}

//! Tests puts that are conditional on a key's newest row, and long-polling for new rows.

use std::time::{Duration, Instant};

use stela_proto::tablet as pb;
use stela_proto::tablet::{answer, call};
use stela_test_support::Poller;
use stela_types::code::Code;

use crate::cluster::*;
use crate::keys::{Reading, definition, reading, start_fixture};
use crate::nameserver::FakeNameserver;
use crate::single_tablet::{restart_leader, start_leader};

fn if_newest(newest: Option<(u64, &str)>, new: pb::Row, id: (u64, u64)) -> pb::PutIfNewestRequest {
    let newest = newest.map(|(ts, value)| pb::ScanRow { ts, value: bytes(value) });
    pb::PutIfNewestRequest { put: Some(put(vec![new], id)), newest }
}

async fn conditional_put(client: &mut Client, request: pb::PutIfNewestRequest) -> (i32, String) {
    let reply = client.0.put_if_newest(request).await.unwrap().into_inner();
    let status = reply.status.unwrap();
    (status.code, status.msg)
}

async fn changes(client: &mut Client, request: pb::ChangesRequest) -> pb::ChangesReply {
    let request = pb::ChangesRequest { target: target(0), ..request };
    client.0.changes(request).await.unwrap().into_inner()
}

/// Returns the value of each row in the reply, with its offset relative to `since`.
fn new_rows_since(since: u64, reply: &pb::ChangesReply) -> Vec<(u64, String)> {
    assert_eq!(code_and_text(&reply.status), OK);
    let row = |new_row: &pb::NewRow| {
        (new_row.offset - since, String::from_utf8(new_row.value.to_vec()).unwrap())
    };
    reply.rows.iter().map(row).collect()
}

#[tokio::test]
async fn only_one_concurrent_put_if_newest_succeeds() {
    let (nameserver, home, running, mut client) = start_leader().await;
    let refused = conditional_put(&mut client, if_newest(None, row("k", 1, "a"), (0, 0))).await;
    assert_eq!(refused.0, Code::LevelTooLow as i32, "{}", refused.1);
    raise_format_level(&nameserver, &mut client).await;
    let stored = (0, "ok".to_owned());
    let ignored = (0, "exists but ignore".to_owned());
    assert_eq!(
        conditional_put(&mut client, if_newest(Some((1, "a")), row("k", 1, "b"), (0, 0))).await,
        ignored
    );
    assert_eq!(
        conditional_put(&mut client, if_newest(None, row("k", 1, "a"), (0, 0))).await,
        stored
    );
    assert_eq!(
        conditional_put(&mut client, if_newest(None, row("k", 2, "b"), (0, 0))).await,
        ignored
    );
    assert_eq!(
        conditional_put(&mut client, if_newest(Some((1, "b")), row("k", 2, "b"), (0, 0))).await,
        ignored
    );

    // Many writers have read the same row, and only one of them succeeds.
    let mut session = Session::open(&mut client).await;
    let all = (0..50).map(|n| {
        call::Kind::PutIfNewest(if_newest(Some((1, "a")), row("k", 2, &format!("v{n}")), (0, 0)))
    });
    let answers = session.call_all(all.collect()).await;
    let first = answers
        .iter()
        .filter(|a| matches!(a, answer::Kind::Put(r) if code_and_text(&r.status) == OK));
    assert_eq!((first.count(), client.count("k").await), (1, 2));

    // A retry gets the outcome of the original request, if that outcome is still known.
    let newest = client.get("k", 0).await;
    let newest = Some((newest.ts, std::str::from_utf8(&newest.value).unwrap().to_owned()));
    let newest = newest.as_ref().map(|(ts, value)| (*ts, value.as_str()));
    let request = if_newest(newest, row("k", 3, "c"), (5, 1));
    assert_eq!(conditional_put(&mut client, request.clone()).await, stored);
    assert_eq!(conditional_put(&mut client, request).await, stored);
    let refused = if_newest(newest, row("k", 4, "d"), (5, 2));
    assert_eq!(conditional_put(&mut client, refused.clone()).await, ignored);
    assert_eq!(conditional_put(&mut client, refused.clone()).await, ignored);
    let older = if_newest(Some((3, "c")), row("k", 2, "e"), (0, 0));
    assert_eq!(conditional_put(&mut client, older).await.0, Code::InvalidParameter as i32);

    // Replaying the log yields the same outcomes.
    running.kill().await;
    let (running, mut client) = restart_leader(&nameserver, &home).await;
    assert_eq!(
        conditional_put(&mut client, if_newest(newest, row("k", 3, "c"), (5, 1))).await,
        stored
    );
    let retried = conditional_put(&mut client, refused).await;
    assert!(retried == ignored || retried.0 == Code::UnknownOutcome as i32, "{retried:?}");
    let rows = client.rows("k", pb::ReadFrom::Leader).await;
    assert_eq!((rows.len(), &rows[0]), (3, &(3, "c".to_owned())));
    running.stop().await;
}

/// Raises the cluster to the format level that allows conditional puts, and waits until the tablet has learned it.
async fn raise_format_level(nameserver: &FakeNameserver, client: &mut Client) {
    nameserver.change(|state| state.level = 2);
    let poller = Poller::start(Duration::from_secs(20), Duration::from_millis(5));
    while conditional_put(client, if_newest(Some((9, "x")), row("none", 9, "x"), (0, 0))).await.0
        != 0
    {
        assert!(poller.next_attempt_async().await, "the tablet did not learn the format level");
    }
}

#[tokio::test]
async fn new_rows_are_reported_once_and_in_order() {
    let (nameserver, home, running, mut client) = start_leader().await;
    raise_format_level(&nameserver, &mut client).await;
    client.put(put(vec![row("k", 1, "before")], (0, 0))).await;
    let present = changes(&mut client, pb::ChangesRequest::default()).await;
    let since = present.offset;
    let new_rows = |reply: &pb::ChangesReply| new_rows_since(since, reply);
    assert_eq!(new_rows(&present), []);
    let resume_after = |reply: &pb::ChangesReply| pb::ChangesRequest {
        after: Some(reply.offset),
        uncleans: reply.uncleans,
        ..Default::default()
    };

    // A long poll returns as soon as the next row is written.
    let waits = pb::ChangesRequest { wait_ms: 10_000, ..resume_after(&present) };
    let mut waiting = client.clone();
    let begin = Instant::now();
    let waiting = tokio::spawn(async move { changes(&mut waiting, waits).await });
    client.put(put(vec![row("k", 2, "a"), row("l", 2, "b")], (0, 0))).await;
    let first = waiting.await.unwrap();
    assert_eq!(new_rows(&first), [(1, "a".to_owned()), (1, "b".into())]);
    assert!(begin.elapsed() < Duration::from_secs(10));
    let none =
        changes(&mut client, pb::ChangesRequest { wait_ms: 1, ..resume_after(&first) }).await;
    assert_eq!((new_rows(&none), none.offset), (vec![], since + 1));

    // Ignored puts are not reported, and a key filter excludes the rows of other keys.
    let absent =
        |value| pb::PutRequest { if_absent: true, ..put(vec![row("k", 2, value)], (0, 0)) };
    client.put(absent("a")).await;
    client.put(absent("c")).await;
    conditional_put(&mut client, if_newest(None, row("k", 9, "no"), (0, 0))).await;
    client.delete("l").await;
    client.put(put(vec![row("l", 3, "d")], (0, 0))).await;
    let all = changes(&mut client, resume_after(&first)).await;
    assert_eq!(new_rows(&all), [(3, "c".to_owned()), (6, "d".into())]);
    let of_l = pb::ChangesRequest { keys: vec![bytes("l")], ..resume_after(&first) };
    assert_eq!(new_rows(&changes(&mut client, of_l).await), [(6, "d".to_owned())]);

    // The rows are still reported after a restart. Then a snapshot covers the entire log.
    running.kill().await;
    let (running, mut client) = restart_leader(&nameserver, &home).await;
    assert_eq!(new_rows(&changes(&mut client, resume_after(&first)).await), new_rows(&all));
    client.0.make_snapshot(pb::MakeSnapshotRequest { tid: TID, pid: 0 }).await.unwrap();
    let after = changes(&mut client, resume_after(&first)).await;
    if code_and_text(&after.status).0 != Code::HistoryGone as i32 {
        assert_eq!(new_rows(&after), new_rows(&all));
    }

    let ahead = pb::ChangesRequest { after: Some(99), ..Default::default() };
    assert_eq!(
        code_and_text(&changes(&mut client, ahead).await.status).0,
        Code::HistoryGone as i32
    );
    let unknown = pb::ChangesRequest { index: 3, ..Default::default() };
    assert_eq!(
        code_and_text(&changes(&mut client, unknown).await.status).0,
        Code::IndexNotFound as i32
    );
    running.stop().await;
}

#[tokio::test]
async fn traverse_pages_through_newest_row_of_each_key() {
    let (_nameserver, _home, _running, mut client) = start_leader().await;
    for time in 1..=3 {
        let rows = (0..25).map(|n| row(&format!("k{n}"), time, &format!("v{time}")));
        client.put(put(rows.collect(), (0, 0))).await;
    }

    let mut keys = std::collections::BTreeSet::new();
    let mut cursor = bytes("");
    loop {
        let target = target(0);
        let request =
            pb::TraverseRequest { target, limit: 10, newest: true, cursor, ..Default::default() };
        let page = client.0.traverse(request).await.unwrap().into_inner();
        assert!(
            page.rows.len() <= 10
                && page.rows.iter().all(|row| (row.ts, &row.value[..]) == (3, b"v3"))
        );
        keys.extend(page.rows.into_iter().map(|row| row.key));
        if page.finished {
            break;
        }
        cursor = page.cursor;
    }

    assert_eq!(keys.len(), 25);
}

#[tokio::test]
async fn a_filter_too_long_to_send_to_every_partition_selects_the_same_rows() {
    let fixture = start_fixture(&definition(8, "new")).await;
    let table = &fixture.table;
    let row = |note, at| reading(Some("a"), Some("b"), note, at);

    for padding in [1, 100_000] {
        let filter = format!("note in ('one', 'two', '{}')", "x".repeat(padding));
        let watch = || table.watch::<Reading>().filter(&filter);
        let mut watched = watch().await.unwrap();
        let rows = [row("other", 1), row("one", 2), row("other", 3), row("two", 4)];
        table.put_all(&rows).await.unwrap();

        let first = watched.next().await.unwrap().unwrap();
        let mut resumed = watch().after((*first.token).clone()).await.unwrap();

        assert_eq!(first.row, rows[1]);
        assert_eq!(watched.next().await.unwrap().unwrap().row, rows[3]);
        assert_eq!(resumed.next().await.unwrap().unwrap().row, rows[3]);
    }
}

//! Tests the behaviour that clients of an OpenMLDB tablet may rely on. The prefix of each test (`c1`, `c2`, ...) is its
//! item number in the checklist of that behaviour.

use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use stela_common::fs::{Disk, Op, Recorder};
use stela_proto::common::Table as WireTable;
use stela_proto::tablet as pb;
use stela_proto::tablet::{ReadFrom, TimeMatch, answer, call};
use stela_tablet::Config;
use stela_test_support::Poller;
use stela_types::row::{Value, encode};
use stela_types::schema::{Column, ColumnType, Index, Sync, Ttl, TtlKind};

use crate::cluster::*;
use crate::image::{Cut, Image};
use crate::nameserver::FakeNameserver;
use crate::single_tablet::start_leader_with;

/// Starts a tablet that leads the table's only partition. The TTL sweep is postponed, so that it does not remove
/// expired rows while a test counts them.
async fn start_leader(table: WireTable) -> (FakeNameserver, TabletHome, RunningTablet, Client) {
    start_leader_with(table, |config| config.sweep = Duration::from_secs(3600)).await
}

fn table_with_ttl(kind: TtlKind, abs: u64, lat: u64) -> WireTable {
    let mut table = plain_table(1, 1);
    table.indexes[0].ttl = Ttl { kind, abs, lat };
    (&table).into()
}

fn columns() -> Vec<Column> {
    let column = |name: &str, kind| Column { name: name.into(), kind, not_null: true };
    vec![
        column("a", ColumnType::Varchar),
        column("b", ColumnType::Varchar),
        column("t", ColumnType::BigInt),
    ]
}

/// Returns a table with two indexes: `a` uses the timestamp of the request, and `b` uses column `t`.
fn two_index_table() -> WireTable {
    let mut table = plain_table(1, 1);
    table.columns = columns();
    let b = Index { ts: Some("t".into()), ..Index::new("b", &["b"]) };
    table.indexes = vec![Index::new("a", &["a"]), b];
    (&table).into()
}

fn two_index_row(time: u64, a: &str, b: &str, t: i64) -> pb::Row {
    let values = [Value::Varchar(a.into()), Value::Varchar(b.into()), Value::BigInt(t)];
    let value = encode(&columns(), &values).unwrap().into();
    let dimension = |index, key: &str| pb::Dimension { index, key: key.to_owned().into() };
    pb::Row { time, dimensions: vec![dimension(0, a), dimension(1, b)], value }
}

fn scan(key: &str, st: u64, et: u64) -> pb::ScanRequest {
    pb::ScanRequest { target: target(0), key: bytes(key), st, et, ..Default::default() }
}

async fn scan_timestamps(client: &mut Client, request: pb::ScanRequest) -> Vec<u64> {
    let reply = client.0.scan(request).await.unwrap().into_inner();
    assert_eq!(code_and_text(&reply.status), OK);
    reply.rows.iter().map(|row| row.ts).collect()
}

#[tokio::test]
async fn c1_scan_returns_requested_range_newest_first() {
    let (_nameserver, _home, _running, mut client) = start_leader(table(1, 1)).await;
    let rows = [4, 9, 1, 7, 10, 2, 8, 3, 6, 5].map(|ts| row("k", ts, "v"));
    assert_eq!(code_and_text(&client.put(put(rows.to_vec(), (0, 0))).await.status), OK);

    assert!(scan_timestamps(&mut client, scan("k", 0, 0)).await.into_iter().eq((1..=10).rev()));
    assert_eq!(scan_timestamps(&mut client, scan("k", 5, 0)).await, [5, 4, 3, 2, 1]);
    assert_eq!(scan_timestamps(&mut client, scan("k", 5, 3)).await, [5, 4]);

    let two = client.scan("k", 0, 0, 2, ReadFrom::Leader).await;
    assert_eq!((two.rows.len(), two.finished), (2, false));
    let backwards = client.scan("k", 2, 5, 0, ReadFrom::Leader).await;
    assert_eq!(code_and_text(&backwards.status), (117, "starttime less than endtime"));

    // `min_rows` extends the result to three rows, although the range contains only two.
    let more = pb::ScanRequest { min_rows: 3, ..scan("k", 5, 3) };
    assert_eq!(scan_timestamps(&mut client, more).await, [5, 4, 3]);
    let none = pb::ScanRequest { min_rows: 3, limit: 2, ..scan("k", 5, 3) };
    assert_eq!(code_and_text(&client.0.scan(none).await.unwrap().into_inner().status).0, 307);
}

#[tokio::test]
async fn c2_equal_timestamps_are_ordered_newest_insert_first_across_restart() {
    let (nameserver, home, running, mut client) = start_leader(table(1, 1)).await;
    for value in ["a", "b"] {
        client.put(put(vec![row("k", 5, value)], (0, 0))).await;
    }

    let rows = [(5, "b".to_owned()), (5, "a".into())];
    assert_eq!(client.rows("k", ReadFrom::Leader).await, rows);
    let distinct = pb::ScanRequest { distinct: true, ..scan("k", 0, 0) };
    assert_eq!(scan_timestamps(&mut client, distinct).await, [5]);
    assert_eq!(client.get("k", 5).await.value, "b");

    // The second one-row page starts at the same timestamp and skips the row that was already returned.
    let second = pb::ScanRequest { limit: 1, skip: 1, ..scan("k", 5, 0) };
    let second = client.0.scan(second).await.unwrap().into_inner();
    assert_eq!((second.rows.len(), &second.rows[0].value[..]), (1, &b"a"[..]));

    running.stop().await;
    let running = home.start().await;
    nameserver.elect(TID, 1, &[1]);
    let mut client = running.client().await;
    client.store("other", 1, "v").await;
    assert_eq!(client.rows("k", ReadFrom::Leader).await, rows);
}

#[tokio::test]
async fn c3_get_matches_exact_or_relative_timestamp() {
    let (_nameserver, _home, _running, mut client) = start_leader(table(1, 1)).await;
    let rows = [10, 20, 30].map(|ts| row("k", ts, &ts.to_string()));
    client.put(put(rows.to_vec(), (0, 0))).await;
    let mut get_timestamp = async |ts, kind: TimeMatch, et, et_kind: TimeMatch| {
        let request = pb::GetRequest {
            target: target(0),
            key: bytes("k"),
            ts,
            r#type: kind.into(),
            et,
            et_type: et_kind.into(),
            ..Default::default()
        };
        let reply = client.0.get(request).await.unwrap().into_inner();
        let (code, text) = code_and_text(&reply.status);
        if code == 0 { Ok(reply.ts) } else { Err((code, text.to_owned())) }
    };

    use TimeMatch::{Default as DefaultMatch, Eq, Ge, Gt, Le, Lt};
    let missing = Err((109, "key not found".to_owned()));
    assert_eq!(get_timestamp(15, DefaultMatch, 0, DefaultMatch).await, missing);
    assert_eq!(get_timestamp(20, Eq, 0, DefaultMatch).await, Ok(20));
    assert_eq!(get_timestamp(15, Le, 0, DefaultMatch).await, Ok(10));
    assert_eq!(get_timestamp(20, Le, 0, DefaultMatch).await, Ok(20));
    assert_eq!(get_timestamp(20, Lt, 0, DefaultMatch).await, Ok(10));
    assert_eq!(get_timestamp(20, Gt, 0, DefaultMatch).await, Ok(30));
    assert_eq!(get_timestamp(30, Ge, 0, DefaultMatch).await, Ok(30));
    assert_eq!(get_timestamp(30, Gt, 0, DefaultMatch).await, missing);
    assert_eq!(get_timestamp(10, Lt, 0, DefaultMatch).await, missing);
    assert_eq!(get_timestamp(0, Eq, 0, DefaultMatch).await, Ok(30));

    assert_eq!(get_timestamp(15, Le, 10, Gt).await, missing);
    assert_eq!(get_timestamp(15, Le, 10, Ge).await, Ok(10));
    assert_eq!(get_timestamp(20, Eq, 10, Eq).await, Err((307, "invalid args".into())));
    assert_eq!(get_timestamp(20, Eq, 20, Eq).await, Ok(20));
    assert_eq!(
        get_timestamp(20, Eq, 10, Lt).await,
        Err((307, "st/et sub key type is invalid".into()))
    );

    let unknown =
        pb::GetRequest { target: target(0), key: bytes("k"), index: 1, ..Default::default() };
    let unknown = client.0.get(unknown).await.unwrap().into_inner();
    assert_eq!(code_and_text(&unknown.status), (108, "idx name not found"));
}

#[tokio::test]
async fn c4_each_ttl_kind_hides_expired_rows() {
    let minute = 60_000;
    let now = stela_common::clock::wall_ms();
    // The rows are 1 to 6 minutes old.
    let rows: Vec<pb::Row> = (1..=6).map(|age| row("k", now - age * minute - 5000, "v")).collect();

    for (kind, abs, lat, visible) in [
        (TtlKind::Absolute, 0, 0, 6),
        (TtlKind::Absolute, 3, 0, 2),
        (TtlKind::Latest, 0, 0, 6),
        (TtlKind::Latest, 0, 4, 4),
        (TtlKind::AbsAndLat, 3, 4, 4),
        (TtlKind::AbsAndLat, 5, 2, 4),
        (TtlKind::AbsAndLat, 0, 2, 6),
        (TtlKind::AbsOrLat, 3, 4, 2),
        (TtlKind::AbsOrLat, 5, 3, 3),
        (TtlKind::AbsOrLat, 0, 3, 3),
    ] {
        let (_nameserver, _home, running, mut client) =
            start_leader(table_with_ttl(kind, abs, lat)).await;
        client.put(put(rows.iter().rev().cloned().collect(), (0, 0))).await;

        let case = format!("{kind:?} {abs} {lat}");
        assert_eq!(client.rows("k", ReadFrom::Leader).await.len(), visible, "{case}");
        let oldest = now - (visible as u64) * minute - 5000;
        assert_eq!(code_and_text(&client.get("k", oldest).await.status), OK, "{case}");
        if visible < 6 {
            let expired = client.get("k", oldest - minute).await;
            assert_eq!(code_and_text(&expired.status), (109, "key not found"), "{case}");
        }
        running.stop().await;
    }
}

#[tokio::test]
async fn c5_row_is_in_all_indexes_or_none() {
    let (_nameserver, _home, _running, mut client) = start_leader(two_index_table()).await;

    let mut bad = two_index_row(1, "x", "y", 1);
    bad.dimensions[1].index = 9;
    let both = vec![two_index_row(1, "x", "y", 1), bad];
    let refused = client.put(put(both, (0, 0))).await;
    assert_eq!(code_and_text(&refused.status), (115, "invalid dimension parameter"));
    let negative = client.put(put(vec![two_index_row(1, "x", "y", -1)], (0, 0))).await;
    assert_eq!(code_and_text(&negative.status), (116, "7.0: ts is negative"));

    let mut count = async |index, key: &str| {
        let request =
            pb::CountRequest { target: target(0), key: bytes(key), index, ..Default::default() };
        client.0.count(request).await.unwrap().into_inner().count
    };
    assert_eq!((count(0, "x").await, count(1, "y").await), (0, 0));

    let mut client = _running.client().await;
    let rows = vec![
        two_index_row(1, "x", "y", 1),
        two_index_row(2, "x", "z", 2),
        two_index_row(3, "w", "y", 3),
    ];
    client.put(put(rows, (0, 0))).await;

    // Deleting rows through one index also removes them from the other.
    assert_eq!(code_and_text(&client.delete("x").await.status), OK);
    assert_eq!((count(0, "x").await, count(1, "y").await, count(1, "z").await), (0, 1, 0));

    // Range deletes: for one key, for all keys without touching the other index, and for all keys by timestamp column.
    let ranged = |dimensions, ts, end_ts, ts_name: &str, only_there| pb::DeleteRequest {
        target: target(0),
        dimensions,
        ts: Some(ts),
        end_ts,
        ts_name: ts_name.into(),
        only_there,
        ..Default::default()
    };
    let rows =
        (1..=9).map(|n| two_index_row(n, "k", "l", i64::try_from(n).unwrap() * 10)).collect();
    client.put(put(rows, (0, 0))).await;
    let key = vec![pb::Dimension { index: 1, key: bytes("l") }];
    client.0.delete(ranged(key, 50, Some(20), "", false)).await.unwrap();
    assert_eq!((count(0, "k").await, count(1, "l").await), (6, 6));
    client.0.delete(ranged(vec![], 2, None, "", true)).await.unwrap();
    assert_eq!((count(0, "k").await, count(1, "l").await), (4, 6));
    client.0.delete(ranged(vec![], 1000, None, "t", false)).await.unwrap();
    assert_eq!((count(0, "k").await, count(1, "l").await, count(0, "w").await), (0, 0, 0));

    let unknown = client.0.delete(ranged(vec![], 1, None, "none", false)).await.unwrap();
    assert_eq!(code_and_text(&unknown.into_inner().status), (137, "ts name not found"));
    let backwards = client.0.delete(ranged(vec![], 1, Some(2), "", false)).await.unwrap();
    assert_eq!(code_and_text(&backwards.into_inner().status).0, 161);
    let nothing = pb::DeleteRequest { target: target(0), ..Default::default() };
    let nothing = client.0.delete(nothing).await.unwrap().into_inner();
    assert_eq!(code_and_text(&nothing.status), (161, "invalid args"));
}

#[tokio::test]
async fn c5_put_if_absent_ignores_existing_row() {
    let (_nameserver, _home, _running, mut client) = start_leader(table(1, 1)).await;
    let absent = |value: &str, time| pb::PutRequest {
        if_absent: true,
        ..put(vec![row("k", time, value)], (0, 0))
    };

    assert_eq!(code_and_text(&client.put(absent("a", 1)).await.status), OK);
    assert_eq!(code_and_text(&client.put(absent("a", 1)).await.status), (0, "exists but ignore"));
    assert_eq!(client.count("k").await, 1);

    assert_eq!(code_and_text(&client.put(absent("b", 1)).await.status), OK);
    assert_eq!(code_and_text(&client.put(absent("a", 2)).await.status), OK);
    assert_eq!(client.count("k").await, 3);

    // Of many concurrent puts of the same row, exactly one is stored.
    let mut session = Session::open(&mut client).await;
    let many = (0..20).map(|_| call::Kind::Put(absent("new", 9))).collect();
    let texts: Vec<String> = session
        .call_all(many)
        .await
        .into_iter()
        .map(|answer| match answer {
            answer::Kind::Put(reply) => reply.status.unwrap().msg,
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(texts.iter().filter(|t| *t == "ok").count(), 1, "{texts:?}");
    assert_eq!(client.count("k").await, 4);
}

#[tokio::test]
async fn c6_count_distinguishes_stored_from_visible_rows() {
    let (_nameserver, _home, _running, mut client) =
        start_leader(table_with_ttl(TtlKind::AbsOrLat, 0, 3)).await;
    let rows = [1, 2, 3, 4, 4, 5].map(|ts| row("k", ts, "v"));
    client.put(put(rows.to_vec(), (0, 0))).await;
    let mut count = async |filter_expired, st, et, distinct| {
        let key = bytes("k");
        let request = pb::CountRequest {
            target: target(0),
            key,
            filter_expired,
            st,
            et,
            distinct,
            ..Default::default()
        };
        client.0.count(request).await.unwrap().into_inner().count
    };
    assert_eq!(count(false, 0, 0, false).await, 6);
    assert_eq!(count(true, 0, 0, false).await, 3);
    assert_eq!(count(true, 0, 0, true).await, 2);
    assert_eq!(count(true, 4, 0, false).await, 2);
    assert_eq!(count(true, 0, 4, false).await, 1);
}

#[tokio::test]
async fn c7_traverse_returns_each_row_once_during_concurrent_writes() {
    let (_nameserver, _home, running, mut client) = start_leader(table(1, 1)).await;
    let mut session = Session::open(&mut client).await;
    let puts = (0..1000u64).map(|n| {
        let rows = (0..1 + n % 3).map(|copy| row(&format!("key{n}"), 5, &format!("v{n}.{copy}")));
        call::Kind::Put(put(rows.collect(), (0, 0)))
    });
    session.call_all(puts.collect()).await;

    let mut other = running.client().await;
    let mut seen = Vec::new();
    let mut cursor = Bytes::new();
    let mut page = 0u64;
    loop {
        let request =
            pb::TraverseRequest { target: target(0), limit: 7, cursor, ..Default::default() };
        let reply = client.0.traverse(request).await.unwrap().into_inner();
        assert!(code_and_text(&reply.status) == OK && reply.rows.len() <= 7);
        seen.extend(
            reply.rows.into_iter().map(|row| String::from_utf8(row.value.to_vec()).unwrap()),
        );
        if reply.finished {
            break;
        }

        cursor = reply.cursor;
        other.store(&format!("new{}", page % 50), page, "x").await;
        other.delete(&format!("new{}", (page + 25) % 50)).await;
        page += 1;
    }

    // Only the rows that existed before the traversal must appear exactly once.
    seen.retain(|value| value != "x");
    let count = seen.len();
    seen.sort();
    seen.dedup();
    let rows: u64 = (0..1000).map(|n| 1 + n % 3).sum();
    assert_eq!((count as u64, seen.len() as u64), (rows, rows));
}

/// Flips one bit of the first occurrence of `needle` in each file of `dir`. Returns whether any file contained it.
fn flip_bit(dir: &std::path::Path, needle: &[u8]) -> bool {
    let mut flipped = false;
    for path in files(dir) {
        let bytes = stela_common::fs::read(&path).unwrap();
        let Some(at) = bytes.windows(needle.len()).position(|w| w == needle) else { continue };
        #[allow(clippy::disallowed_methods)] // deliberately bypasses the tablet's file layer
        let file = std::fs::OpenOptions::new().write(true).open(&path).unwrap();
        file.write_all_at(&[bytes[at] ^ 1], at as u64).unwrap();
        flipped = true;
    }
    flipped
}

#[tokio::test]
async fn c11_corrupt_value_is_never_returned_and_replica_is_quarantined() {
    let (nameserver, home, _running, mut client) = start_leader(table(1, 1)).await;
    client.store("k", 1, "a value that gets damaged").await;
    client.store("l", 1, "another one").await;
    assert_eq!(client.get("k", 0).await.value, "a value that gets damaged");

    assert!(flip_bit(&home.path().join("log"), b"a value that gets damaged"));
    let reply = client.get("k", 0).await;
    let (code, text) = code_and_text(&reply.status);
    assert!(reply.value.is_empty() && code == 176, "{code} {text}");
    assert!(text.contains("checksum") && text.contains("of the log"), "{text}");

    until("the replica is reported as quarantined", || nameserver.report(1, TID, 0).quarantined)
        .await;
    assert_ne!(code_and_text(&client.get("l", 0).await.status), OK);
    assert_ne!(code_and_text(&client.put(put(vec![row("l", 2, "v")], (0, 0))).await.status), OK);
}

async fn set_expiry(client: &mut Client, on: bool) {
    let reply = client.0.set_expire(pb::SetExpireRequest { tid: TID, pid: 0, on }).await;
    assert_eq!(code_and_text(&reply.unwrap().into_inner().status), OK);
}

#[tokio::test]
async fn c15_partition_statistics_are_accurate() {
    let sweep_often = |config: &mut Config| config.sweep = Duration::from_millis(200);
    let (_nameserver, _home, running, mut client) =
        start_leader_with(table_with_ttl(TtlKind::Absolute, 1, 0), sweep_often).await;
    let now = stela_common::clock::wall_ms();

    // This tablet sweeps frequently, so disable expiry until all rows have been written and counted.
    set_expiry(&mut client, false).await;
    let mut session = Session::open(&mut client).await;
    let old = (0..3000u64)
        .map(|n| call::Kind::Put(put(vec![row(&format!("old{n}"), now - 120_000, "v")], (0, 0))));
    session.call_all(old.collect()).await;
    let new = (0..3000u64).map(|n| {
        let rows = vec![row(&format!("new{}", n % 1000), now + 1_000_000 + n, "v")];
        call::Kind::Put(put(rows, (0, 0)))
    });
    session.call_all(new.collect()).await;
    let before = client.status().await;
    assert_eq!((before.record_cnt, before.key_cnt), (6000, 4000));

    set_expiry(&mut client, true).await;
    let poller = Poller::start(Duration::from_secs(30), Duration::from_millis(10));
    while client.status().await.record_cnt != 3000 {
        assert!(poller.next_attempt_async().await, "{:?}", client.status().await);
    }

    let after = client.status().await;
    assert_eq!(after.key_cnt, 1000);
    assert!(after.mapped > 6000 * 30, "{after:?}");
    assert!(after.memory * 2 < before.memory + before.memory / 4, "{before:?} {after:?}");
    running.stop().await;
}

/// Writes rows until a put is rejected, and asserts that the error has the given code and message.
async fn put_until_rejected(client: &mut Client, code: i32, text: &str) {
    let poller = Poller::start(Duration::from_secs(30), Duration::from_millis(10));
    loop {
        let reply = client.put(put(vec![row("more", 1, "v")], (0, 0))).await;
        match code_and_text(&reply.status) {
            OK => assert!(poller.next_attempt_async().await, "puts are still accepted"),
            refused => return assert_eq!(refused, (code, text)),
        }
    }
}

#[tokio::test]
async fn c13_full_disk_rejects_puts_but_serves_reads() {
    let (nameserver, home, running, mut client) = start_leader(table(1, 1)).await;
    client.store("k", 1, "v").await;
    running.stop().await;

    // Reserve more space than any disk has.
    let running = home.start_with(Config { disk_reserve: u64::MAX / 2, ..home.config() }).await;
    nameserver.elect(TID, 1, &[1]);
    until("the leader serves", || nameserver.report(1, TID, 0).serving).await;
    let mut client = running.client().await;
    put_until_rejected(
        &mut client,
        175,
        "disk is full: the partition is read-only until space is back",
    )
    .await;
    assert_eq!(client.get("k", 0).await.value, "v");
    assert_eq!(code_and_text(&client.delete("k").await.status), OK);
    running.stop().await;

    let running = home.start().await;
    nameserver.elect(TID, 1, &[1]);
    running.client().await.store("k", 2, "there is room again").await;
}

#[tokio::test]
async fn c13_memory_limit_rejects_puts_until_rows_are_deleted() {
    let (_nameserver, _home, _running, mut client) =
        start_leader_with(table(1, 1), |config| config.max_memory = 100_000).await;
    client.store("hot", 1, "v").await;
    let mut session = Session::open(&mut client).await;
    for batch in 0..10u64 {
        let puts = (0..1000)
            .map(|n| call::Kind::Put(put(vec![row("hot", batch * 1000 + n, "v")], (0, 0))));
        session.call_all(puts.collect()).await;
    }
    put_until_rejected(&mut client, 160, "exceed max memory").await;
    assert_eq!(code_and_text(&client.get("hot", 0).await.status), OK);
    assert_eq!(code_and_text(&client.delete("hot").await.status), OK);
    client.store("hot", 1, "there is room again").await;
}

#[tokio::test]
async fn c11_scrub_detects_corruption_in_unread_data() {
    for snapshot in [false, true] {
        let often = |config: &mut Config| config.scrub = Duration::from_millis(300);
        let (nameserver, home, running, mut client) = start_leader_with(table(1, 1), often).await;
        client.store("k", 1, "a value that nobody reads").await;
        let mut dir = home.path().join("log");
        if snapshot {
            let request = pb::MakeSnapshotRequest { tid: TID, pid: 0 };
            client.0.make_snapshot(request).await.unwrap();
            dir = home.path().join("snapshots").join(format!("{TID}_0"));
        }
        assert!(flip_bit(&dir, b"a value that nobody reads"));
        until("the scrub quarantines the replica", || nameserver.report(1, TID, 0).quarantined)
            .await;
        running.stop().await;
    }
}

#[tokio::test]
async fn c8_errors_identify_follower_missing_snapshotting_and_loading_replicas() {
    let recorder = Arc::new(Recorder::new().without_physical_sync());
    let nameserver = FakeNameserver::start().await;
    let home = TabletHome::new(&nameserver);
    let running = home.start_on(Disk::recording(recorder.clone())).await;
    let follower_home = TabletHome::new(&nameserver);
    let following = follower_home.start().await;
    nameserver.create(table(1, 2), &[1, 2]);
    nameserver.elect(TID, 1, &[1]);
    until("the leader serves", || nameserver.report(1, TID, 0).serving).await;

    let mut follower = following.client().await;
    let deadline = std::time::Instant::now() + Duration::from_secs(20);
    let refused = loop {
        let reply = follower.put(put(vec![row("k", 1, "v")], (0, 0))).await;
        // Retry until the follower has learned about the table.
        if code_and_text(&reply.status).0 != 100 || std::time::Instant::now() > deadline {
            break reply;
        }
    };
    assert_eq!(code_and_text(&refused.status), (103, "table is follower"));

    let mut client = running.client().await;
    let mut missing = put(vec![row("k", 1, "v")], (0, 0));
    missing.target =
        Some(pb::Target { tid: 99, pid: 0, epoch: 0, partition_num: 0, created: 0, signature: 0 });
    assert_eq!(code_and_text(&client.put(missing).await.status), (100, "table does not exist"));
    let get = pb::GetRequest { target: target(7), key: bytes("k"), ..Default::default() };
    let none = client.0.get(get).await.unwrap().into_inner();
    assert_eq!(code_and_text(&none.status), (100, "table does not exist"));

    following.kill().await;
    client.store("first", 1, "v").await;
    // Block the creation of the snapshot file, so that the snapshot stays in progress.
    let (resume, wait) = std::sync::mpsc::channel::<()>();
    recorder.inject(move |op| {
        if let Op::Create { path, .. } = op
            && path.extension().is_some_and(|e| e == "tmp")
            && path.to_string_lossy().contains("snapshots")
        {
            let _ = wait.recv();
        }
        None
    });

    let mut other = running.client().await;
    let make = pb::MakeSnapshotRequest { tid: TID, pid: 0 };
    let making = tokio::spawn(async move { other.0.make_snapshot(make).await });
    let replica = pb::ReplicaRequest { tid: TID, pid: 0 };
    let poller = Poller::start(Duration::from_secs(20), Duration::from_millis(1));
    while client.status().await.state != "kMakingSnapshot" {
        assert!(poller.next_attempt_async().await, "the snapshot did not start");
    }

    let dropped = client.0.drop_replica(replica).await.unwrap().into_inner();
    assert_eq!(code_and_text(&dropped.status), (106, "table status is kMakingSnapshot"));

    drop(resume);
    assert_eq!(code_and_text(&making.await.unwrap().unwrap().into_inner().status), OK);

    // After a restart, the tablet replays 400,000 rows from the log. Until they are loaded, writes are rejected with
    // "table is loading" and reads wait.
    let mut session = Session::open(&mut client).await;
    for batch in 0..400u64 {
        let rows = (0..1000).map(|n| row(&format!("key{n}"), batch, "v")).collect();
        session.call_all(vec![call::Kind::Put(put(rows, (0, 0)))]).await;
    }
    running.kill().await;

    let mut saw_loading = false;
    for _ in 0..10 {
        let (running, ready) = home.launch(Disk::real(), home.config());
        ready.await.unwrap();
        let mut client = running.client().await;
        let early = client.put(put(vec![row("k", 1, "v")], (0, 0))).await;
        if code_and_text(&early.status).0 == 104 {
            assert!(code_and_text(&early.status).1.starts_with("table is loading: "));
            let state = client.status().await;
            assert!(["kTableLoading", "kTableNormal"].contains(&state.state.as_str()));
            nameserver.elect(TID, 1, &[1]);
            until("the leader serves", || nameserver.report(1, TID, 0).serving).await;
            assert_eq!(client.count("key7").await, 400);
            saw_loading = true;
            break;
        }
        running.kill().await;
    }
    assert!(saw_loading, "no put arrived while the table was loading");
}

/// Writes rows sequentially, then simulates power loss at random points. For each point, calls `check` with a
/// description, the number of rows acknowledged by then, and the timestamps of the recovered rows.
async fn simulate_power_losses(sync: Sync, mut check: impl FnMut(&str, u64, &[u64])) {
    const ROWS: u64 = 60;
    let nameserver = FakeNameserver::start().await;
    let home = TabletHome::new(&nameserver);
    let recorder = Arc::new(Recorder::new().without_physical_sync());
    let running = home.start_on(Disk::recording(recorder.clone())).await;
    let mut definition = plain_table(1, 1);
    definition.options.sync = sync;
    nameserver.create((&definition).into(), &[1]);
    nameserver.elect(TID, 1, &[1]);
    until("the leader serves", || nameserver.report(1, TID, 0).serving).await;
    let mut client = running.client().await;

    let from = recorder.len();
    let mut acknowledged = Vec::new();
    for n in 1..=ROWS {
        client.store("k", n, &"v".repeat(usize::try_from(n).unwrap() * 40)).await;
        acknowledged.push(recorder.len());
    }
    let ops = recorder.ops();
    running.kill().await;

    let seed = rand::random();
    println!("seed {seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let mut steps: Vec<usize> = (0..12).map(|_| random.random_range(from..ops.len())).collect();
    steps.sort_unstable();

    let dirs = ["", "tables", "log", "lost+found"];
    let image = |name: &&'static str| {
        (*name, Image::with_files(&home.path().join(name), &Default::default()))
    };
    let mut images: Vec<_> = dirs.iter().map(image).collect();

    // Replay the disk operations, and start a tablet on what a power loss leaves at each chosen step.
    let mut steps = steps.into_iter().zip(Cut::ALL.into_iter().cycle()).peekable();
    for (step, op) in ops.iter().enumerate() {
        images.iter_mut().for_each(|(_, image)| image.apply(op));
        while let Some((_, cut)) = steps.next_if(|(at, _)| *at == step) {
            let crashed_dir = tempfile::tempdir().unwrap();
            for (name, image) in &images {
                let dir = crashed_dir.path().join(name);
                stela_common::fs::create_dir_all(&Disk::real(), &dir).unwrap();
                for (name, bytes) in image.cut(cut, &mut random) {
                    stela_common::fs::write(dir.join(name), bytes).unwrap();
                }
            }

            let config = Config { dir: crashed_dir.path().to_owned(), ..home.config() };
            let running = home.start_with(config).await;
            nameserver.elect(TID, 1, &[1]);
            until("the leader serves", || nameserver.report(1, TID, 0).serving).await;
            let mut client = running.client().await;
            let mut timestamps = scan_timestamps(&mut client, scan("k", 0, 0)).await;
            timestamps.reverse();
            let acked_rows = acknowledged.iter().filter(|after| **after <= step + 1).count() as u64;
            check(&format!("{cut:?} after step {step}, {op:?}"), acked_rows, &timestamps);
            running.kill().await;
        }
    }
}

#[tokio::test]
async fn c10_power_loss_keeps_acked_rows_with_sync_commit_and_a_prefix_otherwise() {
    let no_gap = |at: &str, found: &[u64]| {
        let contiguous = (1..).zip(found).all(|(n, found)| n == *found);
        assert!(contiguous, "{at}: a row in the middle is lost: {found:?}");
    };
    simulate_power_losses(Sync::Commit, |at, acked, found| {
        no_gap(at, found);
        assert!(
            found.len() as u64 >= acked,
            "{at}: {acked} rows were acknowledged, but found {found:?}"
        );
    })
    .await;
    simulate_power_losses(Sync::Interval(60_000), |at, _, found| no_gap(at, found)).await;
}

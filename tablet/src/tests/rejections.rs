//! Requests that a leader rejects: the reply gives the reason, and nothing is stored.

use futures::FutureExt as _;
use futures::stream::{FuturesUnordered, StreamExt as _};
use stela_common::fs::Recorder;
use stela_proto::tablet::tablet_server::Tablet as _;
use stela_types::code::Code;
use stela_types::schema::{Options, Signature, limits};
use stela_types::wire;

use super::*;
use crate::admission::{Admission, MAX_INBOX_BYTES};
use crate::service::MAX_PARKED_READS;
use crate::write::MAX_WAITING_WRITES;

fn put(key: &str, value: Bytes) -> Request {
    let target = Some(pb::Target {
        tid: KEY.tid.0,
        pid: KEY.pid.0,
        epoch: 0,
        partition_num: 0,
        created: 0,
        signature: 0,
    });
    Request::Put(pb::PutRequest { target, rows: vec![row(key, 1, &value)], ..Default::default() })
}

fn offer(inbox: &Inbox, request: Request) -> oneshot::Receiver<pb::PutReply> {
    let (sender, receiver) = oneshot::channel();
    inbox.offer(request, Caller::Unary(sender));
    receiver
}

fn code(reply: &pb::PutReply) -> Option<Code> {
    reply.status.as_ref().and_then(|s| Code::from_number(s.code))
}

/// A write that could not be acknowledged is rejected (R36).
#[tokio::test]
async fn a_write_below_min_insync_is_refused_and_leaves_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    let options = Options { min_insync: 2, ..Options::default() };
    running.lead_table(KEY, 1, Table { options, ..schemaless_table() }).await;
    let refused = running.submit(put("k", Bytes::from_static(b"v"))).await;
    assert_eq!(code(&refused), Some(Code::NotEnoughInSync), "{refused:?}");
    let seen = observe(&running.node, KEY, &["k"]);
    assert_eq!((seen.rows, seen.last), (vec![], Offset(0)));
}

/// After a rollback of the disks, a client may mean a table whose ID another one has now (R37).
#[tokio::test]
async fn a_request_for_another_table_with_the_same_id_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    running.lead_table(KEY, 1, Table { created: 2000, ..schemaless_table() }).await;

    for (created, error) in [(1000, Some(Code::TableNotFound)), (2000, None), (0, None)] {
        let target =
            Some(pb::Target { tid: KEY.tid.0, pid: KEY.pid.0, created, ..Default::default() });
        let put = pb::PutRequest { target, rows: vec![row("k", 1, b"v")], ..Default::default() };
        let reply = running.submit(Request::Put(put)).await;
        assert_eq!(wire::outcome(reply.status.as_ref()).err().map(|refusal| refusal.code), error);

        let get = pb::GetRequest { target, key: "k".into(), ..Default::default() };
        let reply = running.service().get(tonic::Request::new(get)).await.unwrap().into_inner();
        assert_eq!(wire::outcome(reply.status.as_ref()).err().map(|refusal| refusal.code), error);
    }
    assert_eq!(observe(&running.node, KEY, &["k"]).last, Offset(2));
}

/// After a rollback of the disks, a client may know an index whose position another one has now (R37).
#[tokio::test]
async fn a_request_for_another_definition_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    running.lead_table(KEY, 1, schemaless_table()).await;
    let mut lost = schemaless_table();
    lost.indexes[0].columns = vec!["lost".into()];

    for (known, error) in [(lost, Some(Code::InvalidParameter)), (schemaless_table(), None)] {
        let signature = Signature::of(&known).0;
        let target =
            Some(pb::Target { tid: KEY.tid.0, pid: KEY.pid.0, signature, ..Default::default() });
        let put = pb::PutRequest { target, rows: vec![row("k", 1, b"v")], ..Default::default() };
        assert_eq!(code(&running.submit(Request::Put(put)).await), error.or(Some(Code::Ok)));

        let get = pb::GetRequest { target, key: "k".into(), ..Default::default() };
        let reply = running.service().get(tonic::Request::new(get)).await.unwrap().into_inner();
        assert_eq!(wire::outcome(reply.status.as_ref()).err().map(|refusal| refusal.code), error);
    }
}

/// A leader that cannot serve reads for a long time does not queue an unbounded number of them.
#[tokio::test]
async fn reads_beyond_the_queue_limit_get_busy() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());

    // The other member never connects: this one leads, and does not serve.
    running.assign_in_sync(KEY, (1, 1), &[ME, TabletId(2)], schemaless_table());
    until("it leads", || running.node.shard(KEY).partitions[&KEY].core.leads()).await;

    let service = running.service();
    let get = || {
        let target = Some(pb::Target {
            tid: KEY.tid.0,
            pid: KEY.pid.0,
            epoch: 0,
            partition_num: 0,
            created: 0,
            signature: 0,
        });
        let request = pb::GetRequest { target, key: "k".into(), ..Default::default() };
        let service = service.clone();
        async move { service.get(tonic::Request::new(request)).await }
    };

    let mut waiting: FuturesUnordered<_> = (0..MAX_PARKED_READS).map(|_| get()).collect();
    assert!(waiting.next().now_or_never().is_none(), "all of them wait");

    let reply = get().now_or_never().expect("it does not wait").unwrap().into_inner();
    let reported = reply.status.and_then(|s| Code::from_number(s.code));
    assert_eq!(reported, Some(Code::Busy));
}

/// The inbox is limited in bytes. Nothing drains it in this test.
#[tokio::test]
async fn full_inbox_answers_busy_immediately() {
    let inbox = Inbox::new(2);
    let value = Bytes::from(vec![7; limits::VALUE]);
    let mut taken = Vec::new();
    while (taken.len() + 1) * value.len() < MAX_INBOX_BYTES {
        let mut answer = offer(&inbox, put("k", value.clone()));
        assert!(answer.try_recv().is_err(), "it waits");
        taken.push(answer);
    }
    assert!(taken.len() > 1);
    let answer = offer(&inbox, put("k", value)).await.unwrap();
    assert_eq!(code(&answer), Some(Code::Busy));
    assert!(taken.iter_mut().all(|answer| answer.try_recv().is_err()), "the others wait on");
}

#[tokio::test]
async fn full_inbox_rejects_the_newest_write_of_the_largest_table() {
    let inbox = Inbox::new(2);
    let value = Bytes::from(vec![7; limits::VALUE]);
    let fitting = MAX_INBOX_BYTES / value.len() - 1;
    let mut bulk: Vec<_> = (0..fitting).map(|_| offer(&inbox, put("k", value.clone()))).collect();
    let target = Some(pb::Target {
        tid: KEY.tid.0 + 1,
        pid: KEY.pid.0,
        epoch: 0,
        partition_num: 0,
        created: 0,
        signature: 0,
    });
    let other = pb::PutRequest { target, rows: vec![row("k", 1, &value)], ..Default::default() };
    let mut other = offer(&inbox, other.into());
    assert_eq!(code(&bulk.pop().unwrap().try_recv().unwrap()), Some(Code::Busy));
    assert!(bulk.iter_mut().chain([&mut other]).all(|answer| answer.try_recv().is_err()));
}

/// While the disk hangs, waiting callers do not fill the memory.
#[tokio::test]
async fn partition_with_too_many_waiters_answers_busy_and_recovers() {
    let dir = tempfile::tempdir().unwrap();
    let recorder = Arc::new(Recorder::new());
    // All of it goes into one segment, so no append waits for the disk.
    let config = Config { segment_bytes: 64 << 20, ..config(dir.path()) };
    let running = Running::new(open_on(Disk::recording(recorder.clone()), config));
    running.lead(KEY, 1).await;

    // While the disk is stalled, no write is acknowledged, so the waiters accumulate.
    recorder.slow(true);
    let mut answers = Vec::new();
    while running.node.shard(KEY).partitions[&KEY].waiting.len() < MAX_WAITING_WRITES {
        assert!(answers.len() < 2 * MAX_WAITING_WRITES, "it does not even admit them");
        answers.extend(
            (0..1000).map(|_| offer(&running.admission.inbox, put("k", Bytes::from_static(b"v")))),
        );
        tokio::task::yield_now().await;
    }
    let refused = running.submit(put("k", Bytes::from_static(b"v"))).await;
    assert_eq!(code(&refused), Some(Code::Busy));

    recorder.slow(false);
    for answer in answers {
        assert!(matches!(code(&answer.await.unwrap()), Some(Code::Ok | Code::Busy)));
    }
    assert!(running.put("k", 2, b"room again").await > MAX_WAITING_WRITES as u64);
}

/// The leader may have rows that this replica has not received yet (guarantee 5).
#[tokio::test]
async fn a_replica_that_waits_for_its_first_copy_is_not_read_as_an_empty_one() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    let target = Some(pb::Target {
        tid: KEY.tid.0,
        pid: KEY.pid.0,
        epoch: 0,
        partition_num: 0,
        created: 0,
        signature: 0,
    });
    let key = Bytes::from_static(b"k");
    let count =
        pb::CountRequest { target, key, from: pb::ReadFrom::Any.into(), ..Default::default() };
    let service = running.service();
    let code = async || {
        let reply = service.count(tonic::Request::new(count.clone())).await.unwrap().into_inner();
        Code::from_number(reply.status.unwrap().code)
    };

    running.assign_in_sync(KEY, (1, 1), &[TabletId(2)], schemaless_table());
    assert_eq!(code().await, Some(Code::TableLoading));

    // A member of the in-sync set has all rows, so here the partition really is empty.
    running.assign_in_sync(KEY, (1, 2), &[TabletId(2), ME], schemaless_table());
    assert_eq!(code().await, Some(Code::Ok));
}

/// Earlier rows stay readable for inspection, and the reason states that no other replica can help.
#[tokio::test]
async fn unappliable_entry_is_distinguished_from_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    running.lead(KEY, 1).await;
    running.put("k", 1, b"v").await;

    running.node.with_shard(KEY, |context| {
        let replica = context.shard.partitions.get_mut(&KEY).unwrap();
        write::write_internal_entry(
            &running.node,
            replica,
            KEY,
            &mut context.work,
            Bytes::from_static(b"of a later version"),
        );
    });
    until("it is set aside", || {
        running.node.shard(KEY).partitions[&KEY].health.quarantine().is_some()
    })
    .await;

    let shard = running.node.shard(KEY);
    let reason = shard.partitions[&KEY].health.quarantine().unwrap();
    assert!(
        reason.starts_with("committed entry 2 cannot be applied: every replica refuses"),
        "{reason}"
    );
    drop(shard);
    assert_eq!(observe(&running.node, KEY, &["k"]).rows.len(), 1);
}

#[tokio::test]
async fn a_retry_of_a_logged_write_skips_the_inbox() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::recording(Arc::new(Recorder::new())), dir.path());
    running.lead(KEY, 1).await;
    let rows = || vec![row("k", 1, b"v")];
    let offset = running.request(KEY, (7, 1), rows()).await;

    let target = Some(pb::Target {
        tid: KEY.tid.0,
        pid: KEY.pid.0,
        epoch: 0,
        partition_num: 0,
        created: 0,
        signature: 0,
    });
    // Nothing drains this inbox.
    let admission = Admission::new(1);
    let retry = |seq| {
        let put = pb::PutRequest {
            target,
            session: 7,
            seq,
            rows: rows(),
            again: true,
            ..Default::default()
        };
        let (sender, mut receiver) = oneshot::channel();
        write::submit(&running.node, &admission, put.into(), Caller::Unary(sender));
        receiver.try_recv().ok().map(|reply| reply.offset)
    };

    assert_eq!((retry(1), retry(2)), (Some(offset), None));
}

//! Tests listing, reading and removing the truncated entries that are saved in `lost+found/`.

use stela_proto::tablet as pb;
use stela_types::code::Code;

use crate::cluster::*;
use crate::nameserver::FakeNameserver;

#[tokio::test]
async fn truncated_tail_can_be_listed_and_read() {
    let nameserver = FakeNameserver::start().await;
    let homes = [TabletHome::new(&nameserver), TabletHome::new(&nameserver)];
    let first = homes[0].start().await;
    let second = homes[1].start().await;
    nameserver.create(table(1, 2), &[1, 2]);
    nameserver.elect(TID, 1, &[1, 2]);
    until("the leader serves", || nameserver.report(1, TID, 0).serving).await;
    let mut leader = first.client().await;
    leader.store("k", 1, "both").await;

    // From now on the leader cannot commit: its follower is down and cannot be removed from the in-sync set.
    nameserver.state.lock().ignore_proposals = true;
    second.kill().await;
    let mut observer = first.client().await;
    let two_rows = put(vec![row("k", 2, "lost"), row("l", 3, "too")], (5, 1));
    let delete = pb::DeleteRequest {
        target: target(0),
        session: 6,
        seq: 1,
        dimensions: vec![pb::Dimension { index: 0, key: bytes::Bytes::from_static(b"k") }],
        ..Default::default()
    };

    let mut putting = first.client().await.0;
    let pending_put = tokio::spawn(async move { putting.put(two_rows).await.is_ok() });
    while observer.status().await.offset < 2 {
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    let mut deleting = first.client().await.0;
    let pending_delete = tokio::spawn(async move { deleting.delete(delete).await.is_ok() });
    while observer.status().await.offset < 3 {
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }

    first.kill().await;
    assert!(!pending_put.await.unwrap() && !pending_delete.await.unwrap());

    nameserver.state.lock().ignore_proposals = false;
    let second = homes[1].start().await;
    nameserver.elect(TID, 2, &[2]);
    let mut leader = second.client().await;
    leader.store("k", 3, "kept").await;
    let first = homes[0].start().await;
    until("the old leader rejoins", || nameserver.in_sync(TID, 0).len() == 2).await;

    let mut client = first.client().await.0;
    let list = pb::LostListRequest { tid: Some(TID), ..Default::default() };
    let listed = client.lost_list(list.clone()).await.unwrap().into_inner();
    assert_eq!(code_and_text(&listed.status), OK);
    assert!(listed.finished);
    let [file] = &listed.files[..] else { panic!("{listed:?}") };
    assert_eq!((file.tid, file.pid, file.first, file.last), (TID, 0, 2, 3));
    assert_eq!((file.entries, file.rows, file.deletes, file.damage.as_str()), (2, 2, 1, ""));
    assert_eq!(file.name, format!("{TID}_0_2_2-3"));
    assert!(file.bytes > 0 && file.saved > 0);

    let after = pb::LostListRequest { after: file.name.clone(), ..list.clone() };
    assert_eq!(client.lost_list(after).await.unwrap().into_inner().files, []);
    let other = pb::LostListRequest { pid: Some(1), ..list };
    assert_eq!(client.lost_list(other).await.unwrap().into_inner().files, []);

    let read = pb::LostReadRequest { name: file.name.clone(), ..Default::default() };
    let reply = client.lost_read(read).await.unwrap().into_inner();
    assert_eq!((code_and_text(&reply.status), reply.next, reply.damage.as_str()), (OK, 0, ""));
    let [put, delete] = &reply.entries[..] else { panic!("{reply:?}") };
    assert_eq!((put.offset, put.epoch, put.session, put.seq), (2, 1, 5, 1));
    let rows: Vec<_> = put
        .rows
        .iter()
        .map(|row| (&row.dimensions[0].key[..], row.dimensions[0].ts, &row.value[..]))
        .collect();
    assert_eq!(rows, [(&b"k"[..], 2, &b"lost"[..]), (b"l", 3, b"too")]);
    assert_eq!((delete.offset, delete.session, delete.rows.len()), (3, 6, 0));
    assert_eq!(&delete.deletes[0].key[..], b"k");

    // Only existing files in `lost+found/` can be read, and only by their plain name.
    for name in ["", "../TABLET", "/etc/passwd", "7_0_1_2-4"] {
        let read = pb::LostReadRequest { name: name.into(), ..Default::default() };
        let refused = client.lost_read(read).await.unwrap().into_inner();
        assert_eq!(code_and_text(&refused.status).0, Code::InvalidParameter as i32, "{name}");
        assert!(code_and_text(&refused.status).1.contains("lost+found"), "{name}");
    }

    // A file is deleted on request, and a second request fails.
    let copy = homes[0].path().join("lost+found").join(format!("{}.1", file.name));
    stela_common::fs::write(&copy, b"the same").unwrap();
    for expected in [OK.0, Code::InvalidParameter as i32] {
        let remove = pb::LostRemoveRequest { name: format!("{}.1", file.name) };
        let reply = client.lost_remove(remove).await.unwrap().into_inner();
        assert_eq!(code_and_text(&reply.status).0, expected);
    }
    assert!(!stela_common::fs::exists(&copy));

    // The listing reports a corrupt file.
    let path = homes[0].path().join("lost+found").join(&file.name);
    let mut raw = stela_common::fs::read(&path).unwrap();
    *raw.last_mut().unwrap() ^= 1;
    stela_common::fs::write(&path, raw).unwrap();
    let list = client.lost_list(pb::LostListRequest::default()).await.unwrap().into_inner();
    assert_eq!(list.files[0].entries, 1);
    assert!(list.files[0].damage.contains("checksum"), "{list:?}");
}

//! Requests whose partition splits between two attempts.

use stela_proto::tablet as pb;
use stela_test_support::{CallAction, Nameserver, Tablet, until_async};
use stela_types::route::partition_of;
use stela_types::wire;

use super::fixture::{client, ids, key, reject, stored, table_row};
use super::{TEST_TIMEOUT, steps};
use crate::{Code, Deletion, ReadFrom, Row, WriteToken};

/// Makes the nameserver report that the only partition has split.
fn announce_split(nameserver: &Nameserver, parent: &Tablet, child: &Tablet) {
    let endpoints = [parent.endpoint.as_str(), child.endpoint.as_str()];
    let mut row = table_row(&endpoints, &endpoints);
    let table = row.table.as_mut().unwrap();
    table.initial_partition_num = 1;
    table.target_partition_num = 2;
    nameserver.metadata.lock().tables = vec![row];
}

/// Returns a row whose key in each of two indexes belongs to the partition with the number of that index.
fn row_of_both_halves() -> Row {
    let dimension = |pid| (pid, (0..).map(key).find(|key| partition_of(key, 2).0 == pid).unwrap());
    Row { time: 1, dimensions: vec![dimension(0), dimension(1)], value: "v".into() }
}

/// Returns the indexes in which each put to a tablet had keys.
fn written_indexes(tablet: &Tablet) -> Vec<Vec<u32>> {
    let indexes = |call: &pb::Call| {
        let put = match &call.kind {
            Some(pb::call::Kind::Put(put)) => put,
            Some(pb::call::Kind::PutIfNewest(request)) => request.put.as_ref().unwrap(),
            other => panic!("not a put: {other:?}"),
        };
        put.rows[0].dimensions.iter().map(|dimension| dimension.index).collect::<Vec<_>>()
    };
    tablet.calls.lock().iter().map(indexes).collect()
}

#[tokio::test]
async fn an_unanswered_write_is_divided_only_if_the_parent_rejects_it() {
    for was_applied in [true, false] {
        let verdict = if was_applied { stored(1) } else { reject(Code::PartitionSplit, "", 1) };
        let parent = Tablet::start(steps(vec![CallAction::HangUp, verdict]));
        let child = Tablet::start(|_| stored(2));
        let row = table_row(&[&parent.endpoint], &[&parent.endpoint]);
        let (client, table, nameserver) = client(row, TEST_TIMEOUT).await;

        // The put is not polled again until the routes have the split.
        let mut put = Box::pin(client.put(&table, vec![row_of_both_halves()]));
        assert!(futures::poll!(&mut put).is_pending());
        until_async("the put arrives", || !parent.calls.lock().is_empty()).await;
        announce_split(&nameserver, &parent, &child);
        table.refresh().await.unwrap();
        let outcome = put.await.unwrap();

        assert_eq!(ids(&parent)[0], ids(&parent)[1]);
        if was_applied {
            assert!(written_indexes(&child).is_empty());
        } else {
            assert_eq!(written_indexes(&parent), [vec![0, 1], vec![0, 1], vec![0]]);
            assert_eq!(written_indexes(&child), [vec![1]]);
            assert_eq!(outcome.parts.len(), 2);
        }
    }
}

#[tokio::test]
async fn a_failed_comparison_writes_nothing_to_the_other_half() {
    let parent = Tablet::start(|call| match &call.kind {
        Some(pb::call::Kind::PutIfNewest(pb::PutIfNewestRequest { put: Some(put), .. }))
            if put.target.unwrap().partition_num == 2 =>
        {
            let reply = pb::PutReply { status: wire::ok(), existed: true, ..Default::default() };
            CallAction::Reply(pb::answer::Kind::Put(reply))
        }
        _ => reject(Code::PartitionSplit, "", 1),
    });
    let child = Tablet::start(|_| stored(2));
    let row = table_row(&[&parent.endpoint], &[&parent.endpoint]);
    let (client, table, nameserver) = client(row, TEST_TIMEOUT).await;
    announce_split(&nameserver, &parent, &child);

    assert!(client.put_if_newest(&table, row_of_both_halves(), None).await.unwrap().existed);
    assert_eq!(written_indexes(&parent).last(), Some(&vec![0]));
    assert!(written_indexes(&child).is_empty());
}

#[tokio::test]
async fn a_retry_states_the_new_count_if_another_partition_has_split() {
    let tablet = Tablet::start(|call| match &call.kind {
        Some(pb::call::Kind::Delete(delete)) if delete.target.unwrap().partition_num == 3 => {
            stored(1)
        }
        _ => reject(Code::PartitionSplit, "", 1),
    });
    let leaders = [tablet.endpoint.as_str(); 3];
    let (client, table, nameserver) =
        client(table_row(&leaders[..2], &leaders[..1]), TEST_TIMEOUT).await;
    let mut row = table_row(&leaders, &leaders[..1]);
    row.table.as_mut().unwrap().initial_partition_num = 2;
    nameserver.metadata.lock().tables = vec![row];

    let key = (0..).map(key).find(|key| table.partition_of(key) == 1).unwrap();
    let outcome = client.delete(&table, 0, &key, Deletion::default()).await.unwrap();
    assert_eq!(outcome.parts[0].pid, 1);
}

#[tokio::test]
async fn a_child_is_not_traversed_in_addition_to_its_parent() {
    let tablet = Tablet::start(|_| stored(1));
    let row = table_row(&[&tablet.endpoint], &[&tablet.endpoint]);
    let (client, table, nameserver) = client(row, TEST_TIMEOUT).await;
    announce_split(&nameserver, &tablet, &tablet);
    table.refresh().await.unwrap();

    let error = client.traverse(&table, 1, 0, 0, "".into()).await.unwrap_err();
    assert_eq!(error.code, Code::InvalidParameter);
}

#[tokio::test]
async fn only_the_leader_serves_a_read_with_the_token_of_a_child() {
    let parent = Tablet::start(|call| {
        let Some(pb::call::Kind::Get(get)) = &call.kind else { return CallAction::Ignore };
        let value = get.from().as_str_name().into();
        let reply = pb::GetReply { status: wire::ok(), value, ..Default::default() };
        CallAction::Reply(pb::answer::Kind::Get(reply))
    });
    let row = table_row(&[&parent.endpoint], &[&parent.endpoint]);
    let (client, table, _nameserver) = client(row, TEST_TIMEOUT).await;

    for (pid, replicas) in [(0, "ANY"), (1, "LEADER")] {
        let token = WriteToken { pid, offset: 5, epoch: 1, uncleans: 0 };
        let found = client.get(&table, 0, b"k", 0, ReadFrom::After(token)).await;
        assert_eq!(found, Ok(Some((0, replicas.into()))));
    }
}

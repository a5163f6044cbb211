//! Tests that a bulk load on one table does not delay the writes to another.

use bytes::Bytes;

use super::*;

#[tokio::test]
async fn a_small_put_overtakes_the_bulk_puts_of_another_table() {
    const SMALL_TID: u32 = 99;
    let is_small = |call: &pb::Call| matches!(&call.kind, Some(pb::call::Kind::Put(put)) if put.target.unwrap().tid == SMALL_TID);
    let tablet =
        Tablet::start(move |call| if is_small(call) { stored(1) } else { CallAction::Ignore });
    let row = table_row(&[&tablet.endpoint], &[&tablet.endpoint]);
    let mut other = row.clone();
    let definition = other.table.as_mut().unwrap();
    (definition.name, definition.tid) = ("small".into(), SMALL_TID);
    let (client, bulk, nameserver) = client(row, Duration::from_secs(600)).await;
    nameserver.metadata.lock().tables.push(other);
    let small = client.table("db", "small").await.unwrap();

    // These puts exceed the client's budget, and are never answered. With their own ids, they need no session.
    let value = Bytes::from(vec![0; 1 << 20]);
    let put =
        |n: u32| client.put_once(&bulk, vec![bulk.plain("k", value.clone(), 1)], n.to_string());
    let mut puts: Vec<_> = (0..200).map(put).map(Box::pin).collect();
    for put in &mut puts {
        assert!(futures::poll!(tokio::task::unconstrained(put)).is_pending());
    }
    let put = client.put(&small, vec![small.plain("k", "v", 1)]);
    let outcome = tokio::time::timeout(Duration::from_secs(60), put).await;
    outcome.expect("the put waits for the budget").unwrap();
    // Each connection numbers its calls from 1, and the budget has admitted 63 bulk puts.
    let id = tablet.calls.lock().iter().find(|call| is_small(call)).unwrap().id;
    assert!(id < 63, "the put shares a connection with the bulk puts");
}

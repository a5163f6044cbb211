//! Tests that a tablet enforces the quotas that the nameserver grants.

use stela_proto::heartbeat::QuotaGrant;
use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::quota::{Quota, retry_after};
use stela_types::wire;

use crate::cluster::*;
use crate::single_tablet::start_leader_with;

fn grant(db: &str, full: bool, rate: u64) -> Vec<QuotaGrant> {
    let quota = Some(Quota { max_bytes: 1000, write_bytes_per_second: rate }.into());
    vec![QuotaGrant { db: db.into(), quota, full, share_bytes_per_second: rate }]
}

/// Sends the put with this sequence number, and returns its offset.
async fn send(client: &mut Client, seq: u64, bytes: usize) -> Result<u64, Refusal> {
    let reply = client.put(put(vec![row("k", seq, &"x".repeat(bytes))], (77, seq))).await;
    wire::outcome(reply.status.as_ref()).map(|()| reply.offset)
}

#[tokio::test]
async fn a_full_database_rejects_only_new_puts() {
    let (nameserver, _home, _running, mut client) = start_leader_with(table(1, 1), |_| {}).await;
    nameserver.grant(grant("other", true, 0)).await;
    assert_eq!(send(&mut client, 1, 1).await, Ok(1));

    nameserver.grant(grant("db", true, 0)).await;
    // Later messages without grants change nothing.
    let index = nameserver.change(|s| s.index);
    until("a message arrives", || nameserver.last_heartbeat(1).known_index >= index).await;
    let error = send(&mut client, 2, 1).await.unwrap_err();
    assert_eq!(error, Quota { max_bytes: 1000, write_bytes_per_second: 0 }.storage_error("db"));
    assert_eq!(send(&mut client, 1, 1).await, Ok(1), "a retry gets its original answer");
    assert_eq!(client.count("k").await, 1);
    assert_eq!(code_and_text(&client.delete("k").await.status), OK);

    nameserver.grant(Vec::new()).await;
    assert_eq!(send(&mut client, 2, 1).await, Ok(3), "the rejected put can be sent again");
    assert_eq!(client.rows("k", pb::ReadFrom::Leader).await, [(2, "x".into())]);
}

#[tokio::test]
async fn a_put_above_the_burst_is_admitted_and_delays_the_next() {
    let (nameserver, _home, _running, mut client) = start_leader_with(table(1, 1), |_| {}).await;
    nameserver.grant(grant("db", false, 100)).await;
    assert_eq!(send(&mut client, 1, 100_000).await, Ok(1));
    let error = send(&mut client, 2, 1).await.unwrap_err();
    assert_eq!(error.code, Code::RateLimited);
    assert!((900..=1000).contains(&retry_after(&error).unwrap().as_secs()), "{error}");
    assert_eq!(send(&mut client, 1, 100_000).await, Ok(1), "a retry gets its original answer");
    assert_eq!(code_and_text(&client.delete("k").await.status), OK);
    until("the demand is reported", || {
        let demands = nameserver.last_heartbeat(1).demands;
        demands.iter().any(|demand| demand.db == "db" && demand.bytes_per_second > 50_000)
    })
    .await;

    nameserver.grant(grant("db", false, 0)).await;
    assert_eq!(send(&mut client, 2, 1).await, Ok(3));
}

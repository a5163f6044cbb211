//! Test fixtures: a client with one table, and scripted tablet replies.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use stela_proto::nameserver as ns;
use stela_proto::tablet as pb;
use stela_test_support::{CallAction, Metadata, Nameserver, Tablet, put_reply};

use crate::{Client, Options, TableHandle};
use stela_types::code::Code;
use stela_types::schema::Table;
use stela_types::wire;

/// Returns the schemaless table "t" in epoch 1, with the given leader for each partition.
pub fn table_row(leaders: &[&str], replicas: &[&str]) -> ns::TableRow {
    let partitions = u32::try_from(leaders.len()).unwrap();
    let table = Table { db: "db".into(), ..Table::new("t", partitions, 1) };
    stela_test_support::table_row((&table).into(), leaders, replicas)
}

/// Starts a fake nameserver with the given table "t", and connects a client to it.
pub async fn client(
    row: ns::TableRow,
    timeout: Duration,
) -> (Client, Arc<TableHandle>, Nameserver) {
    let nameserver = Nameserver::start(Metadata { tables: vec![row], ..Metadata::default() });
    let options = Options { timeout, ..Options::new(vec![nameserver.endpoint.clone()]) };
    let client = Client::connect(options).await.unwrap();
    let table = client.table("db", "t").await.unwrap();
    (client, table, nameserver)
}

/// Returns a reply that acknowledges a put at `offset`.
pub fn stored(offset: u64) -> CallAction {
    CallAction::Reply(pb::answer::Kind::Put(put_reply(wire::ok(), offset, "", 1)))
}

/// Returns a reply that rejects a put with `code` and a leader hint.
pub fn reject(code: Code, leader: &str, epoch: u64) -> CallAction {
    CallAction::Reply(pb::answer::Kind::Put(put_reply(
        wire::refused(&code.into()),
        0,
        leader,
        epoch,
    )))
}

/// Returns the request ids of the puts that a tablet received.
pub fn ids(tablet: &Tablet) -> Vec<(u64, u64)> {
    let id = |c: &pb::Call| match &c.kind {
        Some(pb::call::Kind::Put(p)) => Some((p.session, p.seq)),
        _ => None,
    };
    tablet.calls.lock().iter().filter_map(id).collect()
}

/// Returns the key with number `n`.
pub fn key(n: u32) -> Bytes {
    Bytes::from(format!("key{n}"))
}

//! Idempotency keys with fingerprints, puts-if-absent across added columns, tokens, replica counts and drills.

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use serde::{Deserialize, Serialize};
use stela_client::ColumnType::{BigInt, Timestamp, Varchar};
use stela_client::{Client, Code, NewTable, RowCounts, TableHandle, Ttl};
use stela_proto::nameserver::ShowTimelineRequest;
use stela_types::drill::{DRILL, DrillRecord, Verdict};

use super::level_2::Note;
use super::{LATER, WAIT_TIMEOUT, await_operations, flush, split};
use crate::wait::until_ok;
use crate::workload::await_fully_replicated;

pub const DB: &str = "db6";
const ORDERS: &str = "orders";
/// The table in which an application keeps its page token and its watch token.
const TOKENS: &str = "tokens";
/// A table that has gained a replica.
const COPIED: &str = "copied";
/// The idempotency key that a snapshot remembers, and the shop of its orders.
const FLUSHED: &str = "flushed";
/// The idempotency key that only the log remembers, and the shop of its orders.
const LOGGED: &str = "logged";

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Order {
    shop: String,
    at: u64,
    amount: i64,
}

/// Returns four orders with the same key and time.
fn orders_of(shop: &str) -> Vec<Order> {
    (0..4).map(|amount| Order { shop: shop.into(), at: LATER, amount }).collect()
}

/// Creates the database, and the tables whose rows and snapshots have the formats of level 6. They declare more replicas
/// than the cluster has tablets.
pub async fn write(client: &Client) -> Result<()> {
    client.create_db(DB).await?;
    let table = NewTable::new(ORDERS)
        .in_db(DB)
        .required("shop", Varchar)
        .column("at", Timestamp)
        .column("amount", BigInt)
        .index("by_shop", &["shop"], Some("at"))
        .ttl(Ttl::either(60, 100));
    client.create_table(table.partitions(1)).await?;
    client.create_table(NewTable::new(TOKENS).in_db(DB).partitions(1)).await?;
    await_fully_replicated(client, WAIT_TIMEOUT).await?;

    let orders = client.table(DB, ORDERS).await?;
    orders.put_all(&orders_of(FLUSHED)).once(FLUSHED).await?;
    flush(client, DB, ORDERS, 0).await?;
    orders.set_ttl(Ttl::either(120, 200), None).await?;
    save_tokens(client, &orders).await?;

    // Every replay of this put must find the rows, although they were stored with one column less.
    orders.add_column("note", Varchar).await?;
    ensure!(orders.put_all(&orders_of(FLUSHED)).if_absent().await?.existed);
    orders.put_all(&orders_of(LOGGED)).once(LOGGED).await?;
    Ok(())
}

/// Stores the token of a page that ends between rows with the same time, and that of a watch.
async fn save_tokens(client: &Client, orders: &TableHandle) -> Result<()> {
    let page = orders.scan::<Order>(FLUSHED).limit(2).page().await?;
    let page_token = page.next.context("the first page is the last one")?;
    let watch_token = orders.watch::<Order>().key(LOGGED).await?.token().to_string();

    let tokens = client.table(DB, TOKENS).await?;
    tokens.put(&Note::new("page", &page_token)).at(LATER).await?;
    tokens.put(&Note::new("watch", &watch_token)).at(LATER).await?;
    Ok(())
}

/// Stores replica counts, inherited log records and the record of a drill. The cluster must have two tablets.
pub async fn write_settings(client: &Client) -> Result<()> {
    add_replica(client).await?;

    let started = DrillRecord { owner: 7, scenario: Some("kill-all".into()), ..Default::default() };
    let ended = DrillRecord { revision: 1, verdict: Some(Verdict::Passed), ..started.clone() };
    for record in [started, ended] {
        client.admin().conf_set(DRILL, &serde_json::to_string(&record)?).await?;
    }
    Ok(())
}

/// Adds a replica to a table that has split. The log of the child does not start at its first entry, so the child is
/// copied as a snapshot, and the copy inherits the entries before that snapshot.
async fn add_replica(client: &Client) -> Result<()> {
    client.create_table(NewTable::new(COPIED).in_db(DB).partitions(1).replicas(1)).await?;
    let copied = client.table(DB, COPIED).await?;
    let put = async |time| {
        let rows = (0..8).map(|n| copied.plain(format!("key {n}"), "value", time));
        client.put(&copied, rows.collect()).await
    };
    put(LATER).await?;
    split(client, DB, COPIED).await?;
    put(LATER + 1).await?;
    flush(client, DB, COPIED, 1).await?;

    copied.set_options(&[("replicas", "2"), ("min_insync", "majority")]).await?;
    until_ok("each partition has two replicas", WAIT_TIMEOUT, async || {
        let tables = client.admin().show_table(DB, COPIED, false).await?.tables;
        let mut partitions = tables.iter().flat_map(|table| &table.partitions);
        ensure!(partitions.all(|partition| partition.replicas.len() == 2), "{tables:?}");
        Ok(())
    })
    .await?;
    await_operations(client).await
}

/// Changes a table, so that the timeline names the user of `client`.
pub async fn write_as_user(client: &Client) -> Result<()> {
    Ok(client.table(DB, ORDERS).await?.set_options(&[("read", "confirm")]).await?)
}

/// Lists the rows that [`write()`] has stored, one fact per line.
pub async fn read(client: &Client) -> Result<String> {
    let orders = client.table(DB, ORDERS).await?;
    let schema = orders.schema();
    let ttl = schema.indexes[0].ttl;
    let mut lines = vec![format!(
        "{DB}.{ORDERS} has {} columns, and keeps {} minutes or {} rows",
        schema.columns.len(),
        ttl.abs,
        ttl.lat
    )];

    let rows: Vec<Order> = orders.rows().try_collect().await?;
    for Order { shop, at, amount } in rows {
        lines.push(format!("{DB}.{ORDERS} {shop} {at} {amount}"));
    }
    lines.sort();
    Ok(lines.join("\n") + "\n")
}

/// Lists the replica counts, the time of the TTL's change and the events, one fact per line.
pub async fn read_settings(client: &Client) -> Result<String> {
    let mut facts = String::new();
    for table in client.tables(DB).await? {
        let table = table.definition;
        facts += &format!(
            "settings of {}: {} of {} replicas, majority {}, TTL changed at {}\n",
            table.name,
            table.replica_num,
            table.declared_replicas,
            table.options.min_insync_majority,
            table.ttl_changed
        );
    }

    for (kind, table) in [("table", format!("{DB}/{ORDERS}")), ("drill", String::new())] {
        let filter = ShowTimelineRequest { kinds: vec![kind.into()], table, ..Default::default() };
        for event in client.admin().show_timeline(&filter).await?.events {
            facts +=
                &format!("{kind} event at {}: {} [{}]\n", event.time_ms, event.text, event.reason);
        }
    }
    Ok(facts)
}

/// Checks that the stored tokens and idempotency keys are still valid.
pub async fn change(client: &Client) -> Result<()> {
    let orders = client.table(DB, ORDERS).await?;
    resume_from_tokens(client, &orders).await?;

    for key in [FLUSHED, LOGGED] {
        let retry = orders.put_all(&orders_of(key)).once(key).with_report().await?;
        let is_skipped = |counts: RowCounts| counts.skipped == 4;
        ensure!(retry.counts.is_some_and(is_skipped), "the retry of {key} reports {retry:?}");

        let reused = orders.put_all(&orders_of("other")).once(key).await;
        let code = reused.err().map(|error| error.refusal().code);
        ensure!(code == Some(Code::IdempotencyKeyReused), "reusing the key {key} gives {code:?}");
        ensure!(orders.count(key).await? == 4, "the retry of {key} has stored rows");
    }
    Ok(())
}

async fn resume_from_tokens(client: &Client, orders: &TableHandle) -> Result<()> {
    let tokens = client.table(DB, TOKENS).await?;
    let token = async |name: &str| -> Result<String> {
        Ok(tokens.get::<Note>(name).await?.context("the token is missing")?.value)
    };

    let all: Vec<Order> = orders.scan(FLUSHED).await?;
    let rest = orders.scan::<Order>(FLUSHED).from_page(&token("page").await?)?.await?;
    ensure!(rest == all[2..], "the second page of {all:?} is {rest:?}");

    let watch = orders.watch::<Order>().key(LOGGED).after(token("watch").await?.parse()?);
    let first = watch.await?.try_next().await?.context("the watch has ended")?;
    ensure!(first.row == orders_of(LOGGED)[0], "the watch resumes with {first:?}");
    Ok(())
}

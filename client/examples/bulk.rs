//! Loads many rows: `cargo run --release -p stela-client --example bulk -- 127.0.0.1:6527 1000000`
//!
//! Rows are sent in several concurrent batches. Each batch has an idempotency key, so the example can be restarted
//! after an error without storing any row twice.

use std::time::Instant;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use stela_client::ColumnType::{BigInt, Timestamp, Varchar};
use stela_client::{Client, Code, NewTable};

#[derive(serde::Serialize)]
struct Event {
    user: String,
    at: u64,
    amount: i64,
}

const BATCH_ROWS: u64 = 1000;
const CONCURRENCY: usize = 8;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let nameservers = arguments.next().unwrap_or_else(|| "127.0.0.1:6527".into());
    let rows: u64 = arguments.next().map_or(Ok(100_000), |rows| rows.parse())?;
    let client = Client::connect(nameservers).await?;

    let table = NewTable::new("events")
        .column("user", Varchar)
        .column("at", Timestamp)
        .column("amount", BigInt)
        .index("by_user", &["user"], Some("at"));
    match client.create_table(table).await {
        Err(e) if e.code != Code::TableExists => return Err(e.into()),
        _ => {}
    }
    let events = client.table("", "events").await?;

    let started = Instant::now();
    let event = |number: u64| Event {
        user: format!("user{}", number % 1000),
        at: 1_766_000_000_000 + number,
        amount: i64::try_from(number % 100).unwrap_or_default(),
    };
    let batches = stream::iter(0..rows.div_ceil(BATCH_ROWS)).map(|batch| {
        let events = &events;
        async move {
            let first_row = batch * BATCH_ROWS;
            let end_row = rows.min(first_row + BATCH_ROWS);
            let rows: Vec<Event> = (first_row..end_row).map(event).collect();
            events.put_all(&rows).once(format!("events {batch}")).await
        }
    });
    batches.buffer_unordered(CONCURRENCY).try_for_each(|_| async { Ok(()) }).await?;

    let seconds = started.elapsed().as_secs_f64();
    println!("{rows} rows in {seconds:.1} s: {:.0} per second", rows as f64 / seconds);
    Ok(())
}

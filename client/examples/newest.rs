//! Prints the newest reading of every sensor, and then each new reading: `cargo run -p stela-client --example newest`
//!
//! The `sensors` example writes the readings. Pass a row's token as the second argument to resume after that row.

use futures::TryStreamExt as _;
use stela_client::Client;

#[derive(Debug, serde::Deserialize)]
#[allow(dead_code)] // printed
struct Reading {
    sensor: String,
    at: u64,
    celsius: f64,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let nameservers = arguments.next().unwrap_or_else(|| "127.0.0.1:6527".into());
    let readings = Client::connect(nameservers).await?.table("", "readings").await?;

    // Start the watch first, so that no row written during the initial read is missed.
    let mut watch = readings.watch::<Reading>();
    if let Some(token) = arguments.next() {
        watch = watch.after(token.parse()?);
    }
    let mut watch = watch.await?;

    let mut newest = readings.newest::<Reading>();
    while let Some(reading) = newest.try_next().await? {
        println!("{reading:?}");
    }

    while let Some(new) = watch.next().await {
        match new {
            Ok(new) => println!("{:?}\n  token {}", new.row, new.token),
            // A partition currently has no leader. Its rows arrive later.
            Err(error) => eprintln!("{error}"),
        }
    }
    Ok(())
}

//! Feature windows and lookups.

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};
use stela_client::{Client, FeatureDefinition, Features, TimeUnit};

use super::DB;
use super::data::{HOUR, METERS, START};

const DEFINITION: &str = r#"{
    "table": "meters",
    "time": "at",
    "current_event": true,
    "windows": [
        {"name": "recent", "range": "2h", "aggregates": ["count(*)", "sum(total)"]},
        {"name": "last4", "rows": 4, "where": "total > 30", "aggregates": ["min(total)"]},
        {"name": "site", "index": "by_site", "key": ["site"], "range": "1h", "include_current_time": true,
         "aggregates": ["distinct(meter)"]}
    ],
    "lookups": [{"name": "free", "table": "meters", "where": "price = 0", "range": "1d", "columns": ["total"]}]
}"#;

#[derive(Serialize)]
struct Event {
    meter: &'static str,
    site: &'static str,
    at: i64,
    total: i64,
}

#[derive(PartialEq, Debug, Deserialize)]
struct Usage {
    recent_count: u64,
    recent_sum_total: i64,
    last4_min_total: Option<i64>,
    site_distinct_meter: u64,
    free_total: Option<i64>,
}

pub async fn run(client: &Client) -> Result<()> {
    let definition: FeatureDefinition = DEFINITION.parse()?;
    let features = client.features(DB, &definition).await?;
    ensure!(features.time_field() == ("at", TimeUnit::Seconds));
    ensure!(features.key_fields().any(|field| field == "meter"));
    ensure!(features.input().columns.iter().any(|column| column.name == "total"));
    ensure!(features.output().columns.len() == 5);

    // The event replaces the stored row of its hour, and follows the totals 20, 30 and 40.
    let known = Event { meter: "power", site: "lisbon", at: START + 5 * HOUR, total: 100 };
    let of_known = Usage {
        recent_count: 3,
        recent_sum_total: 170,
        last4_min_total: Some(40),
        site_distinct_meter: 2,
        free_total: Some(30),
    };
    let found: Usage = features.get(&known).await?;
    ensure!(found == of_known, "the features are {found:?}");

    let unknown = Event { meter: "steam", site: "porto", total: 1, ..known };
    let of_unknown = Usage {
        recent_count: 1,
        recent_sum_total: 1,
        last4_min_total: None,
        site_distinct_meter: 1,
        free_total: None,
    };
    let reopened = Features::new(&definition, &[client.table(DB, METERS).await?])?;
    let found: Vec<Usage> = reopened.get_all([&unknown, &known]).await?;
    ensure!(found == [of_unknown, of_known], "the features are {found:?}");
    Ok(())
}

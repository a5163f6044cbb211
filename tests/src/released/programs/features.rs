//! Feature windows and lookups, served and as a training set.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};
use stela_client::{Client, Value};

use super::{HOUR, START};

const DEFINITION: &str = r#"{
    "table": "readings",
    "time": "at",
    "windows": [
        {"name": "recent", "range": "2h", "aggregates": ["sum(celsius)"]},
        {"name": "last2", "rows": 2, "where": "celsius < 3", "aggregates": ["max(celsius)"]}
    ],
    "lookups": [{"name": "newest", "table": "readings", "latest": true, "columns": ["celsius"]}]
}"#;
/// The time of the entities, which follows the readings of 2 and 3 degrees.
const TIME: u64 = START + 2 * HOUR + 1;

#[derive(Serialize)]
struct Entity {
    sensor: &'static str,
    at: u64,
}

#[derive(PartialEq, Debug, Deserialize)]
struct Climate {
    recent_sum_celsius: f64,
    last2_max_celsius: f64,
    newest_celsius: f64,
}

pub async fn run(client: &Client) -> Result<()> {
    let features = client.features("", &DEFINITION.parse()?).await?;
    ensure!(features.warnings().is_empty(), "{:?}", features.warnings());

    let roof = Entity { sensor: "roof", at: TIME };
    let expected = Climate { recent_sum_celsius: 5.0, last2_max_celsius: 2.0, newest_celsius: 6.0 };
    let found: Climate = features.get(&roof).await?;
    ensure!(found == expected, "the features are {found:?}");
    let found: Vec<Climate> = features.get_all([&roof]).await?;
    ensure!(found == [expected], "the features are {found:?}");

    let entities = BTreeMap::from([
        ("sensor".to_owned(), vec![Value::Varchar("roof".into())]),
        ("at".to_owned(), vec![Value::Timestamp(TIME.try_into()?)]),
    ]);
    let columns = features.training_set(entities).await?.columns;
    ensure!(columns == [5.0, 2.0, 6.0].map(|it| [Value::Double(it)]), "{columns:?}");
    Ok(())
}

//! Columnar scans, aggregates that look back, and training sets.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use futures::TryStreamExt as _;
use stela_client::{
    Client, ColumnBuffers, ColumnType, FeatureDefinition, FieldType, Function, ScanBatch,
    ScanColumn, ScanColumns, TableHandle, TrainingSet, Value,
};

use super::DB;
use super::data::{MINUTE, MINUTES, START, SYMBOLS, TRADES};

const DEFINITION: &str = r#"{
    "table": "trades",
    "time": "at",
    "windows": [{"name": "last2", "rows": 2, "aggregates": ["sum(volume)"]}],
    "lookups": [{"name": "newest", "table": "trades", "latest": true, "columns": ["volume"]}]
}"#;

pub async fn run(client: &Client) -> Result<()> {
    let trades = client.table(DB, TRADES).await?;
    scan_one_key(&trades).await?;
    scan_all_keys(&trades).await?;
    look_back(&trades).await?;
    training_set(client).await
}

async fn count_rows(scan: ScanColumns<'_>) -> Result<usize> {
    let batches: Vec<ScanBatch> = scan.await?.try_collect().await?;
    Ok(batches.iter().map(|batch| batch.rows).sum())
}

async fn scan_one_key(trades: &TableHandle) -> Result<()> {
    let columns = [ScanColumn::from("volume"), ScanColumn::Key, ScanColumn::Time];
    let scan = trades.scan_columns().select(columns).key("eth");
    let mut scan =
        scan.start(START + MINUTE).end(START + 5 * MINUTE).filter("price > 0.25").await?;
    let field = &scan.fields()[0];
    ensure!(field.name == "volume" && field.kind == FieldType::Column(ColumnType::BigInt));

    let mut volumes = Vec::new();
    while let Some(batch) = scan.try_next().await? {
        let volume: &ColumnBuffers = &batch.columns[0];
        ensure!(!volume.is_null(0) && batch.columns[1].bytes(0) == b"eth");
        volumes.extend((0..batch.rows).map(|row| volume.value(row)));
    }
    ensure!(volumes == [40, 30, 20].map(Value::BigInt), "the volumes are {volumes:?}");
    Ok(())
}

async fn scan_all_keys(trades: &TableHandle) -> Result<()> {
    let mut rows = 0;
    for partition in 0..trades.schema().partition_num {
        rows += count_rows(trades.scan_columns().partitions([partition])).await?;
    }
    ensure!(rows == SYMBOLS.len() * usize::from(MINUTES), "the partitions have {rows} rows");

    let two_keys = trades.scan_columns().keys(["ada", "xrp"]);
    ensure!(count_rows(two_keys.after(START).until(START + 2 * MINUTE)).await? == 4);
    ensure!(count_rows(trades.scan_columns().concurrency(1).limit(7)).await? == 7);
    Ok(())
}

async fn look_back(trades: &TableHandle) -> Result<()> {
    // Each bucket has one row, so only the step from the earlier bucket can count.
    let query = trades.aggregate::<serde_json::Value>("btc").start(START + 4 * MINUTE);
    let buckets = query.every("1m").of(Function::Increase, "volume").lookback("1h").await?;
    let increases: Vec<Option<f64>> =
        buckets.iter().map(|bucket| bucket["increase_volume"].as_f64()).collect();
    ensure!(increases == [Some(10.0); 2], "the buckets are {buckets:?}");
    Ok(())
}

async fn training_set(client: &Client) -> Result<()> {
    let definition: FeatureDefinition = DEFINITION.parse()?;
    let features = client.features(DB, &definition).await?;
    ensure!(features.required_fields().any(|field| field == "symbol"));
    let _: Vec<String> = features.warnings();

    let time = i64::try_from(START + 3 * MINUTE + 1)?;
    let entities = BTreeMap::from([
        ("symbol".to_owned(), vec![Value::Varchar("sol".into())]),
        ("at".to_owned(), vec![Value::Timestamp(time)]),
    ]);
    let TrainingSet { columns, .. } = features.training_set(entities).await?;
    ensure!(columns == [[Value::BigInt(50)], [Value::BigInt(50)]], "the features are {columns:?}");
    Ok(())
}

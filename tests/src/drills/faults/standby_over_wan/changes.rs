//! The second load, which repeats every other kind of change and checks each result against a model.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use serde::{Deserialize, Serialize};
use stela_client::ColumnType::{BigInt, Timestamp, Varchar};
use stela_client::{Client, NewTable, Replace, TableHandle, Ttl};
use stela_proto::nameserver::TableName;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::workload::DB;

const ROW_CHANGE_INTERVAL: Duration = Duration::from_millis(20);
const DEFINITION_CHANGE_INTERVAL: Duration = Duration::from_millis(300);
/// The number of short-lived tables that exist at the same time, which limits the load.
const KEPT_TABLES: u64 = 2;
const ROWS_PER_TABLE: u64 = 50;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Reading {
    key: String,
    at: u64,
    value: u64,
}

fn reading(key: impl Into<String>, at: u64, value: u64) -> Reading {
    Reading { key: key.into(), at, value }
}

async fn create(
    client: &Client,
    db: &str,
    name: &str,
    configure: fn(NewTable) -> NewTable,
) -> Result<Arc<TableHandle>> {
    let table = NewTable::new(name)
        .in_db(db)
        .column("key", Varchar)
        .column("at", Timestamp)
        .column("value", BigInt);
    client
        .create_table(configure(table.index("by_key", &["key"], Some("at")).partitions(2)))
        .await?;
    Ok(client.table(db, name).await?)
}

/// The two running tasks. Each fails at the first result that differs from its model.
pub(super) struct Changes {
    stop: CancellationToken,
    tasks: [JoinHandle<Result<()>>; 2],
    /// The completed cycles of row changes and of definition changes.
    cycles: Arc<[AtomicU64; 2]>,
}

impl Changes {
    pub(super) async fn start(client: &Client) -> Result<Self> {
        let tables = Tables {
            plain: create(client, DB, "plain", |table| table).await?,
            replacing: create(client, DB, "replacing", |table| table.replace(Replace::Time))
                .await?,
            expiring: create(client, DB, "expiring", |table| table.ttl(Ttl::either(0, 2))).await?,
        };

        let stop = CancellationToken::new();
        let cycles = Arc::<[AtomicU64; 2]>::default();
        let tasks = [
            tokio::spawn(change_rows(tables, stop.clone(), cycles.clone())),
            tokio::spawn(change_definitions(client.clone(), stop.clone(), cycles.clone())),
        ];
        Ok(Self { stop, tasks, cycles })
    }

    /// Stops both tasks, and returns their numbers of cycles.
    pub(super) async fn finish(self) -> Result<[u64; 2]> {
        self.stop.cancel();
        for task in self.tasks {
            task.await??;
        }
        Ok(self.cycles.each_ref().map(|cycles| cycles.load(Ordering::Relaxed)))
    }
}

struct Tables {
    plain: Arc<TableHandle>,
    replacing: Arc<TableHandle>,
    expiring: Arc<TableHandle>,
}

async fn change_rows(
    tables: Tables,
    stop: CancellationToken,
    cycles: Arc<[AtomicU64; 2]>,
) -> Result<()> {
    let Tables { plain, replacing, expiring } = tables;
    let mut counter: Option<Reading> = None;
    for n in (1_u64..).take_while(|_| !stop.is_cancelled()) {
        // A conditional put fails if the previous one was lost, or if a retry was applied a second time.
        let next = reading("counter", n, n);
        ensure!(
            plain.put_if_newest(counter.as_ref(), &next).await?,
            "increment {n} was not applied exactly once"
        );
        counter = Some(next);

        // The previous cycle's request is retried, which is after a switchover in some cycles.
        for id in [n.max(2) - 1, n] {
            plain.put(&reading("once", id, id)).once(format!("request {id}")).await?;
        }
        ensure!(
            plain.count("once").await? == n,
            "an idempotent put was lost or duplicated in cycle {n}"
        );

        let key = format!("key{}", n % 7);
        plain.put_all(&[1, 2, 3].map(|at| reading(&key, at, n))).await?;
        ensure!(
            plain.put(&reading(&key, 2, n)).if_absent().await?.existed,
            "a put was lost in cycle {n}"
        );
        plain.delete(key.as_str()).start(2).await?;
        ensure!(plain.count(key.as_str()).await? == 1, "a range deletion was lost in cycle {n}");
        plain.delete(key.as_str()).await?;

        let corrected = reading(&key, 1, n);
        replacing.put(&corrected).await?;
        ensure!(
            replacing.get(key.as_str()).await? == Some(corrected),
            "a correction was lost in cycle {n}"
        );
        expiring.put(&reading(&key, n, n)).await?;

        cycles[0].store(n, Ordering::Relaxed);
        tokio::time::sleep(ROW_CHANGE_INTERVAL).await;
    }
    Ok(())
}

/// Creates, changes, drops and undrops one table in a new database per cycle.
async fn change_definitions(
    client: Client,
    stop: CancellationToken,
    cycles: Arc<[AtomicU64; 2]>,
) -> Result<()> {
    let pause = || tokio::time::sleep(DEFINITION_CHANGE_INTERVAL);
    for n in (1_u64..).take_while(|_| !stop.is_cancelled()) {
        let db = format!("cycle{n}");
        let cycle = async {
            client.create_db(&db).await?;
            // One of the three tablets may be down.
            let table = create(&client, &db, "t", |table| table.replicas(2)).await?;
            let rows: Vec<Reading> =
                (1..=ROWS_PER_TABLE).map(|at| reading(format!("key{at}"), at, at % 5)).collect();
            table.put_all(&rows).await?;
            pause().await;

            table.add_column("note", Varchar).await?;
            table.add_index("by_value", &["value"], Some("at")).await?;
            let indexed = table.count(0).index("by_value").await?;
            ensure!(indexed == ROWS_PER_TABLE / 5, "the added index has {indexed} rows of a key");
            pause().await;

            table.set_ttl(Ttl::either(0, 100), None).await?;
            if n % 2 == 0 {
                table.drop_index("by_value").await?;
            }
            client.drop_table(&db, "t").await?;
            pause().await;

            client
                .admin()
                .undrop(TableName { db: db.clone(), name: "t".into(), tid: 0 }, "renamed")
                .await?;
            let restored = client
                .table(&db, "renamed")
                .await?
                .rows::<Reading>()
                .try_collect::<Vec<_>>()
                .await?;
            ensure!(
                restored.len() == rows.len(),
                "the undropped table has {} rows",
                restored.len()
            );

            if let Some(old) =
                n.checked_sub(KEPT_TABLES).filter(|old| *old > 0).map(|old| format!("cycle{old}"))
            {
                client.drop_table(&old, "renamed").await?;
                client.drop_db(&old).await?;
            }
            Ok(())
        };
        cycle.await.with_context(|| format!("cycle {n} of the definitions"))?;
        cycles[1].store(n, Ordering::Relaxed);
    }
    Ok(())
}

/// Returns the databases of a cluster, and for each table its definition and its row count.
pub(super) async fn contents(client: &Client) -> Result<BTreeMap<String, String>> {
    let mut contents: BTreeMap<_, _> =
        client.admin().show_db().await?.names.into_iter().map(|db| (db, String::new())).collect();

    let listing = client.admin().show_table("", "", true).await?;
    for table in listing.tables.iter().filter_map(|row| row.table.as_ref()) {
        let handle = client.table(&table.db, &table.name).await?;
        let rows = handle
            .rows::<serde::de::IgnoredAny>()
            .try_fold(0, async |count, _| Ok(count + 1))
            .await?;
        contents.insert(
            format!("{}.{}", table.db, table.name),
            format!("{rows} rows, {:?}, {:?}", table.columns, table.indexes),
        );
    }
    Ok(contents)
}

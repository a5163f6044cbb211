//! Tables with every column type, deletions and changed indexes. The listing covers the rows of all tables.

use anyhow::{Context as _, Result, ensure};
use stela_client::{Client, Deletion, ReadFrom, Row, TableHandle, Traversed, Value};
use stela_proto::nameserver::alter_table_request::Change;
use stela_proto::nameserver::{SetTtl, TableName};
use stela_types::schema::{
    Ack, Column, ColumnType, Index, OptionChanges, Options, Table, Ttl, TtlKind,
};

use super::{LATER, await_operations, flush};

pub const DB: &str = "db1";

/// Returns an index whose keys are not escaped.
fn index(name: &str, columns: &[&str], ts: Option<&str>, ttl: Ttl) -> Index {
    Index { ts: ts.map(Into::into), ttl, ..Index::new(name, columns) }
}

fn table(name: &str, columns: Vec<Column>, indexes: Vec<Index>) -> Table {
    Table { db: DB.into(), columns, indexes, ..Table::new(name, 2, 2) }
}

fn table_name(name: &str) -> TableName {
    TableName { db: DB.into(), name: name.into(), tid: 0 }
}

/// Returns one column of each type.
fn columns() -> Vec<Column> {
    use ColumnType::*;
    [Varchar, Timestamp, Bool, SmallInt, Int, BigInt, Float, Double, Date]
        .into_iter()
        .enumerate()
        .map(|(at, kind)| Column { name: format!("c{at}"), kind, not_null: at == 0 })
        .collect()
}

fn values(n: u64) -> Vec<Value> {
    let small = i16::try_from(n).unwrap_or_default();
    vec![
        Value::Varchar(format!("card {}", n % 7)),
        Value::Timestamp(i64::try_from(LATER + n).unwrap_or_default()),
        Value::Bool(n.is_multiple_of(2)),
        Value::SmallInt(-small),
        if n.is_multiple_of(5) { Value::Null } else { Value::Int(small.into()) },
        Value::BigInt(i64::MIN + i64::from(small)),
        Value::Float(0.5),
        Value::Double(f64::from(small) / 8.0),
        Value::Date(19_000 + i32::from(small)),
    ]
}

/// Creates the database and its tables, writes and deletes rows, and changes the definitions.
pub async fn write(client: &Client) -> Result<()> {
    let admin = client.admin();
    admin.create_db(DB).await?;
    let lasting = Ttl { kind: TtlKind::Absolute, abs: 60, lat: 0 };
    admin.create(&table("plain", vec![], vec![index("key", &[], None, lasting)])).await?;
    let latest = Ttl { kind: TtlKind::Latest, abs: 0, lat: 3 };
    let indexes = vec![
        index("card", &["c0"], Some("c1"), latest),
        index("day", &["c8", "c2"], Some("c1"), Ttl::default()),
    ];
    admin.create(&table("typed", columns(), indexes)).await?;
    admin.create(&table("gone", vec![], vec![index("key", &[], None, lasting)])).await?;

    let plain = client.table(DB, "plain").await?;
    let row = |n: u64| plain.plain(format!("key {}", n % 40), format!("value {n}"), LATER + n);
    client.put(&plain, (0..200).map(row).collect()).await?;
    client.put_as(&plain, vec![plain.plain("key 1", "old", 1)], Some(Ack::Leader)).await?;
    ensure!(client.put_if_absent(&plain, vec![row(7)]).await?.existed);
    client.delete(&plain, 0, b"key 2", Deletion::default()).await?;
    let some = Deletion { newest: Some(LATER + 100), oldest: Some(LATER + 50), only_there: true };
    client.delete(&plain, plain.first_index(), b"key 3", some).await?;

    let typed = client.table(DB, "typed").await?;
    let rows = (0..60).map(|n| typed.row(&values(n), n)).collect::<Result<Vec<Row>, _>>()?;
    client.put(&typed, rows).await?;
    client.delete(&typed, 0, b"card 6", Deletion::default()).await?;

    alter_tables(client).await
}

/// Changes options and a TTL, makes a snapshot, drops a table, and adds and deletes an index.
async fn alter_tables(client: &Client) -> Result<()> {
    let admin = client.admin();
    let options = OptionChanges::parse(&["sync=interval:100", "read=confirm"])?;
    admin.change_options(DB, "plain", &options).await?;
    let ttl = stela_proto::common::Ttl { kind: 1, abs: 0, lat: 4 };
    let change = Change::Ttl(SetTtl { ttl: Some(ttl), index: "card".into() });
    admin.alter_table(table_name("typed"), change).await?;
    flush(client, DB, "plain", 0).await?;
    admin.drop_table(DB, "gone").await?;

    let index = stela_proto::common::Index {
        name: "flag".into(),
        columns: vec!["c2".into()],
        ts_column: "c1".into(),
        ..Default::default()
    };
    admin.alter_table(table_name("typed"), Change::AddIndex(index)).await?;
    await_operations(client).await?;
    admin.alter_table(table_name("typed"), Change::DeleteIndex("day".into())).await?;
    Ok(())
}

/// Adds a row to a stored key, and deletes another key.
pub async fn change(client: &Client) -> Result<()> {
    let plain = client.table(DB, "plain").await?;
    client.put(&plain, vec![plain.plain("key 4", "new", LATER + 1000)]).await?;
    plain.delete("key 5").await?;

    let counts = [plain.count("key 4").await?, plain.count("key 5").await?];
    ensure!(counts == [6, 0], "the changed keys have {counts:?} rows");
    Ok(())
}

/// Lists everything that the cluster stores, one fact per line.
pub async fn read(client: &Client) -> Result<String> {
    let admin = client.admin();
    let mut lines = vec![format!("cluster {}", admin.cluster().await?.cluster)];
    lines.extend(admin.show_db().await?.names.iter().map(|name| format!("database {name}")));
    for row in admin.conf_get("").await?.rows {
        lines.push(format!("setting {} = {}", row.key, row.value));
    }
    for tablet in admin.show_tablet().await?.tablets {
        lines.push(format!("tablet {} {} {:?}", tablet.id, tablet.endpoint, tablet.sdk_endpoint));
    }
    for row in admin.show_table("", "", true).await?.tables {
        let shown = row.table.context("a table without a definition")?;
        let table = client.table(&shown.db, &shown.name).await?;
        lines.push(definition(table.schema()));
        for partition in row.partitions {
            let replicas = partition.replicas.iter().map(|r| r.endpoint.as_str());
            let replicas = replicas.collect::<Vec<_>>().join(" ");
            lines.push(format!("replicas {} {}: {replicas}", table.name(), partition.pid));
            for (index, _) in table.schema().live_indexes() {
                rows(client, &table, partition.pid, u32::try_from(index)?, &mut lines).await?;
            }
        }
    }
    for op in admin.show_op_status("", "", None).await?.ops {
        let pid = op.pid.unwrap_or(u32::MAX);
        lines.push(format!("op {} {} {}.{} {pid} {}", op.id, op.r#type, op.db, op.name, op.status));
    }
    Ok(lines.join("\n") + "\n")
}

fn definition(table: &Table) -> String {
    let Options { ack, sync, min_insync, read, .. } = table.options;
    let column = |c: &Column| format!("{} {} {}", c.name, c.kind, c.not_null);
    let index = |i: &Index| {
        format!(
            "{} ({}) by {:?} for {}, deleted: {}",
            i.name,
            i.columns.join(" "),
            i.ts,
            i.ttl,
            i.deleted
        )
    };
    format!(
        "table {} {}.{}: {} x {}, {ack:?} {sync:?} {min_insync} {read:?}, columns [{}], indexes [{}]",
        table.tid,
        table.db,
        table.name,
        table.partition_num,
        table.replica_num,
        table.columns.iter().map(column).collect::<Vec<_>>().join(", "),
        table.indexes.iter().map(index).collect::<Vec<_>>().join(", "),
    )
}

/// Lists the rows of one index of a partition. The newest row of each key is also read by its key.
async fn rows(
    client: &Client,
    table: &TableHandle,
    pid: u32,
    index: u32,
    lines: &mut Vec<String>,
) -> Result<()> {
    let mut cursor = Default::default();
    let mut last = None;
    loop {
        let Traversed { rows, next } = client.traverse(table, pid, index, 100, cursor).await?;
        for (key, time, value) in rows {
            let text = match table.schema().columns.is_empty() {
                true => String::from_utf8_lossy(&value).into_owned(),
                false => format!("{:?}", table.decode(&value)?),
            };
            let name = String::from_utf8_lossy(&key);
            lines.push(format!("row {} {pid} {index} {name:?} {time}: {text}", table.name()));
            if last.as_ref() != Some(&key) {
                ensure_newest(client, table, pid, index, &key, (time, &value)).await?;
            }
            last = Some(key);
        }
        match next {
            Some(next) => cursor = next,
            None => return Ok(()),
        }
    }
}

/// Checks that a key belongs to the partition, and that a read by key returns `newest`.
async fn ensure_newest(
    client: &Client,
    table: &TableHandle,
    pid: u32,
    index: u32,
    key: &[u8],
    newest: (u64, &[u8]),
) -> Result<()> {
    ensure!(table.partition_of(key) == pid, "{key:?} is in another partition");
    for replicas in [ReadFrom::Leader, ReadFrom::Any] {
        let found = client.get(table, index, key, 0, replicas).await?;
        let is_newest = found.as_ref().is_some_and(|(time, value)| (*time, &value[..]) == newest);
        ensure!(is_newest, "the newest row of {key:?} is {found:?}");
    }
    Ok(())
}

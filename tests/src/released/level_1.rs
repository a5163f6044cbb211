//! A client program written against the first release. It uses every function of the client, and their argument and
//! result types.
//!
//! This program is never adapted to a change of the client: if it no longer compiles or runs, users' programs break
//! too. Values are built field by field wherever the API allows that.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use stela_common::client::{
    Admin, Client, ConnectError, Deletion, Filter, Get, Options, PutOutcome, Range, ReadFrom, Row,
    Scanned, Stored, TableHandle, TableOptions, TimeMatch, Traversed, WriteError,
};
use stela_common::code::{Code, Refusal};
use stela_common::ids::TableId;
use stela_common::row::Value;
use stela_common::table::{
    Ack, Column, ColumnType, Index, Options as Kept, Read, Sync, Table, Ttl, TtlKind,
};
use stela_proto::nameserver::alter_table_request::Change;
use stela_proto::nameserver::{ReplicaState, SetTtl, TableName};

/// A timestamp so far in the future that no TTL expires it.
const LATER: u64 = 4_102_444_800_000;

/// Connects with every option set explicitly.
pub async fn connect(nameservers: &str) -> Result<Client> {
    let nameservers: Vec<String> = nameservers.split(',').map(Into::into).collect();
    let options =
        Options { nameservers, cluster: None, timeout: Duration::from_secs(30), source: None };
    let other =
        Options { cluster: Some("another".into()), ..Options::new(options.nameservers.clone()) };
    match Client::connect(other).await {
        Err(ConnectError::WrongCluster { asked, .. }) => ensure!(asked == "another"),
        Err(e @ ConnectError::NoAnswer { .. }) => return Err(e.into()),
        Ok(_) => anyhow::bail!("it connects to another cluster"),
    }
    let client = Client::connect(options).await?;
    ensure!(client.cluster() == "openmldb" && !client.leader().await?.is_empty());
    client.runtime().spawn(async {}).await?;
    Ok(client)
}

fn index(name: &str, columns: &[&str], ts: Option<&str>, ttl: Ttl) -> Index {
    let columns = columns.iter().map(|c| (*c).to_owned()).collect();
    Index {
        name: name.into(),
        columns,
        ts: ts.map(Into::into),
        ttl,
        deleted: false,
        added: Default::default(),
    }
}

fn table(db: &str, name: &str, columns: Vec<Column>, indexes: Vec<Index>) -> Table {
    Table {
        tid: TableId(0),
        db: db.into(),
        name: name.into(),
        columns,
        indexes,
        partition_num: 2,
        replica_num: 2,
        options: Kept { ack: Ack::All, sync: Sync::Commit, min_insync: 1, read: Read::Permit },
        created_index: 0,
        added_columns: 0,
    }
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

/// Creates a database with tables, and calls every function that writes.
pub async fn write(client: &Client, db: &str) -> Result<()> {
    let admin = client.admin();
    admin.create_db(db).await?;
    let lasting = Ttl { kind: TtlKind::Absolute, abs: 60, lat: 0 };
    admin.create_table(&table(db, "plain", vec![], vec![index("key", &[], None, lasting)])).await?;
    let latest = Ttl { kind: TtlKind::Latest, abs: 0, lat: 3 };
    let indexes = vec![
        index("card", &["c0"], Some("c1"), latest),
        index("day", &["c8", "c2"], Some("c1"), Ttl::default()),
    ];
    admin.create_table(&table(db, "typed", columns(), indexes)).await?;
    admin.create_table(&table(db, "gone", vec![], vec![index("key", &[], None, lasting)])).await?;

    let plain = client.table(db, "plain").await?;
    let row = |n: u64| plain.plain(format!("key {}", n % 40), format!("value {n}"), LATER + n);
    let stored: PutOutcome = client.put(&plain, (0..200).map(row).collect()).await?;
    let Stored { pid, offset, epoch, uncleans } =
        *stored.parts.first().context("nothing is stored")?;
    ensure!(pid < 2 && offset > 0 && epoch > 0 && uncleans == 0 && !stored.existed);
    let expired = Row { time: 1, dimensions: vec![(0, "key 1".into())], value: "old".into() };
    client.put_as(&plain, vec![expired], Some(Ack::Leader)).await?;
    ensure!(client.put_if_absent(&plain, vec![row(7)]).await?.existed);
    client.delete(&plain, 0, b"key 2", Deletion::default()).await?;
    let some = Deletion { newest: Some(LATER + 100), oldest: Some(LATER + 50), only_there: true };
    client.delete(&plain, plain.first_index(), b"key 3", some).await?;

    let typed = client.table(db, "typed").await?;
    let rows = (0..60).map(|n| typed.row(&values(n), n)).collect::<Result<Vec<Row>, _>>()?;
    client.put(&typed, rows).await?;
    client.delete(&typed, 0, b"card 6", Deletion::default()).await?;
    match client.fill(&typed, vec![typed.row(&values(1), 1)?]).await {
        Err(WriteError::Refused(Refusal { code: _, text })) => ensure!(!text.is_empty()),
        other => anyhow::bail!("an index that is not being filled is filled: {other:?}"),
    }

    let name = |name: &str| TableName { db: db.into(), name: name.into(), tid: 0 };
    let options = TableOptions {
        ack: Some(Ack::All),
        sync: Some(Sync::Interval(100)),
        min_insync: Some(1),
        read: Some(Read::Confirm),
    };
    admin.set_table(db, "plain", options).await?;
    let ttl = stela_proto::common::Ttl { kind: 1, abs: 0, lat: 4 };
    let change = Change::Ttl(SetTtl { ttl: Some(ttl), index: "card".into() });
    admin.alter_table(name("typed"), change).await?;
    admin.make_snapshot(name("plain"), 0).await?;
    admin.drop_table(db, "gone").await?;
    admin.conf_set("auto_failover", "true").await?;
    ensure!(admin.use_db("nowhere").await.is_err_and(|e| e.code == Code::DatabaseNotFound));
    Ok(())
}

/// Lists everything that the cluster stores, one fact per line, using every function that reads.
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
        lines.push(definition(table.table()));
        for partition in row.partitions {
            let replicas = partition.replicas.iter().map(|r| r.endpoint.as_str());
            let replicas = replicas.collect::<Vec<_>>().join(" ");
            lines.push(format!("replicas {} {}: {replicas}", table.name(), partition.pid));
            for (index, _) in table.table().live_indexes() {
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
    let Kept { ack, sync, min_insync, read, .. } = table.options;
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

/// Lists the rows of one index of a partition. The newest row of each key is also read back through every read
/// function.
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
            let said = match table.table().columns.is_empty() {
                true => String::from_utf8_lossy(&value).into_owned(),
                false => format!("{:?}", table.decode(&value)?),
            };
            let name = String::from_utf8_lossy(&key);
            lines.push(format!("row {} {pid} {index} {name:?} {time}: {said}", table.name()));
            if last.as_ref() != Some(&key) {
                same(client, table, pid, index, &key, (time, &value)).await?;
            }
            last = Some(key);
        }
        match next {
            Some(next) => cursor = next,
            None => return Ok(()),
        }
    }
}

/// Checks that every read function returns `newest` as the newest row of the key.
async fn same(
    client: &Client,
    table: &TableHandle,
    pid: u32,
    index: u32,
    key: &[u8],
    newest: (u64, &[u8]),
) -> Result<()> {
    let is = |found: Option<(u64, bytes::Bytes)>| match found {
        Some((time, value)) => (time, &value[..]) == newest,
        None => false,
    };
    ensure!(table.partition_of(key) == pid, "{key:?} is in another partition");
    ensure!(is(client.get(table, index, key, 0, ReadFrom::Leader).await?));
    let get = Get { ts: newest.0, kind: TimeMatch::Le, et: 1, et_kind: TimeMatch::Ge };
    ensure!(is(client.find(table, index, key, get, ReadFrom::Any).await?));
    let range = Range { st: 0, et: 0, limit: 1, at_least: 1, skip: 0, distinct: false };
    let Scanned { rows, finished: _, commit } =
        client.scan(table, index, key, range, ReadFrom::Leader).await?;
    ensure!(commit > 0 && is(rows.into_iter().next()));
    let filter = Filter {
        st: newest.0,
        st_kind: TimeMatch::Le,
        et: newest.0,
        et_kind: TimeMatch::Ge,
        distinct: true,
    };
    ensure!(client.count(table, index, key, Some(filter), ReadFrom::Leader).await? == 1);
    let leader = table.leader(pid).context("nobody leads")?;
    ensure!(client.admin().leads(table.tid(), pid, &leader).await?);
    ensure!(table.replicas(pid).contains(&leader) && !table.db().is_empty());
    ensure!(is(client.get_at(&leader, table, index, key, 0).await?));
    let scanned = client.scan_at(&leader, table, index, key, range).await?;
    ensure!(is(scanned.rows.into_iter().next()));
    Ok(())
}

/// Calls the administrative functions. They must still compile, and each must be rejected because its target does not
/// exist.
pub async fn operate(admin: &Admin, endpoint: &str) -> Result<()> {
    let table = || TableName { db: "none".into(), name: "none".into(), tid: 0 };
    let rows = vec![ReplicaState { endpoint: endpoint.into(), leader: true, alive: true }];
    let refused = [
        admin.hand_over(9999, 0, endpoint).await.is_err(),
        admin.change_leader("none", "none", 0, "").await.is_err(),
        admin.change_leader_by_hand("none", "none", 0, Some(endpoint)).await.is_err(),
        admin.add_replica(table(), vec![0], endpoint).await.is_err(),
        admin.del_replica(table(), vec![0], endpoint).await.is_err(),
        admin.migrate(endpoint, table(), vec![0], "1.1.1.1:1").await.is_err(),
        admin.offline_endpoint("1.1.1.1:1", 0).await.is_err(),
        admin.recover_endpoint("1.1.1.1:1", true, 0).await.is_err(),
        admin.recover_table(table(), 0, endpoint).await.is_err(),
        admin.update_table_alive(table(), Some(0), endpoint, true).await.is_err(),
        admin.set_table_partition(table(), 0, rows).await.is_err(),
        admin.make_snapshot(table(), 0).await.is_err(),
        admin.cancel_op(u64::MAX).await.is_err(),
        admin.delete_op(u64::MAX).await.is_err(),
        admin.delete_ops("nonsense", "").await.is_err(),
        admin.set_sdk_endpoint("1.1.1.1:1", "").await.is_err(),
        admin.start_job("nonsense", &[], false).await.is_err(),
        admin.cancel_job(u64::MAX).await.is_err(),
        admin.candidates("none", "none", 0).await.is_err(),
        admin.elect("none", "none", 0, endpoint, 0).await.is_err(),
        admin.drop_table("none", "none").await.is_err(),
        admin.drop_db("none").await.is_err(),
    ];
    ensure!(
        refused.iter().all(|refused| *refused),
        "something that is not there is changed: {refused:?}"
    );
    admin.show_jobs(0).await?;
    Ok(())
}

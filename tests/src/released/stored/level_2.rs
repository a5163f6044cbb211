//! Users, a dropped table, expired rows, and conditional and idempotent writes.

use anyhow::{Result, ensure};
use futures::TryStreamExt as _;
use serde::{Deserialize, Serialize};
use stela_client::ColumnType::{Bool, Date, Double, Int, Timestamp, Varchar};
use stela_client::{Ack, Client, NewTable, PutOutcome, TableHandle, Ttl, TtlKind};
use stela_proto::nameserver::{ChangeUserRequest, TableName};

use super::LATER;

pub const DB: &str = "db2";
/// A time that every time to live has passed.
const LONG_AGO: u64 = 1_600_000_000_000;
/// The name and the password of the administrator.
pub const ADMIN: (&str, &str) = ("ann", "a password of the release");

/// A row of a table with columns.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Reading {
    pub sensor: String,
    pub line: i32,
    pub at: u64,
    pub celsius: Option<f64>,
    pub ok: bool,
    pub day: String,
}

/// A row of a table without columns.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Note {
    pub key: String,
    pub value: String,
}

impl Reading {
    pub fn new(n: u64) -> Self {
        Self {
            sensor: format!("s{}", n % 5),
            line: i32::try_from(n % 2).unwrap_or_default(),
            at: LATER + n,
            celsius: (!n.is_multiple_of(3)).then_some(20.5),
            ok: n.is_multiple_of(2),
            day: "2026-12-20".into(),
        }
    }
}

impl Note {
    pub fn new(key: &str, value: &str) -> Self {
        Self { key: key.into(), value: value.into() }
    }
}

/// Returns the definition of a table for readings.
pub fn readings(name: &str) -> NewTable {
    NewTable::new(name)
        .in_db(DB)
        .required("sensor", Varchar)
        .column("line", Int)
        .column("at", Timestamp)
        .column("celsius", Double)
        .column("ok", Bool)
        .column("day", Date)
        .index("by_sensor", &["sensor"], Some("at"))
        .index("by_line", &["line", "ok"], Some("at"))
        .ttl(Ttl { kind: TtlKind::AbsOrLat, abs: 60, lat: 100 })
        .partitions(2)
}

/// Writes rows with an idempotency key.
async fn store_once(readings: &TableHandle) -> Result<PutOutcome> {
    let rows: Vec<Reading> = (10..40).map(Reading::new).collect();
    Ok(readings.put_all(&rows).once("file 1").ack(Ack::All).await?)
}

/// Creates the database, its tables and the users, and stores rows.
pub async fn write(client: &Client) -> Result<()> {
    client.create_db(DB).await?;
    client.create_table(readings("readings")).await?;
    let latest = Ttl { kind: TtlKind::Latest, abs: 0, lat: 5 };
    client.create_table(NewTable::new("notes").in_db(DB).partitions(1).ttl(latest)).await?;
    let aged = Ttl { kind: TtlKind::Absolute, abs: 60, lat: 0 };
    for name in ["aged", "dropped"] {
        let table = NewTable::new(name).in_db(DB).partitions(1).replicas(2).ttl(aged);
        client.create_table(table).await?;
        let table = client.table(DB, name).await?;
        table.put(&Note::new("stays", name)).at(LATER).await?;
        table.put(&Note::new("expires", name)).at(LONG_AGO).await?;
    }
    client.drop_table(DB, "dropped").await?;

    let readings = client.table(DB, "readings").await?;
    readings.put(&Reading::new(0)).await?;
    ensure!(!store_once(&readings).await?.existed);
    ensure!(readings.put_all([&Reading::new(0)]).if_absent().await?.existed);
    ensure!(readings.put_if_newest(None, &Reading::new(100).of("counter")).await?);
    let (old, new) = (Reading::new(100).of("counter"), Reading::new(101).of("counter"));
    ensure!(readings.put_if_newest(Some(&old), &new).await?);
    readings.delete("s3").until(LATER + 20).after(LATER + 10).await?;
    let notes = client.table(DB, "notes").await?;
    for n in 0..12 {
        notes.put(&Note::new("k", &n.to_string())).at(LATER + n).await?;
    }

    let admin = client.admin();
    let user = |name: &str, roles: &[(&str, &str)]| ChangeUserRequest {
        name: name.into(),
        create: true,
        roles: roles.iter().map(|(db, role)| ((*db).into(), (*role).into())).collect(),
        ..ChangeUserRequest::default()
    };
    let password = Some(ADMIN.1.to_owned());
    admin.change_user(ChangeUserRequest { password, ..user(ADMIN.0, &[("*", "admin")]) }).await?;
    admin.change_user(user("shop", &[(DB, "writer"), ("db1", "reader")])).await?;
    Ok(())
}

impl Reading {
    fn of(self, sensor: &str) -> Self {
        Self { sensor: sensor.into(), ..self }
    }
}

/// Returns all readings, ordered by time.
pub async fn rows(table: &TableHandle) -> Result<Vec<Reading>> {
    let mut rows: Vec<Reading> = table.rows().try_collect().await?;
    rows.sort_by_key(|row| row.at);
    Ok(rows)
}

/// Lists what format level 2 added, one fact per line.
pub async fn read(client: &Client) -> Result<String> {
    let mut lines = metadata(client).await?;
    let table = client.table(DB, "readings").await?;
    lines.extend(rows(&table).await?.iter().map(|row| format!("reading {row:?}")));
    let mut newest: Vec<Reading> = table.newest().try_collect().await?;
    newest.sort_by_key(|row| row.at);
    lines.extend(newest.iter().map(|row| format!("newest {} {}", row.sensor, row.at)));
    Ok(lines.join("\n") + "\n")
}

/// Lists the users and the dropped tables, which only the nameservers store.
pub async fn metadata(client: &Client) -> Result<Vec<String>> {
    let admin = client.admin();
    let mut lines = Vec::new();
    let access = admin.show_access().await?;
    lines.push(format!("login required: {}, tls required: {}", access.on, access.tls));
    for user in access.users {
        let mut roles: Vec<_> = user.roles.into_iter().collect();
        roles.sort();
        let tokens: Vec<String> =
            user.tokens.into_iter().map(|t| format!("{} until {}", t.name, t.until)).collect();
        lines.push(format!("user {} {roles:?} {} {tokens:?}", user.name, user.password));
    }
    for table in admin.show_dropped().await?.tables {
        let name = table.table.map(|table| format!("{}.{}", table.db, table.name));
        lines.push(format!("dropped {}", name.unwrap_or_default()));
    }
    Ok(lines)
}

/// Retries the idempotent write, continues the counter, and restores the dropped table.
pub async fn change(client: &Client) -> Result<()> {
    let readings = client.table(DB, "readings").await?;
    let before = rows(&readings).await?;
    store_once(&readings).await?;
    ensure!(rows(&readings).await? == before, "a retry has stored its rows again");

    let (old, new) = (Reading::new(101).of("counter"), Reading::new(102).of("counter"));
    ensure!(readings.put_if_newest(Some(&old), &new).await?, "the counter has another value");

    let name = TableName { db: DB.into(), name: "dropped".into(), ..TableName::default() };
    client.admin().undrop(name, "back").await?;
    let found: Option<Note> = client.table(DB, "back").await?.get("stays").await?;
    ensure!(found == Some(Note::new("stays", "dropped")), "the restored table has {found:?}");
    Ok(())
}

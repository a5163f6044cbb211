//! Queries the cluster for its format level, its tables, their defaults and its unique ID.

use std::time::{Duration, Instant};

use stela_client::Client;
use stela_proto::common as pb;
use stela_proto::nameserver::ShowTableReply;
use stela_types::code::{Code, Refusal};
use stela_types::defaults::TableDefaults;
use stela_types::level::Level;
use stela_types::quota::Quota;
use stela_types::route::murmur64;
use stela_types::schema::{Hidden, Table};

use crate::location::Error;

/// The setting that holds the backup schedule.
pub(crate) const SCHEDULE_SETTING: &str = "backup_schedule";

/// The format level from which tables record the history of their definition and dropped tables are backed up.
pub(crate) const TABLE_HISTORY_LEVEL: Level = Level(3);

/// The setting that holds the cluster's unique ID.
const CLUSTER_ID_SETTING: &str = "backup_id";
/// How long to wait for the nameservers to elect a leader.
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(6);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Returns the format level of the cluster. Fails below level 2, which backups require.
pub(crate) async fn format_level(client: &Client) -> Result<Level, Error> {
    let since = Instant::now();
    loop {
        let replies = client.admin().show_level().await;
        let levels = replies.iter().filter_map(|(_, reply)| Some(reply.as_ref().ok()?.level));
        match levels.max() {
            Some(level) if level >= 2 => return Ok(Level(level)),
            // The responding nameservers may not know a leader yet.
            level if since.elapsed() > NO_LEADER_TIMEOUT => {
                let text = match level {
                    Some(1..) => {
                        "backups need format level 2: it rises once every server has this version"
                    }
                    _ => "no nameserver leads: a majority of them must be up",
                };
                return Err(Error::Rejected(text.into()));
            }
            _ => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}

/// Returns the current definitions of the tables that match `db` and `name`, where `None` matches everything. The
/// result may be empty.
pub(crate) async fn tables(
    client: &Client,
    db: Option<&str>,
    name: Option<&str>,
) -> Result<Vec<Table>, Error> {
    let reply = client.admin().show_table(db.unwrap_or_default(), "", true).await;
    matching_definitions(reply, db, name)
}

/// Reports an empty selection as an error if a database or table was named explicitly.
pub(crate) fn reject_empty_selection(db: Option<&str>, name: Option<&str>) -> Result<(), Error> {
    let Some(db) = db else { return Ok(()) };
    let table = name.map_or(String::new(), |name| format!(" {name}"));
    let db = if db.is_empty() { String::new() } else { format!(" in database {db}") };
    Err(Error::Rejected(format!("there is no table{table}{db}")))
}

/// Returns the dropped tables that match `db` and `name` and can still be undropped.
pub(crate) async fn dropped_tables(
    client: &Client,
    db: Option<&str>,
    name: Option<&str>,
) -> Result<Vec<Table>, Error> {
    let mut tables = matching_definitions(client.admin().show_dropped().await, db, name)?;
    tables.retain(|table| matches!(table.hidden, Some(Hidden::Dropped(_))));
    Ok(tables)
}

fn matching_definitions(
    reply: Result<ShowTableReply, Refusal>,
    db: Option<&str>,
    name: Option<&str>,
) -> Result<Vec<Table>, Error> {
    let refused = |e: Refusal| Error::Rejected(format!("cannot list the tables: {}", e.text));
    let rows = reply.map_err(refused)?.tables.into_iter().filter_map(|row| row.table);
    let matching = rows.filter(|table| {
        db.is_none_or(|db| table.db == db) && name.is_none_or(|name| table.name == name)
    });

    let table =
        |table: pb::Table| Table::try_from(&table).map_err(|e| Error::Rejected(e.to_string()));
    matching.map(table).collect()
}

/// Returns the unique ID of the cluster, which exists once it has been backed up.
pub(crate) async fn identity(client: &Client) -> Option<String> {
    Some(client.admin().conf_get(CLUSTER_ID_SETTING).await.ok()?.rows.pop()?.value)
}

/// Returns the unique ID of the cluster, assigning one if this is its first backup.
pub(crate) async fn ensure_identity(client: &Client) -> Result<String, Refusal> {
    if let Some(id) = identity(client).await {
        return Ok(id);
    }

    // An ID that is derived from that of the bootstrap survives a rollback to before the first backup.
    let number = match client.cluster_id().as_str() {
        "" => rand::random(),
        bootstrap_id => murmur64(bootstrap_id.as_bytes(), 0),
    };

    // If several backups race, the cluster keeps the first ID, so read it back.
    let admin = client.admin();
    admin.conf_set(CLUSTER_ID_SETTING, &format!("{number:016x}")).await?;
    let id = admin.conf_get(CLUSTER_ID_SETTING).await?.rows.pop();
    id.map(|row| row.value).ok_or_else(|| Code::InvalidParameter.into())
}

/// Returns the quotas of all databases that the caller may read.
pub(crate) async fn quotas(client: &Client) -> Result<Vec<(String, Quota)>, Refusal> {
    let rows = client.admin().show_quotas().await?.quotas;
    Ok(rows.into_iter().filter_map(|row| Some((row.db, row.quota?.into()))).collect())
}

/// Returns the defaults of the databases that a backup covers, ordered by database. A single table has none.
pub(crate) async fn table_defaults(
    client: &Client,
    selected_db: Option<&str>,
    selected_table: Option<&str>,
) -> Result<Vec<(String, TableDefaults)>, Refusal> {
    if selected_table.is_some() {
        return Ok(Vec::new());
    }

    let mut reply = client.admin().show_db().await?;
    let mut saved = Vec::new();
    for db in reply.names {
        if selected_db.is_none_or(|selected| selected == db)
            && let Some(defaults) = reply.table_defaults.remove(&db)
        {
            saved.push((db, defaults.into()));
        }
    }
    Ok(saved)
}

//! What a backup needs to know of the cluster: its level, its tables and its identity.

use std::time::{Duration, Instant};

use stela_client::Client;
use stela_proto::common as pb;
use stela_proto::nameserver::ShowTableReply;
use stela_types::code::{Code, Refusal};
use stela_types::level::Level;
use stela_types::schema::{Hidden, Table};

use crate::place::Error;

/// The setting with the schedule of backups.
pub(crate) const SCHEDULE: &str = "backup_schedule";

/// From this level on, tables say how they were defined before, and dropped ones are saved.
pub(crate) const HISTORY: Level = Level(3);

/// The setting with the identity of a cluster.
const IDENTITY: &str = "backup_id";
/// How long a cluster may be without a leading nameserver.
const NO_LEADER_LIMIT: Duration = Duration::from_secs(6);
const AGAIN: Duration = Duration::from_millis(200);

/// The format level of the cluster. Backups need level 2.
pub(crate) async fn level(client: &Client) -> Result<Level, Error> {
    let since = Instant::now();
    loop {
        let answers = client.admin().show_level().await;
        let known = answers.iter().filter_map(|(_, answer)| Some(answer.as_ref().ok()?.level));
        match known.max() {
            Some(level) if level >= 2 => return Ok(Level(level)),
            // The one that answers may know no leader at the moment.
            level if since.elapsed() > NO_LEADER_LIMIT => {
                let text = match level {
                    Some(1..) => {
                        "backups need format level 2: it rises once every server has this version"
                    }
                    _ => "no nameserver leads: a majority of them must be up",
                };
                return Err(Error::Refused(text.into()));
            }
            _ => tokio::time::sleep(AGAIN).await,
        }
    }
}

/// The tables of a database, or one of them, as they are defined now. `None`: all. It may have none.
pub(crate) async fn tables(
    client: &Client,
    db: Option<&str>,
    name: Option<&str>,
) -> Result<Vec<Table>, Error> {
    let shown = client.admin().show_table(db.unwrap_or_default(), "", true).await;
    defined(shown, db, name)
}

/// Refuses a database or a table that is not there.
pub(crate) fn refuse_nothing(db: Option<&str>, name: Option<&str>) -> Result<(), Error> {
    let Some(db) = db else { return Ok(()) };
    let of = name.map_or(String::new(), |name| format!(" {name}"));
    let db = if db.is_empty() { String::new() } else { format!(" in database {db}") };
    Err(Error::Refused(format!("there is no table{of}{db}")))
}

/// The tables of a database, or one of them, that were dropped and can be brought back. `None`: all.
pub(crate) async fn dropped(
    client: &Client,
    db: Option<&str>,
    name: Option<&str>,
) -> Result<Vec<Table>, Error> {
    let mut tables = defined(client.admin().show_dropped().await, db, name)?;
    tables.retain(|table| matches!(table.hidden, Some(Hidden::Dropped(_))));
    Ok(tables)
}

fn defined(
    shown: Result<ShowTableReply, Refusal>,
    db: Option<&str>,
    name: Option<&str>,
) -> Result<Vec<Table>, Error> {
    let refused = |e: Refusal| Error::Refused(format!("the tables are not known: {}", e.text));
    let rows = shown.map_err(refused)?.tables.into_iter().filter_map(|row| row.table);
    let asked = rows.filter(|table| {
        db.is_none_or(|db| table.db == db) && name.is_none_or(|name| table.name == name)
    });
    let table =
        |table: pb::Table| Table::try_from(&table).map_err(|e| Error::Refused(e.to_string()));
    asked.map(table).collect()
}

/// The identity of a cluster, if it has backups.
pub(crate) async fn identity(client: &Client) -> Option<String> {
    Some(client.admin().conf_get(IDENTITY).await.ok()?.rows.pop()?.value)
}

/// The identity of a cluster, which it gets with its first backup.
pub(crate) async fn new_identity(client: &Client) -> Result<String, Refusal> {
    if let Some(id) = identity(client).await {
        return Ok(id);
    }
    // It keeps the first one.
    let admin = client.admin();
    admin.conf_set(IDENTITY, &format!("{:016x}", rand::random::<u64>())).await?;
    let id = admin.conf_get(IDENTITY).await?.rows.pop();
    id.map(|row| row.value).ok_or_else(|| Code::InvalidParameter.into())
}

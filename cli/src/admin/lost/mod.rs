//! `stela lost list|show|insert|remove`: manages the log tails that replicas saved to lost+found when they joined a
//! leader that lacked these entries.
//!
//! Invariant: only `remove` deletes a file. Rows are inserted through the normal write path, as new writes. A row that exists
//! with that key, time and value is not written again.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use stela_client::secure::{self, Channel};
use stela_client::{Client, ReadFrom, Row, TableHandle};
use stela_files::rate_quota::retry_rate_limited;
use stela_proto::nameserver::{ShowReplicationReply, TabletRow};
use stela_proto::tablet::tablet_client::TabletClient;
use stela_proto::tablet::{
    LostEntry, LostFile, LostListRequest, LostReadRequest, LostRemoveRequest, LostRow,
};
use stela_types::schema::Table as Definition;
use stela_types::{row, wire};
use tonic::Code;
use tonic::transport::Endpoint;

use super::{Cluster, block_on, confirm, with_prefix};
use crate::print::{Answer, Cell, Table};

/// The gRPC message size limit, which exceeds the size of any page.
const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// The subcommands.
#[derive(clap::Subcommand, Clone, Debug)]
pub(crate) enum Command {
    /// List the files of every reachable tablet
    #[command(after_help = "Example: stela lost list --nameservers 10.0.0.1:6527")]
    List {
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Show the rows of one file
    #[command(
        after_help = "Example: stela lost show 10.0.0.2:9527 3_1_7_101-120 --nameservers 10.0.0.1:6527"
    )]
    Show {
        /// The tablet that has the file
        endpoint: String,
        /// The file name, as shown by list
        name: String,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Reinsert the rows of one file into their table
    #[command(after_help = "\
A row that is in the table already, with that key, time and value, is skipped. Deletes in the file are reported but \
not applied. On a standby cluster, the rows are written to its primary. The file stays until `stela lost remove` deletes it.

Example: stela lost insert 10.0.0.2:9527 3_1_7_101-120 --nameservers 10.0.0.1:6527")]
    Insert {
        /// The tablet that has the file
        endpoint: String,
        /// The file name, as shown by list
        name: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Delete a file whose rows are no longer needed
    #[command(
        after_help = "Example: stela lost remove 10.0.0.2:9527 3_1_7_101-120 --nameservers 10.0.0.1:6527"
    )]
    Remove {
        /// The tablet that has the file
        endpoint: String,
        /// The file name, as shown by list
        name: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
}

/// Runs the subcommand.
///
/// # Errors
/// Returns an error that states the cause and the remedy.
pub(crate) fn run(command: Command) -> Result<ExitCode> {
    block_on(async {
        match command {
            Command::List { cluster } => list(&cluster).await,
            Command::Show { endpoint, name, cluster } => {
                let client = cluster.connect().await?;
                let tail = Tail::read(&client, &endpoint, &name).await?;
                cluster.print_answer(&tail.rows_answer())
            }
            Command::Insert { endpoint, name, yes, cluster } => {
                let client = cluster.connect().await?;
                let tail = Tail::read(&client, &endpoint, &name).await?;
                let table = tail.writable_table(&cluster, client).await?;
                let prompt = format!(
                    "{} rows of {name} are to be written into {}.{}.",
                    tail.rows().count(),
                    tail.table.db,
                    tail.table.name
                );
                if !confirm(&prompt, yes)? {
                    bail!("nothing was changed");
                }
                let mut answer = tail.insert(&table).await?;
                if !answer.failed {
                    let hint = format!(
                        "if the file is no longer needed: stela lost remove {endpoint} {name} --nameservers {}",
                        cluster.nameservers.join(",")
                    );
                    answer.parts.push(crate::print::AnswerPart::Line(hint));
                }
                cluster.print_answer(&answer)
            }
            Command::Remove { endpoint, name, yes, cluster } => {
                check_tablet(&cluster.connect().await?, &endpoint).await?;
                if !confirm(&format!("{name} at {endpoint} will be deleted permanently."), yes)? {
                    bail!("nothing was changed");
                }
                remove(&endpoint, &name).await?;
                cluster.print_answer(&Answer::done(format!("{name} is deleted")))
            }
        }
    })
}

/// Returns a client of a tablet, which connects on its first request.
pub(super) fn connect(endpoint: &str) -> Result<TabletClient<Channel>> {
    let address = Endpoint::from_shared(format!("http://{endpoint}"))
        .with_context(|| format!("'{endpoint}' is not host:port"))?;
    let address = address.connect_timeout(std::time::Duration::from_secs(2));
    Ok(TabletClient::new(secure::connect_lazy(&address))
        .max_decoding_message_size(MAX_MESSAGE_BYTES))
}

/// Checks that a tablet belongs to the cluster. In another cluster, the same table ID names another table.
async fn check_tablet(client: &Client, endpoint: &str) -> Result<()> {
    let tablets = client.admin().show_tablet().await.map_err(with_prefix("no tablets"))?;
    let is_known = |tablet: &TabletRow| tablet.endpoint == endpoint;
    ensure!(
        tablets.tablets.iter().any(is_known),
        "the cluster has no tablet {endpoint}; stela lost list shows which have files"
    );
    Ok(())
}

/// Returns the table definitions by id, and whether each table has been dropped.
async fn tables(client: &Client) -> Result<BTreeMap<u32, (Definition, bool)>> {
    let admin = client.admin();
    let dropped = admin.show_dropped().await.map_err(with_prefix("no tables"))?;
    let visible = admin.show_table("", "", true).await.map_err(with_prefix("no tables"))?;
    let rows = dropped
        .tables
        .iter()
        .map(|row| (row, true))
        .chain(visible.tables.iter().map(|row| (row, false)));
    let tables = rows.filter_map(|(row, is_dropped)| Some((row.table.as_ref()?, is_dropped)));
    tables.map(|(t, is_dropped)| Ok((t.tid, (Definition::try_from(t)?, is_dropped)))).collect()
}

async fn list(cluster: &Cluster) -> Result<ExitCode> {
    let client = cluster.connect().await?;
    let tables = tables(&client).await?;
    let tablets = client.admin().show_tablet().await.map_err(with_prefix("no tablets"))?.tablets;
    let mut answer = Answer::default();
    let mut output = Table::new(&[
        "endpoint", "name", "table", "pid", "epoch", "first", "last", "rows", "deletes", "bytes",
        "saved", "damage",
    ]);
    for tablet in tablets {
        match files(&tablet.endpoint).await {
            Ok(files) => {
                files.into_iter().for_each(|f| output.push(row(&tablet.endpoint, &tables, f)));
            }
            Err(reason) => {
                let text = format!("{} could not be queried: {reason:#}", tablet.endpoint);
                answer = answer.because(text);
                answer.failed = true;
            }
        }
    }
    for cause in &answer.causes {
        crate::eprint_error(cause);
    }
    answer.parts.push(crate::print::AnswerPart::Plain(output));
    cluster.print_answer(&answer)
}

async fn files(endpoint: &str) -> Result<Vec<LostFile>> {
    let (mut tablet, mut all) = (connect(endpoint)?, Vec::<LostFile>::new());
    loop {
        let after = all.last().map(|f| f.name.clone()).unwrap_or_default();
        let page = tablet.lost_list(LostListRequest { after, ..Default::default() }).await;
        let page = page.map_err(|e| anyhow::anyhow!("{}", e.message()))?.into_inner();
        wire::outcome(page.status.as_ref())?;
        let finished = page.finished || page.files.is_empty();
        all.extend(page.files);
        if finished {
            return Ok(all);
        }
    }
}

async fn remove(endpoint: &str, name: &str) -> Result<()> {
    let request = LostRemoveRequest { name: name.into() };
    let reply = connect(endpoint)?.lost_remove(request).await.map_err(|e| match e.code() {
        Code::Unimplemented => anyhow::anyhow!("{endpoint} has an older version: upgrade it first"),
        _ => anyhow::anyhow!("{endpoint} does not answer: {}", e.message()),
    })?;
    Ok(wire::outcome(reply.into_inner().status.as_ref())?)
}

fn row(endpoint: &str, tables: &BTreeMap<u32, (Definition, bool)>, file: LostFile) -> Vec<Cell> {
    let table = match tables.get(&file.tid) {
        Some((table, _)) => format!("{}.{}", table.db, table.name),
        None => format!("({} is gone)", file.tid),
    };
    vec![
        Cell::text(endpoint),
        Cell::text(file.name),
        Cell::text(table),
        Cell::number(file.pid),
        Cell::number(file.epoch),
        Cell::number(file.first),
        Cell::number(file.last),
        Cell::number(file.rows),
        Cell::number(file.deletes),
        Cell::bytes(file.bytes),
        Cell::timestamp(file.saved / 1000),
        Cell::text(file.damage),
    ]
}

/// A saved log tail and its table.
struct Tail {
    table: Definition,
    is_dropped: bool,
    entries: Vec<LostEntry>,
    /// The reason why the rest of the file is unreadable, or empty if the file is intact.
    damage: String,
}

impl Tail {
    async fn read(client: &Client, endpoint: &str, name: &str) -> Result<Self> {
        check_tablet(client, endpoint).await?;
        let (mut tablet, mut entries, mut at) = (connect(endpoint)?, Vec::new(), 0);
        let damage = loop {
            let request = LostReadRequest { name: name.into(), at };
            let page = tablet.lost_read(request).await;
            let page = page
                .map_err(|e| anyhow::anyhow!("{endpoint} does not answer: {}", e.message()))?
                .into_inner();
            wire::outcome(page.status.as_ref())?;
            entries.extend(page.entries);
            at = page.next;
            if at == 0 {
                break page.damage;
            }
        };
        let tid = name.split('_').next().and_then(|t| t.parse::<u32>().ok()).unwrap_or(0);
        let (table, is_dropped) = tables(client).await?.remove(&tid).with_context(|| {
            format!("table {tid} was dropped: its rows are only in the tablet's lost+found")
        })?;
        Ok(Self { table, is_dropped, entries, damage })
    }

    /// Opens the table into which the rows are inserted, with its client. A standby's rows go to its primary.
    async fn writable_table(
        &self,
        cluster: &Cluster,
        client: Client,
    ) -> Result<(Client, Arc<TableHandle>)> {
        let Definition { db, name, .. } = &self.table;
        ensure!(
            !self.is_dropped,
            "the file belongs to a table {db}.{name} that was dropped, or replaced after a failover: read the rows with stela lost show, and write those that you need"
        );
        let status = match client.admin().show_replication().await {
            Err(error) if error.code == stela_types::code::Code::LevelTooLow => {
                ShowReplicationReply::default()
            }
            status => status.map_err(with_prefix("cannot show the replication"))?,
        };
        let is_replicated = status.databases.is_empty() || status.databases.contains(db);
        let client = match status
            .clusters
            .into_iter()
            .find(|row| row.is_primary && !row.is_self && is_replicated)
        {
            Some(primary) => cluster.connect_to(&primary).await?,
            None => client,
        };
        let table = client.table(db, name).await.map_err(with_prefix("the table"))?;
        Ok((client, table))
    }

    fn rows(&self) -> impl Iterator<Item = (u64, &LostRow)> {
        self.entries.iter().flat_map(|e| e.rows.iter().map(|row| (e.offset, row)))
    }

    fn rows_answer(&self) -> Answer {
        let mut output = Table::new(&["offset", "index", "key", "ts", "value"]);
        for (offset, row) in self.rows() {
            for dimension in &row.dimensions {
                let index = self.table.indexes.get(dimension.index as usize);
                output.push(vec![
                    Cell::number(offset),
                    Cell::text(index.map_or("?", |i| i.name.as_str())),
                    Cell::text(String::from_utf8_lossy(&dimension.key)),
                    Cell::number(dimension.ts),
                    Cell::text(self.value(&row.value)),
                ]);
            }
        }
        self.with_notes(Answer::table(output))
    }

    fn value(&self, bytes: &[u8]) -> String {
        match row::decode(&self.table.columns, bytes) {
            Ok(values) if self.table.has_schema() => {
                values.iter().map(|v| v.text()).collect::<Vec<_>>().join(" ")
            }
            _ => String::from_utf8_lossy(bytes).into_owned(),
        }
    }

    /// Appends notes about skipped deletes and unreadable entries to the answer.
    fn with_notes(&self, mut answer: Answer) -> Answer {
        let deletes: usize = self.entries.iter().map(|e| e.deletes.len()).sum();
        if deletes > 0 {
            let text = format!("{deletes} deletes in the file are not applied");
            answer.parts.push(crate::print::AnswerPart::Line(text));
        }
        if !self.damage.is_empty() {
            let text = format!("the rest of the file is unreadable: {}", self.damage);
            answer.parts.push(crate::print::AnswerPart::Line(text));
            answer.failed = true;
        }
        answer
    }

    async fn insert(&self, (client, table): &(Client, Arc<TableHandle>)) -> Result<Answer> {
        let (mut written, mut existing) = (0, 0);
        // If the table replaces rows, an existing row is newer than the saved one and must be kept. Only the first
        // index is checked, because the other indexes follow it.
        let replaces = !table.schema().options.replace.is_nothing();
        for (offset, row) in self.rows() {
            let mut dimensions = row.dimensions.iter();
            let Some(first) = dimensions.find(|d| !replaces || d.index == table.first_index())
            else {
                continue;
            };
            let key = first.key.as_ref();
            let found = client
                .get(table, first.index, key, first.ts, ReadFrom::Leader)
                .await
                .map_err(with_prefix("the table cannot be read"))?;
            if found.is_some_and(|(ts, value)| ts == first.ts && (replaces || value == row.value)) {
                existing += 1;
                continue;
            }
            let dimensions = row.dimensions.iter().map(|d| (d.index, d.key.clone())).collect();
            let again = Row { time: first.ts, dimensions, value: row.value.clone() };
            retry_rate_limited(|| client.put(table, vec![again.clone()])).await.with_context(
                || format!("{written} rows are written; the row at offset {offset} failed"),
            )?;
            written += 1;
        }
        Ok(self.with_notes(Answer::done(format!(
            "{written} rows written, {existing} were there already"
        ))))
    }
}

//! `stela lost list`: finds the saved files of all tablets, and the tables to which they belong.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use futures::future::join_all;
use stela_client::Client;
use stela_proto::tablet::{LostFile, LostListRequest};
use stela_types::ids::{StreamId, TableId};
use stela_types::schema::Table as Definition;
use stela_types::wire;

use super::connect;
use crate::admin::{Cluster, with_prefix};
use crate::print::{Answer, AnswerPart, Cell, Table};

/// The tables of a cluster by ID, including dropped ones that have not been purged.
pub(super) struct Catalog(BTreeMap<u32, Definition>);

impl Catalog {
    pub(super) async fn read(client: &Client) -> Result<Self> {
        let admin = client.admin();
        let dropped = admin.show_dropped().await.map_err(with_prefix("no tables"))?;
        let visible = admin.show_table("", "", true).await.map_err(with_prefix("no tables"))?;

        let tables =
            dropped.tables.iter().chain(&visible.tables).filter_map(|row| row.table.as_ref());
        let by_id = tables.map(|table| Ok((table.tid, Definition::try_from(table)?)));
        by_id.collect::<Result<_>>().map(Self)
    }

    /// Returns the table from which a file was saved. After a loss of metadata, another table may have its ID.
    pub(super) fn table_of(&self, file: &LostFile) -> Option<&Definition> {
        let table = self.0.get(&file.tid)?;
        file.table.as_ref().is_none_or(|saved| saved.created == table.created).then_some(table)
    }

    /// Returns the name of the table from which a file was saved.
    pub(super) fn name_of(&self, file: &LostFile) -> String {
        match (self.table_of(file), &file.table) {
            (Some(table), _) => format!("{}.{}", table.db, table.name),
            (None, Some(saved)) => format!("{}.{}", saved.db, saved.name),
            (None, None) => format!("({} is gone)", file.tid),
        }
    }

    pub(super) fn visible_with_stream(&self, stream: StreamId) -> Option<&Definition> {
        self.0.values().find(|table| table.stream == Some(stream) && table.hidden.is_none())
    }
}

pub(super) async fn run(cluster: &Cluster) -> Result<ExitCode> {
    let client = cluster.connect().await?;
    let tables = Catalog::read(&client).await?;
    let tablets = client.admin().show_tablet().await.map_err(with_prefix("no tablets"))?.tablets;

    let mut answer = Answer::default();
    let mut output = Table::new(&[
        "endpoint", "name", "table", "pid", "epoch", "first", "last", "rows", "deletes", "bytes",
        "saved", "damage",
    ]);

    // The requests run concurrently, so that unreachable tablets cost the timeout only once.
    let timeout = cluster.request_timeout();
    let listings =
        join_all(tablets.iter().map(|tablet| files(&tablet.endpoint, None, timeout))).await;
    for (tablet, listing) in tablets.iter().zip(listings) {
        match listing {
            Ok(files) => {
                for file in files {
                    output.push(row(&tablet.endpoint, &tables, file));
                }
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

    // The JSON form of a failed answer consists only of its lines.
    if cluster.output == "json" {
        answer.parts.extend(answer.causes.iter().cloned().map(AnswerPart::Line));
    }
    answer.parts.push(AnswerPart::Plain(output));
    cluster.print_answer(&answer)
}

/// Lists the files of a tablet, or only those of one table.
pub(super) async fn files(
    endpoint: &str,
    tid: Option<TableId>,
    timeout: Duration,
) -> Result<Vec<LostFile>> {
    let tid = tid.map(|tid| tid.0);
    let mut tablet = connect(endpoint, timeout)?;

    let mut files = Vec::<LostFile>::new();
    loop {
        let after = files.last().map(|file| file.name.clone()).unwrap_or_default();
        let page =
            tablet.lost_list(LostListRequest { tid, pid: None, after, snapshots: true }).await;
        let page = page.map_err(|status| anyhow::anyhow!("{}", status.message()))?.into_inner();
        wire::outcome(page.status.as_ref())?;

        let finished = page.finished || page.files.is_empty();
        files.extend(page.files);
        if finished {
            return Ok(files);
        }
    }
}

fn row(endpoint: &str, tables: &Catalog, file: LostFile) -> Vec<Cell> {
    let table = tables.name_of(&file);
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
        Cell::size(file.bytes),
        Cell::timestamp(file.saved / 1000),
        Cell::text(file.damage),
    ]
}

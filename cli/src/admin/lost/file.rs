//! A file in a tablet's lost+found: its table, the files that were saved with it, and its pages.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use stela_client::Client;
use stela_client::secure::Channel;
use stela_proto::tablet::tablet_client::TabletClient;
use stela_proto::tablet::{LostEntry, LostFile, LostKind, LostReadRequest, LostRow};
use stela_tablet::directory::lost_found::SavedName;
use stela_types::schema::Table;
use stela_types::{row, wire};

use super::list::Catalog;
use super::saves::{Save, Saves};
use super::{check_tablet, connect};

/// An open file.
pub(super) struct SavedFile {
    pub listing: LostFile,
    /// The definition by which the rows are decoded. It has no schema if the real one is unknown.
    pub table: Table,
    /// Whether `table` is the real definition.
    pub is_defined: bool,
    /// The table in the tablet's cluster, unless it has been purged.
    pub current: Option<Table>,
    /// The file, and the tails that were saved together with it.
    pub save: Save,
    /// The saves of the table on all tablets.
    pub saves: Arc<Saves>,
    /// Whether the tails continue a snapshot that was saved with them.
    follows_snapshot: bool,
    timeout: Duration,
}

impl SavedFile {
    pub(super) async fn open(
        client: &Client,
        endpoint: &str,
        name: &str,
        timeout: Duration,
    ) -> Result<Self> {
        check_tablet(client, endpoint).await?;
        let not_found = || format!("there is no {name:?} in lost+found");
        let key = SavedName::parse(name).with_context(not_found)?.key();

        let saves = Arc::new(Saves::read(client, Some(key.tid), timeout).await?);
        if let Some((_, reason)) = saves.unreachable.iter().find(|(other, _)| other == endpoint) {
            bail!("{endpoint} does not answer: {reason}");
        }
        let listings = saves.listings_of(endpoint);
        let listing = listings.iter().find(|file| file.name == name).with_context(not_found)?;

        Self::new(&saves, &Catalog::read(client).await?, endpoint, listing, timeout)
    }

    /// Opens a file that `saves` lists.
    pub(super) fn new(
        saves: &Arc<Saves>,
        catalog: &Catalog,
        endpoint: &str,
        listing: &LostFile,
        timeout: Duration,
    ) -> Result<Self> {
        // A replica can receive rows with an added column before it learns of that column.
        let current = catalog.table_of(listing).cloned();
        let mut saved = listing.table.as_ref().map(Table::try_from).transpose()?;
        if let Some((saved, current)) = saved.as_mut().zip(current.as_ref())
            && current.columns.starts_with(&saved.columns)
        {
            saved.columns.clone_from(&current.columns);
        }
        let definition = saved.or_else(|| current.clone());

        let listings = saves.listings_of(endpoint);
        let mut snapshots = listings.iter().filter(|other| other.kind() == LostKind::Snapshot);
        let follows_snapshot =
            snapshots.any(|snapshot| snapshot.save_id != 0 && snapshot.save_id == listing.save_id);

        Ok(Self {
            listing: listing.clone(),
            is_defined: definition.is_some(),
            table: definition.unwrap_or_else(schemaless_table),
            current,
            save: Save::around(endpoint, listing, listings),
            saves: saves.clone(),
            follows_snapshot,
            timeout,
        })
    }

    /// Returns the file that has the last put before the histories diverged. If they diverged before a split, that is
    /// a file of an ancestor.
    pub(super) fn file_of_divergence(&self) -> &LostFile {
        let mut file = &self.listing;
        while file.shared_put.is_none()
            && let Some((parent, _)) = self.saves.parent_tail(file)
            && parent.pid < file.pid
        {
            file = parent;
        }
        file
    }

    pub(super) fn is_tail(&self) -> bool {
        self.listing.kind() == LostKind::Tail
    }

    pub(super) fn is_table_dropped(&self) -> bool {
        self.current.as_ref().is_none_or(|table| table.hidden.is_some())
    }

    /// Returns the last offset that the saved replica shared with its table, or `None` if the whole partition was
    /// saved.
    pub(super) fn divergence(&self) -> Option<u64> {
        if !self.is_tail() || self.follows_snapshot || self.is_table_dropped() {
            return None;
        }

        // A repair from another cluster saves the log from its start, however much of it both clusters have.
        let offset = self.save.first_file().first.saturating_sub(1);
        (offset > 0 || self.table.stream.is_none()).then_some(offset)
    }

    /// Starts reading this file.
    pub(super) fn pages(&self) -> Result<Pages<'_>> {
        self.pages_of(&self.save, &self.listing)
    }

    /// Starts reading a file of any save of the table.
    pub(super) fn pages_of<'a>(&'a self, save: &'a Save, listing: &LostFile) -> Result<Pages<'a>> {
        Ok(Pages {
            endpoint: &save.endpoint,
            tablet: connect(&save.endpoint, self.timeout)?,
            run_table: (listing.kind() == LostKind::Run).then_some(&self.table),
            request: Some(LostReadRequest { name: listing.name.clone(), ..Default::default() }),
            damage: String::new(),
        })
    }

    /// Returns the note about unreadable data.
    pub(super) fn damage_note(&self, damage: &str) -> String {
        let part = if self.is_tail() { "the rest" } else { "a part" };
        format!("{part} of the file is unreadable: {damage}")
    }
}

/// Reads a file page by page.
pub(super) struct Pages<'a> {
    endpoint: &'a str,
    tablet: TabletClient<Channel>,
    /// If the file is a run, the table from which the index of its rows is inferred.
    run_table: Option<&'a Table>,
    request: Option<LostReadRequest>,
    /// The reason why some of the file is unreadable, or empty if the pages so far were intact.
    pub damage: String,
}

impl Pages<'_> {
    pub(super) async fn next(&mut self) -> Result<Option<Vec<LostEntry>>> {
        let Some(request) = self.request.take() else { return Ok(None) };
        let endpoint = self.endpoint;
        let reply = self.tablet.lost_read(request.clone()).await;
        let reply =
            reply.map_err(|status| anyhow!("{endpoint} does not answer: {}", status.message()))?;
        let mut page = reply.into_inner();
        wire::outcome(page.status.as_ref())?;

        if page.next != 0 {
            self.request = Some(LostReadRequest { at: page.next, cursor: page.cursor, ..request });
        }
        if self.damage.is_empty() {
            self.damage = page.damage;
        }
        if let Some(table) = self.run_table {
            let rows = page.entries.iter_mut().flat_map(|entry| &mut entry.rows);
            for row in rows {
                infer_index(table, row);
            }
        }
        Ok(Some(page.entries))
    }
}

/// Returns the substitute for an unknown definition. It has no columns, so the values are read as opaque bytes.
fn schemaless_table() -> Table {
    Table::new("", 1, 1)
}

/// Infers the index of a row from a run, which does not record it without its manifest. An index matches if it derives
/// the saved key and time from the row's values.
fn infer_index(table: &Table, row: &mut LostRow) {
    let Ok(values) = row::decode(&table.columns, &row.value) else { return };
    for dimension in &mut row.dimensions {
        let matching = (0..).zip(&table.indexes).filter(|(_, index)| {
            table.key(index, &values) == dimension.key
                && table.time(index, &values).is_none_or(|ts| ts == dimension.ts)
        });

        // An index with a time column is preferred, because one without it matches any time.
        let best = matching.min_by_key(|(_, index)| index.ts.is_none());
        dimension.index = best.map_or(0, |(number, _)| number);
    }
}

//! The files on which a command works: all that a table has saved, or a single one.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use stela_client::Client;
use stela_proto::tablet::LostFile;

use super::file::SavedFile;
use super::list::Catalog;
use super::saves::{Saves, is_same_table};
use crate::admin::Cluster;

/// The arguments that select files.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct Selector {
    /// A table (db.table), for all of its files; or the tablet that has the file NAME
    pub endpoint: String,
    /// The name of a single file, as shown by list
    // Without any argument, the error names both, as in the released versions.
    #[arg(required_unless_present = "endpoint")]
    pub name: Option<String>,
}

/// The selected files.
pub(super) struct Selection {
    /// The files that together have each saved row of the selection. There is at least one.
    pub files: Vec<SavedFile>,
    /// Whether the files are those of a whole table.
    pub is_table: bool,
}

/// The files of one table on all tablets.
pub(super) struct SavedTable {
    saves: Arc<Saves>,
    catalog: Catalog,
    /// One of the files.
    sample: LostFile,
}

impl Selector {
    /// Returns the arguments as they were given.
    pub(super) fn text(&self) -> String {
        match &self.name {
            Some(name) => format!("{} {name}", self.endpoint),
            None => stela_doctor::quoting::quoted(&self.endpoint),
        }
    }

    pub(super) async fn open(&self, cluster: &Cluster, client: &Client) -> Result<Selection> {
        let timeout = cluster.request_timeout();
        let Some(name) = &self.name else {
            let table = SavedTable::find(client, &self.endpoint, timeout).await?;
            return Ok(Selection { files: table.distinct_files(timeout)?, is_table: true });
        };

        let file = SavedFile::open(client, &self.endpoint, name, timeout).await?;
        Ok(Selection { files: vec![file], is_table: false })
    }
}

impl Selection {
    /// Returns the number of deletes in the files.
    pub(super) fn deletes(&self) -> u64 {
        self.files.iter().map(|file| file.listing.deletes).sum()
    }

    /// Returns the file with the latest definition of the table, which can decode the rows of all files.
    pub(super) fn newest_definition(&self) -> &SavedFile {
        let width = |file: &&SavedFile| file.table.columns.len() + file.table.indexes.len();
        self.files.iter().max_by_key(width).unwrap_or(&self.files[0])
    }
}

impl SavedTable {
    /// Finds the files of a table by the name that `stela lost list` shows for it. Every tablet must answer, because it
    /// may have the latest entries.
    pub(super) async fn find(client: &Client, name: &str, timeout: Duration) -> Result<Self> {
        let saves = Saves::read(client, None, timeout).await?;
        if let Some((endpoint, reason)) = saves.unreachable.first() {
            bail!(
                "{endpoint} may have files of the table, but does not answer: {reason}; start it, or name a tablet and a file from stela lost list"
            );
        }

        // The list shows a table without a database as `.name`.
        let catalog = Catalog::read(client).await?;
        let has_name = |file: &&LostFile| {
            let listed = catalog.name_of(file);
            listed == name || listed.strip_prefix('.') == Some(name)
        };
        let mut files = saves.listings.iter().flat_map(|(_, listings)| listings).filter(has_name);

        let Some(sample) = files.next().cloned() else {
            bail!(
                "no tablet has a file of table {name}; stela lost list shows the tables that have"
            );
        };
        ensure!(
            files.all(|file| is_same_table(file, &sample)),
            "several tables named {name} have files: name a tablet and a file from stela lost list"
        );
        Ok(Self { saves: Arc::new(saves), catalog, sample })
    }

    /// Returns the tablet and the name of every file. A file precedes those that may delete its rows, so that the rest
    /// of an interrupted removal can still be inserted.
    pub(super) fn all_files(&self) -> Vec<(&str, &str)> {
        let mut files = Vec::new();
        for (endpoint, listings) in &self.saves.listings {
            let own = listings.iter().filter(|file| is_same_table(file, &self.sample));
            files.extend(own.map(|file| (endpoint.as_str(), file)));
        }

        files.sort_by_key(|(_, file)| (file.pid, file.last));
        files.into_iter().map(|(endpoint, file)| (endpoint, file.name.as_str())).collect()
    }

    /// Opens the files of one replica of each partition.
    fn distinct_files(&self, timeout: Duration) -> Result<Vec<SavedFile>> {
        let Self { saves, catalog, sample } = self;
        let mut files = Vec::new();
        for save in saves.distinct(|file| is_same_table(file, sample)) {
            for listing in save.files.iter().filter(|file| !saves.is_redundant_seed(file)) {
                files.push(SavedFile::new(saves, catalog, &save.endpoint, listing, timeout)?);
            }
        }
        Ok(files)
    }
}

//! Writes data directories in the format of OpenMLDB's tablets, for tests.
//!
//! * The directories contain only what [`survey`](stela_openmldb::survey) and [`rows`] read.
//! * All rows of a [`Writer`] go into its partition, under all indexes. Rows are not routed by key.

mod log;
mod text;
mod values;

use std::path::{Path, PathBuf};
use std::{fs, io};

use prost::Message as _;

use self::log::LogWriter;
use stela_openmldb::entry::{DELETE, Dimension, Entry};
use stela_openmldb::rows;
use stela_openmldb::rows::Value;
use stela_openmldb::survey::Table;
use stela_openmldb::survey::{Column, Index};

/// The compression of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotCompression {
    /// No compression.
    None,
    /// Compression with zlib.
    Zlib,
    /// Compression with Snappy.
    Snappy,
}

/// Returns a table definition for a [`Writer`].
#[must_use]
pub fn table(
    tid: u32,
    name: &str,
    columns: Vec<Column>,
    indexes: Vec<Index>,
    partitions: u32,
) -> Table {
    Table {
        db: "db".into(),
        name: name.into(),
        tid,
        first_columns: columns.len(),
        columns,
        defaults: Vec::new(),
        versions: Vec::new(),
        indexes,
        compressed: false,
        partitions,
        replicas: 1,
        unsupported: None,
        parts: Vec::new(),
        differences: Vec::new(),
    }
}

/// Writes the directory of one replica of a partition.
pub struct Writer {
    table: Table,
    pid: u32,
    dir: PathBuf,
    log: LogWriter,
    binlog_number: u32,
    last_index: u64,
    record: Vec<u8>,
}

impl Writer {
    /// Creates the directory `TID_PID` under `root`.
    ///
    /// # Errors
    /// Fails if the directory cannot be written.
    pub fn new(root: &Path, table: &Table, pid: u32) -> io::Result<Self> {
        let dir = root.join(format!("{}_{pid}", table.tid));
        fs::create_dir_all(dir.join("binlog"))?;
        fs::write(dir.join("table_meta.txt"), text::meta(table, pid))?;

        let log = LogWriter::new(&binlog_path(&dir, 0), SnapshotCompression::None)?;
        Ok(Self {
            table: table.clone(),
            pid,
            dir,
            log,
            binlog_number: 0,
            last_index: 0,
            record: Vec::new(),
        })
    }

    /// Puts a row with a value for each column.
    ///
    /// # Errors
    /// Fails if the row cannot be compressed or the binlog cannot be written.
    pub fn put(&mut self, time: u64, row: &[Value]) -> io::Result<()> {
        let live_indexes =
            self.table.indexes.iter().enumerate().filter(|(_, index)| !index.dropped);
        let dimensions = live_indexes.map(|(i, index)| Dimension {
            key: values::key(&self.table.columns, &index.columns, row).into(),
            index: i as u32,
        });

        let mut value = values::encode(&self.table.columns, row);
        if self.table.compressed {
            value = snap::raw::Encoder::new().compress_vec(&value).map_err(io::Error::other)?;
        }

        self.append(Entry {
            value: value.into(),
            time: Some(time),
            dimensions: dimensions.collect(),
            ..Entry::default()
        })
    }

    /// Deletes all rows with the given key from an index.
    ///
    /// # Errors
    /// Fails if the binlog cannot be written.
    pub fn delete(&mut self, index: u32, key: &[u8]) -> io::Result<()> {
        let dimensions = vec![Dimension { key: key.to_vec().into(), index }];
        self.append(Entry { dimensions, method: Some(DELETE), ..Entry::default() })
    }

    /// Appends an entry, which gets the next log index.
    ///
    /// # Errors
    /// Fails if the binlog cannot be written.
    pub fn append(&mut self, entry: Entry) -> io::Result<()> {
        self.last_index += 1;
        self.record.clear();
        let entry = Entry { term: 1, log_index: self.last_index, ..entry };
        entry.encode(&mut self.record).map_err(io::Error::other)?;
        self.log.append(&self.record)
    }

    /// Closes the current binlog and starts the next one.
    ///
    /// # Errors
    /// Fails if either binlog cannot be written.
    pub fn roll(&mut self) -> io::Result<()> {
        self.binlog_number += 1;
        let next =
            LogWriter::new(&binlog_path(&self.dir, self.binlog_number), SnapshotCompression::None)?;
        std::mem::replace(&mut self.log, next).close()
    }

    /// Writes a snapshot of all rows. The binlogs are kept.
    ///
    /// # Errors
    /// Fails if the binlog or the snapshot cannot be written.
    pub fn snapshot(&mut self, compression: SnapshotCompression) -> io::Result<()> {
        self.log.flush()?;

        let name = match compression {
            SnapshotCompression::None => "202601020304.sdb",
            SnapshotCompression::Zlib => "202601020304.sdb.zlib.zlib",
            SnapshotCompression::Snappy => "202601020304.sdb.snappy.snappy",
        };
        let dir = self.dir.join("snapshot");
        fs::create_dir_all(&dir)?;

        // The rows may come from a previous snapshot of the same name, so the new one is renamed afterwards.
        let mut snapshot = LogWriter::new(&dir.join(format!("{name}.tmp")), compression)?;
        let mut count = 0;
        for record in rows::live_entries(&self.table, &self.dir, self.pid) {
            snapshot.append(&record)?;
            count += 1;
        }
        snapshot.close()?;
        fs::rename(dir.join(format!("{name}.tmp")), dir.join(name))?;

        let last = self.last_index;
        fs::write(
            dir.join("MANIFEST"),
            format!("offset: {last}\nname: \"{name}\"\ncount: {count}\nterm: 1\n"),
        )
    }

    /// Flushes the buffered entries. As on a running tablet, the last binlog has no end marker.
    ///
    /// # Errors
    /// Fails if the binlog cannot be written.
    pub fn finish(mut self) -> io::Result<()> {
        self.log.flush()
    }
}

fn binlog_path(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("binlog/{number:08}.log"))
}

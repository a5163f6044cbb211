//! The storage engine: a log-structured merge (LSM) store for the rows of one replica.
//!
//! A [`Store`] maps each key of each index to its rows, newest first. The engine has no sockets, tasks or clock. Its
//! caller owns the log, decides which entries are committed, passes in the time, and schedules flushes and merges.
//!
//! # The life of a row
//!
//! 1. A put is validated and encoded as an [`entry`], which the caller appends to the log and replicates.
//! 2. The committed entry is applied. The [`memtable`] now holds the row's timestamp and points to its value in the
//!    log.
//! 3. A [`read`] captures a view under the caller's lock, and reads the values without that lock.
//! 4. A [`flush`] copies the row to an immutable sorted run. A [`snapshot`] lists the runs and replaces the earlier
//!    log.
//! 5. A deletion or [`expiry`] marks the row as dead, and a [`merge`] rewrites its run without it.
//!
//! After a restart, [`recovery`] opens the snapshot and applies the later entries again.
//!
//! # Terms
//!
//! * A *layer* is a run together with its *dead* rows: those that have been removed, but are still in its file.
//! * A row *counts as removed* once an expiry rule in the log selects it, even if this replica has not freed it yet.
//! * A *dimension* is the key and the timestamp under which a row is stored in one index.
//! * *Key order* is the order of the keys' hashes, and among equal hashes that of their bytes.
//! * The *position of a row* counts the rows of its key from the newest, which has position 0. The *position of a
//!   value*, which a row pointer holds, locates it in the log, in a full snapshot or in a run.
//!
//! # Example
//!
//! ```
//! # use std::{sync::Arc, time::Duration};
//! # use stela_proto::tablet::{Dimension, PutRequest, Row};
//! # use stela_shard::dedup::Dedup;
//! # use stela_storage::fs::Disk;
//! # use stela_storage::log::{BatchRecord, Kind, Log, NewRecord, Options};
//! # use stela_types::ids::{Epoch, Offset, PartitionKey};
//! # use stela_types::{code::Refusal, level::Level, schema::Table};
//! use stela_engine::snapshot::{Header, RunFile, Snapshot, files, manifest, new_run_id};
//! use stela_engine::{Store, format::Format, read::query::Get, read::row_cache::RowCache};
//!
//! # let log_dir = tempfile::tempdir()?;
//! # let snapshot_dir = tempfile::tempdir()?;
//! # let dir = snapshot_dir.path();
//! # let disk = Disk::real();
//! # let options = Options { segment_bytes: 1 << 20, spares: 1, mark_idle: false };
//! # let (log, _) = Log::open(disk.clone(), log_dir.path(), options, |error| panic!("{error}"))?;
//! # let now = 0;
//! # let partition = PartitionKey::new(1, 0);
//! # let offset = Offset(1);
//! # let epoch = Epoch(1);
//! # let append_to_log = |entry: &[u8]| {
//! #     let record = NewRecord { kind: Kind::Entry, partition, offset, epoch, commit_lag: 0, body: &[entry] };
//! #     log.append_within(&[BatchRecord::New(record)], Duration::ZERO).map(|batch| batch.positions[0])
//! # };
//! let table = Arc::new(Table::new("temperatures", 1, 1));
//! let mut store = Store::new(table.clone());
//!
//! // Apply: encode a put, append it to the log, and index it.
//! let dimensions = vec![Dimension { index: 0, key: "oslo".into() }];
//! let rows = vec![Row { time: 100, dimensions, value: "21.5".into() }];
//! let request = PutRequest { rows, ..Default::default() };
//! let entry = store.encode_put(&request, None, Format::Summed, now, Level::FIRST)?;
//! store.apply(&log, append_to_log(&entry)?, &entry)?;
//!
//! // Read: capture a view of the key, and get the row from it.
//! let cache = RowCache::new(1 << 20);
//! let get = |store: &Store| -> Result<_, Refusal> {
//!     Ok(store.view_key(0, b"oslo", now)?.get(&log, &Get::at(100), &cache, |_| Ok(()))?)
//! };
//! assert_eq!(get(&store)?, (100, "21.5".into()));
//!
//! // Flush: write a run, and then a manifest whose header describes the last entry.
//! store.trim_memtable_keys(&|| false)?;
//! let runs = store.flush(&log, Level::KNOWN, 0, &mut |fill| {
//!     let id = new_run_id();
//!     RunFile::write(&disk, &files::run(dir, id), id, &|_| Ok(()), fill)
//! })?;
//! # let mut dedup = Dedup::default();
//! # dedup.committed(offset);
//! # let dedup = dedup.to_snapshot();
//! # let epochs = [(epoch, offset)].into_iter().collect();
//! let header = Header { key: partition, offset, epoch, last_epoch: epoch, epochs, dedup, ..Default::default() };
//! let path = files::local(dir, &header);
//! manifest::stage(&disk, &path, &header, &runs)?.publish(&disk, &path)?;
//!
//! // Reopen: the row now comes from the run.
//! let reopened = Store::load(table, Arc::new(Snapshot::open(&disk, &path)?))?;
//! assert_eq!(get(&reopened)?, (100, "21.5".into()));
//! # log.close()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Operations
//!
//! | Operation | API |
//! |---|---|
//! | Open | [`Store::new`], [`Store::load`] |
//! | Configure | [`Store::set_table`], [`Store::set_expires`] |
//! | Encode a write | [`Store::encode_put`], [`Store::encode_delete`] |
//! | Apply an entry | [`Store::apply`]; under a lock, [`Store::apply_step`] and [`Store::take_pending_read`] |
//! | Get, scan, count | [`Store::view_for_get`], [`Store::view_key`] |
//! | Traverse, aggregate | [`Store::view_page`], [`Store::view_query`] |
//! | Free expired rows | [`Store::sweep_memtable`], [`Store::trim_runs`], [`Store::obsolete_runs`] |
//! | Flush | [`Store::trim_memtable_keys`], [`Store::flush`]; below format level 4, [`Store::save`] |
//! | Merge | [`merge::merge_runs`], [`merge::Splice`], [`Store::replace_manifest`] |
//! | Split | [`Store::key_space`], [`Store::unprepared_runs`], [`Store::narrow`], [`Store::into_seed`] |
//! | Measure | [`Store::records`], [`Store::keys`], [`Store::data_bytes`], [`Store::memory`], [`Store::disk`] |
//!
//! # Modules
//!
//! Each module uses only those that are listed before it.
//!
//! | Layer | Modules |
//! |---|---|
//! | Formats and rules | [`mod@format`], [`expiry`], [`entry`] |
//! | Data on disk and in memory | [`snapshot`], [`reaper`], [`memtable`] |
//! | The state of a replica | [`rows`], [`store`] |
//! | Requests | [`read`], [`mod@write`] |
//! | Maintenance | [`merge`], [`flush`], [`seed`], [`recovery`] |

pub mod entry;
pub mod expiry;
pub mod fixtures;
pub mod flush;
pub mod format;
pub mod memtable;
pub mod merge;
pub mod read;
pub mod reaper;
pub mod recovery;
pub mod rows;
pub mod seed;
pub mod snapshot;
pub mod store;
#[cfg(test)]
mod tests;
pub mod write;

pub use self::store::Store;

/// The target of every tracing event in this crate. It names the tablet, so that log filters such as
/// `stela_tablet=debug` also select the engine's events.
const LOG_TARGET: &str = "stela_tablet::engine";

//! Inspects the directory of a stopped tablet: lists every file and verifies every checksum, reading from disk instead
//! of the page cache.
//!
//! **Invariant**: nothing is modified. A directory that is in use is rejected, because files that are being written
//! look corrupt.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use stela_common::fs::{self, Disk};
use stela_common::log::{self, Position};
use stela_engine::snapshot::{RunFile, Snapshot, SnapshotFile, files as snapshots};
use stela_types::ids::{Offset, PartitionKey};

use super::files::{Files, Identity};
use super::lost_found::TailReadOutcome;

/// A file or directory that was found.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Item {
    /// The kind of item: `identity`, `fences`, `table`, `snapshot`, `run`, `log`, `segment`, `tail` or `part`.
    pub kind: &'static str,
    /// The path of the file or directory.
    pub path: PathBuf,
    /// The size in bytes; for a segment, the bytes in use.
    pub bytes: u64,
    /// A description of its content.
    pub detail: String,
    /// A description of the corruption, if any was found.
    pub damage: Option<String>,
}

struct Inspector {
    disk: Disk,
    files: Files,
    dir: PathBuf,
    items: Vec<Item>,
    /// Where the log begins, if it could be read.
    log_start: Position,
    /// The offset of each partition's first entry in the log.
    first_offsets: BTreeMap<PartitionKey, Offset>,
    /// The partitions that have records in the log. Each is removed once a readable snapshot of it is found.
    partitions_in_log: BTreeSet<PartitionKey>,
}

/// Inspects the directory of a tablet. The order of the items is always the same.
///
/// # Errors
/// Fails if `dir` is not a tablet's directory, is in use, or cannot be read.
pub fn inspect(dir: &Path) -> io::Result<Vec<Item>> {
    inspect_on(Disk::real(), dir)
}

/// Inspects the directory of a tablet on this disk.
///
/// # Errors
/// See [`inspect`].
pub fn inspect_on(disk: Disk, dir: &Path) -> io::Result<Vec<Item>> {
    let not_a_tablet = |problem: &str| {
        let text = format!("{} {problem}: name the --db_root_path of a tablet", dir.display());
        io::Error::new(io::ErrorKind::NotFound, text)
    };
    fs::check_accessible(dir).map_err(io::Error::other)?;
    if !dir.is_dir() {
        return Err(not_a_tablet("is not a directory"));
    }
    if !fs::exists(dir.join("TABLET")) && !fs::exists(dir.join("log")) {
        return Err(not_a_tablet("has no tablet in it"));
    }

    let _lock = fs::lock_dir(dir).map_err(io::Error::other)?;
    drop_from_cache(&disk, dir);
    let files = Files::new(disk.clone(), dir.to_owned());
    let mut inspector = Inspector {
        disk,
        files,
        dir: dir.to_owned(),
        items: Vec::new(),
        log_start: Position(0),
        first_offsets: BTreeMap::new(),
        partitions_in_log: BTreeSet::new(),
    };

    inspector.inspect_state_files();
    inspector.inspect_log();
    inspector.inspect_snapshots()?;
    inspector.inspect_tails_and_incoming()?;
    Ok(inspector.items)
}

/// Evicts all files under `dir` from the page cache, so that they are read from disk. Failures are only logged.
fn drop_from_cache(disk: &Disk, dir: &Path) {
    for path in fs::read_dir(dir).unwrap_or_default() {
        if path.is_dir() {
            drop_from_cache(disk, &path);
        } else if path.is_file()
            && let Err(error) = disk.open(&path).and_then(|file| file.drop_from_cache())
        {
            tracing::debug!(%error, path = %path.display(), "fadvise");
        }
    }
}

fn length(path: &Path) -> u64 {
    path.metadata().map_or(0, |metadata| metadata.len())
}

impl Inspector {
    fn add(&mut self, kind: &'static str, path: PathBuf, outcome: io::Result<String>) {
        let (detail, damage) = match outcome {
            Ok(detail) => (detail, None),
            Err(error) => (String::new(), Some(error.to_string())),
        };
        self.items.push(Item { kind, bytes: length(&path), path, detail, damage });
    }

    fn inspect_state_files(&mut self) {
        let identity = self.files.identity().and_then(|identity| {
            let identity = identity.ok_or_else(|| io::Error::other("it is missing"))?;
            let Identity { cluster, endpoint, format, .. } = identity;
            Ok(format!("cluster {cluster}, endpoint {endpoint}, format {format}"))
        });
        self.add("identity", self.dir.join("TABLET"), identity);

        let fences = self.files.fences().map(|fences| {
            let stop =
                if fences.unclean { "not stopped cleanly" } else { "stopped cleanly, or runs" };
            format!("{} runs known, orders up to {}, {stop}", fences.starts.len(), fences.decision)
        });
        self.add("fences", self.dir.join("fences"), fences);

        let tables = self.dir.join("tables");
        match self.files.tables() {
            Err(error) => self.add("table", tables, Err(error)),
            Ok(hosted_tables) => {
                for (tid, hosted) in hosted_tables {
                    let pids: Vec<String> = hosted.pids.iter().map(ToString::to_string).collect();
                    let table = &hosted.table;
                    let detail =
                        format!("{}.{}, partitions {}", table.db, table.name, pids.join(","));
                    self.add("table", tables.join(tid.to_string()), Ok(detail));
                }
            }
        }
    }

    fn inspect_log(&mut self) {
        let dir = self.files.log_dir();
        let report = match log::inspect(&self.disk, &dir) {
            Ok(report) => report,
            Err(error) => return self.add("log", dir, Err(io::Error::other(error.to_string()))),
        };

        // The snapshots are later checked against what the log still has.
        self.log_start = report.start;
        self.first_offsets = report.begins;
        let entries = report.ends.iter().filter(|(_, end)| end.offset > Offset(0));
        self.partitions_in_log = entries.map(|(key, _)| *key).collect();

        let torn = report.torn.map_or(String::new(), |torn| {
            format!(", a tail of {} bytes that was never synced", torn.bytes)
        });
        let stop = if report.clean { "stopped cleanly" } else { "not stopped cleanly" };
        let count = report.ends.len();
        let detail =
            format!("from {} to {}, {count} partitions, {stop}{torn}", report.start, report.end);
        self.add("log", dir.clone(), Ok(detail));

        for (path, used) in report.segments {
            self.items.push(Item {
                kind: "segment",
                path,
                bytes: used,
                detail: String::new(),
                damage: None,
            });
        }

        for corruption in report.corruption {
            let suspects: Vec<String> =
                corruption.suspects.iter().map(ToString::to_string).collect();
            let suspects = if suspects.is_empty() {
                "every partition is intact without them".to_owned()
            } else {
                format!("partitions that may lack something: {}", suspects.join(" "))
            };
            let text = format!(
                "{} bytes at {}: {}; {suspects}",
                corruption.bytes, corruption.at, corruption.reason
            );
            self.add("log", corruption.path, Err(io::Error::other(text)));
        }
    }

    /// Returns the paths of the runs that the manifests among `paths` list.
    fn listed_runs(&self, paths: &[PathBuf]) -> BTreeSet<PathBuf> {
        let mut listed = BTreeSet::new();
        for path in paths {
            if snapshots::is_run(path) || snapshots::is_merge_output(path) {
                continue;
            }
            let Ok(file) = SnapshotFile::open(&self.disk, path) else { continue };
            let Some(dir) = path.parent() else { continue };

            let runs = file.header().manifest.iter().flat_map(|manifest| manifest.runs());
            listed.extend(runs.map(|run| snapshots::run(dir, run.id)));
        }
        listed
    }

    fn inspect_snapshots(&mut self) -> io::Result<()> {
        for (key, paths) in snapshots::list(&self.files.snapshots())? {
            if let Some((replay_from, offset)) = self.inspect_partition_files(key, paths) {
                self.check_log_follows_snapshot(key, replay_from, offset);
            }
        }

        // A partition without a snapshot needs its entire log.
        for key in std::mem::take(&mut self.partitions_in_log) {
            let text = match self.first_offsets.get(&key) {
                Some(Offset(1)) => continue,
                Some(first) => format!(
                    "partition {key} has no snapshot, and the log has it from entry {first} on only"
                ),
                None => format!("partition {key} has no snapshot, and nothing of it is in the log"),
            };
            self.add("log", self.files.log_dir(), Err(io::Error::other(text)));
        }
        Ok(())
    }

    /// Inspects the snapshots and runs of a partition. Returns the replay position and the offset of its newest
    /// readable snapshot.
    fn inspect_partition_files(
        &mut self,
        key: PartitionKey,
        paths: Vec<PathBuf>,
    ) -> Option<(Position, Offset)> {
        let mut newest = None;
        let listed_runs = self.listed_runs(&paths);
        for path in paths {
            let is_temporary = path.extension().is_some_and(|extension| extension == "tmp");
            if is_temporary || snapshots::is_merge_output(&path) {
                self.add("part", path, Ok("in the making".into()));
                continue;
            }

            // An unreadable run is corrupt only if a manifest lists it.
            if snapshots::is_run(&path) {
                match describe_run(&self.disk, &path) {
                    Err(_) if !listed_runs.contains(&path) => {
                        self.add("part", path, Ok("of a flush that was interrupted".into()));
                    }
                    outcome => self.add("run", path, outcome),
                }
                continue;
            }

            let outcome = Snapshot::open(&self.disk, &path);
            if let Ok(snapshot) = &outcome {
                self.partitions_in_log.remove(&key);
                let header = snapshot.header();
                newest = newest.max(Some((header.replay_from, header.offset)));
            }
            self.add(
                "snapshot",
                path,
                outcome.and_then(|snapshot| describe_snapshot(&snapshot, key)),
            );
        }
        newest
    }

    /// Reports a gap between the snapshot at `offset`, which is replayed from `from`, and the partition's log.
    fn check_log_follows_snapshot(&mut self, key: PartitionKey, from: Position, offset: Offset) {
        // A partition that was idle after its snapshot does not need the log that has been trimmed since.
        let has_gap = self.first_offsets.get(&key).is_some_and(|first| *first > offset.next());
        let start = self.log_start;
        if from < start && has_gap {
            let text =
                format!("partition {key} needs the log from {from}, which begins at {start}");
            self.add("log", self.files.log_dir(), Err(io::Error::other(text)));
        }
    }

    fn inspect_tails_and_incoming(&mut self) -> io::Result<()> {
        for name in self.files.tails()? {
            let path = self.files.lost_and_found().join(name.to_string());
            let outcome = self.files.tail(name).and_then(|tail| {
                let (count, outcome) = tail.count(None);
                match outcome {
                    TailReadOutcome::Whole | TailReadOutcome::More(_) => {
                        Ok(format!("{} entries, {} rows", count.entries, count.rows))
                    }
                    TailReadOutcome::Damaged(reason) => Err(io::Error::other(reason)),
                }
            });
            self.add("tail", path, outcome);
        }

        let incoming = self.files.incoming_dir();
        if fs::exists(&incoming) {
            for path in fs::read_dir(&incoming)? {
                self.add("part", path, Ok("of a snapshot that arrives".into()));
            }
        }
        Ok(())
    }
}

fn describe_run(disk: &Disk, path: &Path) -> io::Result<String> {
    let file = RunFile::open(disk, path, 0)?;
    file.file().verify()?;

    let run = file.run();
    let times = run.times();
    Ok(format!(
        "{} rows, {} keys, times from {} to {}",
        run.rows(),
        run.keys(),
        times.start(),
        times.end()
    ))
}

fn describe_snapshot(snapshot: &Snapshot, key: PartitionKey) -> io::Result<String> {
    let header = snapshot.header();
    if header.key != key {
        return Err(io::Error::other(format!("it is of partition {}", header.key)));
    }

    let rows: u64 = header.indexes.iter().map(|index| index.rows).sum();
    let rows = rows + snapshot.runs().iter().map(|runs| runs.rows()).sum::<u64>();
    let offset = header.offset;
    let from = header.replay_from;
    Ok(format!("partition {key}, up to offset {offset}, {rows} index entries, log from {from}"))
}

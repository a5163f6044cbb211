//! Creates a log, or recovers one after a clean shutdown or a crash.
//!
//! **Invariant**: every record that is visible after [`Log::open`] is on disk, and no record that it discards can
//! reappear later.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::thread::{Builder, JoinHandle};

use parking_lot::Mutex;

use super::append::{self, Appender};
use super::ends::{End, Ends};
use super::files::{self, Files};
use super::recovery_plan::{self, CorruptRange, RecoveryPlan, TornTail};
use super::scan::{self, Scan};
use super::segment::{FoundHeader, HEADER, Header, Segment};
use super::segments::Segments;
use super::shared::Shared;
use super::spare::{Spare, Spares};
use super::sync::Syncer;
use super::{Log, LogId, OpenError, Options, Position};
use crate::fs::{self, Disk, SyncReason};
use stela_types::ids::PartitionKey;

/// The result of recovery.
#[derive(Clone, Debug, Default)]
pub struct Recovery {
    /// Whether the log is new or was shut down by [`Log::close`].
    pub clean: bool,
    /// The end of the log before it was opened. It is normally at least as high as any position that [`Log::synced`]
    /// has reported. If it is lower, the disk was restored from an older snapshot or has lost synced data.
    pub end: Position,
    /// Ranges that were synced and are now corrupt. A walk skips them.
    pub corruption: Vec<CorruptRange>,
    /// The torn tail that recovery truncated.
    pub torn: Option<TornTail>,
    /// The owner's checkpoint at the start of the log. It holds the state that the owner needs from purged records.
    pub checkpoint: Option<Vec<u8>>,
    /// The end of each partition, including those whose records were purged.
    pub ends: BTreeMap<PartitionKey, End>,
}

impl Log {
    /// Opens the log in `dir`, or creates it. If a sync fails, `on_fatal` is called once, on one of the log's threads.
    /// The synced position then never advances again, and the process should exit (H7).
    ///
    /// # Errors
    /// See [`OpenError`]. Except after an I/O error, nothing on disk has changed.
    pub fn open(
        disk: Disk,
        dir: &Path,
        options: Options,
        on_fatal: impl Fn(io::Error) + Send + Sync + 'static,
    ) -> Result<(Self, Recovery), OpenError> {
        options.check()?;
        fs::create_dir_all(&disk, dir).map_err(OpenError::io(dir))?;
        let mut files = files::list(dir).map_err(OpenError::io(dir))?;
        let (scan, plan) = scan_and_repair(&disk, dir, &mut files, options.segment_bytes)?;

        let next_number = plan.kept.last().map_or(0, |last| last.number + 1);
        let is_intact = plan.clean && plan.torn.is_none();
        let ready = recover_spares(&disk, &files, &scan, next_number, is_intact)?;
        let last_spare_id = files.spares.last_key_value().map_or(0, |(id, _)| *id);
        let spares =
            Spares::new(disk.clone(), dir, scan.length, options.spares, ready, last_spare_id);

        let LoadedLog { segments, appender, latest_checkpoint, recovery } = load(dir, &scan, plan)?;
        let active = appender.segment.clone();
        if active.file.is_sparse().map_err(OpenError::io(dir))? {
            spares.request_fill(active.number);
        }

        // The repair has made everything durable, so the log starts fully synced.
        let end = active.position(appender.next_byte);
        let (syncing, report) = Syncer::new(
            disk.clone(),
            dir.to_owned(),
            options.mark_idle,
            Box::new(on_fatal),
            active,
            end,
        );
        let shared = Arc::new(Shared {
            spares,
            disk,
            dir: dir.to_owned(),
            id: scan.id,
            length: scan.length,
            end: AtomicU64::new(end.0),
            segments: Segments::new(segments),
            append: Mutex::new(appender),
            append_lock_nanos: AtomicU64::new(0),
            syncing,
            checkpoint: Mutex::new(latest_checkpoint),
            purge: Mutex::default(),
        });

        let log = Self::new(shared.clone());
        let sync_shared = shared.clone();
        let sync = move || sync_shared.syncing.run(&sync_shared, &report);
        let fill = move || shared.spares.run(|number| shared.preallocate(number));

        // The log adopts the first thread even if the second fails to start, so that dropping the log joins it.
        let mut threads = Vec::new();
        let started = spawn_thread("log-sync", &mut threads, sync)
            .and_then(|()| spawn_thread("log-spares", &mut threads, fill));
        log.adopt_threads(threads);
        started.map_err(OpenError::io(dir))?;
        Ok((log, recovery))
    }
}

/// Scans the log and makes the outcome of its recovery durable. Creates the log first if it has no segments.
fn scan_and_repair(
    disk: &Disk,
    dir: &Path,
    files: &mut Files,
    segment_bytes: u64,
) -> Result<(Scan, RecoveryPlan), OpenError> {
    let is_new = files.segments.is_empty();
    if is_new {
        create(disk, dir, files, segment_bytes)?;
    }

    let mut scan = scan::scan(disk, dir, &files.segments)?;
    let mut plan = RecoveryPlan::new(dir, &mut scan)?;
    if is_new {
        // A new log has just been synced, so it needs no repair.
        plan.clean = true;
        plan.tail = scan.end;
    }

    super::repair::repair(disk, dir, &scan, &mut plan)?;
    if let Some(torn) = plan.torn {
        tracing::warn!(dir = %dir.display(), at = %torn.at, bytes = torn.bytes, "truncated a log tail that was never synced");
    }
    Ok((scan, plan))
}

/// The in-memory state of a repaired log.
struct LoadedLog {
    segments: BTreeMap<u64, Arc<Segment>>,
    appender: Appender,
    /// The checkpoint for new segments, until the owner sets another.
    latest_checkpoint: Option<Vec<u8>>,
    recovery: Recovery,
}

/// Loads the retained segments, and reopens the last one for appends.
fn load(dir: &Path, scan: &Scan, plan: RecoveryPlan) -> Result<LoadedLog, OpenError> {
    // The owner replays from the oldest checkpoint, whereas new segments carry the latest one forward.
    let mut openings = plan.kept.iter().filter_map(|scanned| scan.opening(scanned));
    let checkpoint = openings.next().and_then(|opening| opening.checkpoint);
    let latest_checkpoint =
        openings.next_back().and_then(|opening| opening.checkpoint).or_else(|| checkpoint.clone());

    let mut segments = BTreeMap::new();
    let mut active = None;
    for scanned in plan.kept {
        let holes = recovery_plan::holes(&plan.corruption, scanned.number, scan.length);
        let segment = Segment::new(scanned.number, scan.length, scanned.file, scanned.map);
        let segment = Arc::new(segment.with_holes(holes));
        segment.seal(scanned.end);
        active = Some((segment.clone(), scanned.end));
        segments.insert(scanned.number, segment);
    }
    let (segment, next_byte) =
        active.ok_or_else(|| OpenError::Unreadable { dir: dir.to_owned() })?;

    let end = segment.position(next_byte);
    let segment_refs: Vec<&Segment> = segments.values().map(Arc::as_ref).collect();
    let (mut ends, corruption) =
        recovery_plan::assess(dir, scan.length, &segment_refs, end, plan.corruption);
    let recovery = Recovery {
        clean: plan.clean,
        end: plan.end,
        corruption,
        torn: plan.torn,
        checkpoint,
        ends: ends.sorted(),
    };

    // Later segments must not record the ends of suspect partitions, because the next recovery would take that as
    // proof that they are intact (R30).
    for range in &recovery.corruption {
        ends.forget(&range.suspects);
    }

    segment.unseal();
    let appender =
        Appender { seed: scan.seed(segment.number), segment, next_byte, ends, closed: false };
    Ok(LoadedLog { segments, appender, latest_checkpoint, recovery })
}

fn spawn_thread(
    name: &str,
    threads: &mut Vec<JoinHandle<()>>,
    run: impl FnOnce() + Send + 'static,
) -> io::Result<()> {
    threads.push(Builder::new().name(name.to_owned()).spawn(run)?);
    Ok(())
}

/// Creates the first segment. It is renamed into place only after it is synced, so the creation of a log is atomic.
fn create(disk: &Disk, dir: &Path, files: &mut Files, length: u64) -> Result<(), OpenError> {
    for path in files.spares.values() {
        disk.remove_file(path).map_err(OpenError::io(path))?;
    }

    let id = LogId(rand::random());
    let number = 1; // position 0 is before everything
    let path = files::segment(dir, number);
    let temp_path =
        files::spare(dir, files.spares.last_key_value().map_or(0, |(name, _)| *name) + 1);
    files.spares.clear();

    let write = || {
        let bytes = append::initial_segment_bytes(id, length, number, &Ends::default(), None)
            .map_err(io::Error::other)?;
        let file = disk.create_new(&temp_path)?;
        file.write_at(&bytes, 0)?;
        file.set_len(length)?;
        file.sync(SyncReason::Recover)?;
        disk.rename(&temp_path, &path)?;
        disk.sync_dir(dir, SyncReason::Recover)
    };
    write().map_err(OpenError::io(&path))?;

    files.segments.insert(number, path);
    Ok(())
}

/// Returns the reusable spares and removes the others. After an unclean shutdown all are removed, because a power
/// failure can leave batches of the next segment under a spare's name, and they would become valid when the spare is
/// used.
fn recover_spares(
    disk: &Disk,
    files: &Files,
    scan: &Scan,
    next_number: u64,
    clean: bool,
) -> Result<Vec<Spare>, OpenError> {
    let mut ready = Vec::new();
    for path in files.spares.values() {
        let io_error = || OpenError::io(path);
        let file = disk.open_write(path).map_err(io_error())?;

        // A spare is safe to reuse only if its old contents cannot pass for those of a future segment.
        let mut page = vec![0; HEADER as usize];
        let has_full_length = file.len().map_err(io_error())? == scan.length;
        let is_stale = has_full_length
            && match file.read_at(&mut page, 0).map(|()| Header::decode(&page)) {
                Ok(FoundHeader::Valid(header)) => {
                    header.id == scan.id && header.number < next_number
                }
                Ok(FoundHeader::None) => true,
                Ok(FoundHeader::Newer(_)) | Err(_) => false,
            };

        if clean && is_stale {
            let filled = !file.is_sparse().map_err(io_error())?;
            ready.push(Spare { path: path.clone(), file, filled });
        } else {
            disk.remove_file(path).map_err(io_error())?;
        }
    }
    Ok(ready)
}

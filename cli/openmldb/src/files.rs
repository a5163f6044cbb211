//! The files of one replica of a partition.
//!
//! * `MANIFEST` is read before the binlogs are listed, and anything appended later is ignored. This gives a consistent
//!   view of a replica that a tablet is still writing to.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use crate::blocks::{BlockFormat, Ending, PLAIN_BLOCK_BYTES, RecordOrCorruption, RecordReader};
use crate::problem::{IrregularTail, LostRange, Problem};
use crate::record::Record;
use crate::text::{Message, TextError};

/// The size limit of a metadata file. It is enough for tables with thousands of columns and partitions.
const MAX_TEXT_FILE_BYTES: u64 = 4 << 20;
/// How much of the end of a file is read first in a search for its last entries.
const INITIAL_TAIL_BYTES: u64 = 16 * PLAIN_BLOCK_BYTES as u64;
/// The factor by which the tail grows if it does not reach back far enough.
const TAIL_GROWTH_FACTOR: u64 = 8;

/// Distinguishes entries that have the same log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryId {
    pub(crate) term: u64,
    pub(crate) fingerprint: u64,
}

/// The position of an entry in the log. Both fields are 0 for an empty log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogPosition {
    pub(crate) term: u64,
    pub(crate) log_index: u64,
}

/// A binlog or a snapshot.
#[derive(Clone, Debug)]
pub(crate) struct LogFile {
    pub(crate) path: PathBuf,
    pub(crate) form: BlockFormat,
    pub(crate) len: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ReplicaFiles {
    pub(crate) pid: u32,
    pub(crate) dir: PathBuf,
    pub(crate) manifest: Option<Manifest>,
    pub(crate) snapshot: Option<LogFile>,
    /// The binlogs, sorted by file number.
    pub(crate) binlogs: Vec<LogFile>,
    pub(crate) problems: Vec<Problem>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Manifest {
    /// The log index of the last entry that the snapshot covers.
    pub(crate) offset: u64,
    pub(crate) name: String,
    /// The number of records in the snapshot. It is not always accurate.
    pub(crate) count: u64,
    pub(crate) term: u64,
}

/// An error in reading `MANIFEST`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ManifestError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Text(#[from] TextError),
    #[error("it has no `offset`")]
    MissingOffset,
    #[error("it names no snapshot")]
    MissingName,
}

impl Manifest {
    /// Reads the file at `path`, or returns `None` if it does not exist.
    fn load(path: &Path) -> Result<Option<Self>, ManifestError> {
        read_text_file(path)?.map(|text| Self::parse(&text)).transpose()
    }

    pub(crate) fn parse(text: &[u8]) -> Result<Self, ManifestError> {
        let message = Message::parse(text)?;
        let name = message.text("name").filter(|name| !name.contains('/') && !name.is_empty());

        Ok(Self {
            offset: match message.word("offset") {
                Some(_) => message.number("offset")?,
                None => return Err(ManifestError::MissingOffset),
            },
            name: name.ok_or(ManifestError::MissingName)?,
            count: message.number("count")?,
            term: message.number("term")?,
        })
    }
}

impl LogFile {
    fn find(path: PathBuf, name: &str) -> io::Result<Self> {
        let len = fs::metadata(&path)?.len();
        Ok(Self { path, form: BlockFormat::from_file_name(name), len })
    }

    pub(crate) fn open(&self) -> io::Result<RecordReader> {
        RecordReader::open(&self.path, self.form, 0, self.len)
    }

    /// Returns the position of the last entry, reading only as much of the file's tail as necessary.
    fn last(&self) -> Option<LogPosition> {
        let mut tail = INITIAL_TAIL_BYTES;
        loop {
            let from = self.len.saturating_sub(tail);
            let records = RecordReader::open(&self.path, self.form, from, self.len).ok()?;
            let last = records.filter_map(position_of).last();
            if last.is_some() || from == 0 {
                return last;
            }
            tail *= TAIL_GROWTH_FACTOR;
        }
    }

    /// Returns the entry with this log index, searching from the end of the file.
    fn entry_at(&self, index: u64) -> Option<EntryId> {
        let mut tail = INITIAL_TAIL_BYTES;
        loop {
            let from = self.len.saturating_sub(tail);
            let records = RecordReader::open(&self.path, self.form, from, self.len).ok()?;
            let mut entries = records.filter_map(identify_entry).peekable();
            if from == 0 || entries.peek().is_some_and(|(first, _)| *first <= index) {
                let (log_index, id) = entries.find(|(log_index, _)| *log_index >= index)?;
                return (log_index == index).then_some(id);
            }
            tail *= TAIL_GROWTH_FACTOR;
        }
    }

    fn first(&self) -> Option<LogPosition> {
        self.open().ok()?.find_map(position_of)
    }
}

/// Returns the log index and the id of a record, or `None` if it is not a valid entry.
fn identify_entry(item: RecordOrCorruption) -> Option<(u64, EntryId)> {
    let RecordOrCorruption::Record(bytes) = item else { return None };
    let record = Record::parse(&bytes)?;
    Some((record.log_index, EntryId { term: record.term, fingerprint: record.fingerprint() }))
}

/// Returns the position of a record, or `None` if it is not a valid entry.
fn position_of(item: RecordOrCorruption) -> Option<LogPosition> {
    let RecordOrCorruption::Record(bytes) = item else { return None };
    Record::parse(&bytes)
        .map(|record| LogPosition { term: record.term, log_index: record.log_index })
}

impl ReplicaFiles {
    pub(crate) fn find(dir: &Path, pid: u32) -> Self {
        let mut files = Self { pid, dir: dir.into(), ..Self::default() };
        let path = dir.join("snapshot/MANIFEST");
        match Manifest::load(&path) {
            Ok(manifest) => files.manifest = manifest,
            Err(error) => {
                let reason = error.to_string();
                let lost = LostRange { first: 1, last: None };
                files.problems.push(Problem::NoSnapshot { pid, file: path, why: reason, lost });
            }
        }

        if let Some(manifest) = &files.manifest {
            let path = dir.join("snapshot").join(&manifest.name);
            match LogFile::find(path.clone(), &manifest.name) {
                Ok(snapshot) => files.snapshot = Some(snapshot),
                Err(error) => {
                    let lost = LostRange::new(1, manifest.offset);
                    let reason = error.to_string();
                    files.problems.push(Problem::NoSnapshot { pid, file: path, why: reason, lost });
                }
            }
        }

        files.find_binlogs();
        files
    }

    fn find_binlogs(&mut self) {
        let dir = self.dir.join("binlog");
        let mut binlogs = Vec::new();
        let listed = fs::read_dir(&dir).and_then(|entries| {
            for entry in entries {
                let path = entry?.path();
                let name = path.file_name().and_then(|name| name.to_str());
                // Sort numerically, because the names may differ in length.
                let number = name.and_then(|name| name.strip_suffix(".log")?.parse::<u64>().ok());
                if let Some(number) = number {
                    binlogs.push((number, LogFile::find(path, ".log")?));
                }
            }
            Ok(())
        });

        binlogs.sort_by_key(|(number, _)| *number);
        self.binlogs = binlogs.into_iter().map(|(_, file)| file).collect();

        // A tablet creates the first binlog with the first entry, and a copied directory may lack empty folders.
        if let Err(error) = listed
            && error.kind() != io::ErrorKind::NotFound
        {
            let reason = error.to_string();
            let lost = LostRange { first: self.snapshot_offset() + 1, last: None };
            self.problems.push(Problem::Log { pid: self.pid, file: dir, why: reason, lost });
        }
    }

    /// Returns the log index of the last entry that the snapshot covers, or 0 without a snapshot.
    pub(crate) fn snapshot_offset(&self) -> u64 {
        match &self.manifest {
            Some(manifest) if self.snapshot.is_some() => manifest.offset,
            _ => 0,
        }
    }

    /// Returns the position of the last entry.
    pub(crate) fn last(&self) -> LogPosition {
        let binlog = self.binlogs.iter().rev().find_map(LogFile::last);
        let covered = self.manifest.as_ref().map_or_else(LogPosition::default, |manifest| {
            LogPosition { term: manifest.term, log_index: manifest.offset }
        });
        binlog.filter(|last| last.log_index > covered.log_index).unwrap_or(covered)
    }

    /// Returns the entry with this log index, if a binlog or the snapshot still has it.
    pub(crate) fn entry_at(&self, index: u64) -> Option<EntryId> {
        let begins_before =
            |file: &&LogFile| file.first().is_some_and(|first| first.log_index <= index);
        let binlog = self.binlogs.iter().rev().find(begins_before);
        let snapshot = self.snapshot.as_ref().filter(|_| index <= self.snapshot_offset());
        binlog.into_iter().chain(snapshot).find_map(|file| file.entry_at(index))
    }

    /// Describes an irregular end of the binlog. A tablet that was killed or has just started leaves such an end, but
    /// so does an interrupted copy, and the files do not show which happened.
    pub(crate) fn irregular_tail(&self) -> Option<IrregularTail> {
        let Some(file) = self.binlogs.last() else {
            let dir = self.dir.join("binlog");
            // A tablet always creates the folder, so only copying can have dropped it, perhaps because it was empty.
            let has_rows = self.manifest.is_some();
            let exists = dir.is_dir();
            let description = if exists { "has no files" } else { "is missing" };
            let text = format!("{} {description}", dir.display());
            let is_torn = has_rows && !exists;
            return (has_rows || !exists).then_some(IrregularTail { text, is_torn });
        };

        // The reader knows how the file ends only once it has consumed the last blocks.
        let from = file.len.saturating_sub(INITIAL_TAIL_BYTES);
        let mut records = RecordReader::open(&file.path, file.form, from, file.len).ok()?;
        while records.next().is_some() {}
        let ending = records.ending()?;

        let description = match ending {
            Ending::EndMarker => "is closed, and no later binlog follows",
            Ending::Torn => "ends in the middle of an entry, which is left out",
            Ending::Open
                if file.len == 0 && self.binlogs.len() == 1 && self.snapshot_offset() > 0 =>
            {
                "is empty"
            }
            Ending::Open => return None,
        };

        let text = format!("{} {description}", file.path.display());
        Some(IrregularTail { text, is_torn: matches!(ending, Ending::Torn) })
    }

    /// Checks for a gap between the snapshot and the binlog, which needs no full scan.
    pub(crate) fn find_gap(&self) -> Option<Problem> {
        let first = self.binlogs.iter().find_map(LogFile::first)?.log_index;
        let offset = self.snapshot_offset();
        (first > offset + 1).then(|| Problem::Gap {
            pid: self.pid,
            dir: self.dir.clone(),
            lost: LostRange::new(offset + 1, first - 1),
        })
    }
}

/// Reads a metadata file, or returns `None` if it does not exist.
pub(crate) fn read_text_file(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let mut text = Vec::new();
    match File::open(path)
        .and_then(|file| file.take(MAX_TEXT_FILE_BYTES + 1).read_to_end(&mut text))
    {
        Ok(_) if text.len() as u64 > MAX_TEXT_FILE_BYTES => {
            Err(io::Error::new(io::ErrorKind::FileTooLarge, "the file is too large"))
        }
        Ok(_) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

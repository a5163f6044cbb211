//! The file names in a log's directory: `<number>.seg` for segments, and `<n>.spare` for future ones.
//!
//! Other files are ignored.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use crate::fs;

/// Segment numbers are limited so that a position fits into 64 bits.
const MAX_SEGMENT_NUMBER: u64 = u32::MAX as u64;
const SEGMENT_EXTENSION: &str = "seg";
const SPARE_EXTENSION: &str = "spare";

pub(super) fn segment(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016}.{SEGMENT_EXTENSION}"))
}

pub(super) fn spare(dir: &Path, spare_id: u64) -> PathBuf {
    dir.join(format!("{spare_id:016}.{SPARE_EXTENSION}"))
}

/// The files in a log's directory.
#[derive(Debug, Default)]
pub(super) struct Files {
    pub(super) segments: BTreeMap<u64, PathBuf>,
    pub(super) spares: BTreeMap<u64, PathBuf>,
}

pub(super) fn list(dir: &Path) -> io::Result<Files> {
    let mut files = Files::default();
    for path in fs::read_dir(dir)? {
        let Some(number) = parse_number(&path) else { continue };
        match path.extension().and_then(|extension| extension.to_str()) {
            Some(SEGMENT_EXTENSION) => files.segments.insert(number, path),
            Some(SPARE_EXTENSION) => files.spares.insert(number, path),
            _ => None,
        };
    }
    Ok(files)
}

/// Returns the number in a file name, or `None` if the log would not have chosen that name.
fn parse_number(path: &Path) -> Option<u64> {
    let stem = path.file_stem()?.to_str()?;
    let number = stem.parse().ok()?;
    (stem.len() == 16 && number <= MAX_SEGMENT_NUMBER).then_some(number)
}

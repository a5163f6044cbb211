//! Golden files: data that a released version stored or sent. Tests check that later versions read and write it
//! unchanged.
//!
//! ```text
//! released/level-N/<file>      each line: name, space, bytes; non-printable bytes are \xNN, a backslash is \\
//! released/interface/<file>    the commands, flags, messages and responses of the last release
//! ```
//!
//! A level's files belong to the release that first wrote that level, and never change afterwards. Each release replaces
//! the interface (`docs/internals/compatibility.md`).
//! With `STELA_GOLDEN=write` in the environment, a test creates missing files; existing ones are never overwritten.
#![allow(clippy::disallowed_methods, reason = "these files are not part of any crash test")]

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::fs;
use std::path::{Path, PathBuf};

/// A line of `tests/released/releases.txt`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Release {
    /// The highest format level that the release writes.
    pub level: u32,
    /// The abbreviated commit from which the release is built.
    pub commit: String,
}

/// Returns all releases, oldest first.
///
/// # Panics
/// Panics if the list is missing, empty or malformed.
#[must_use]
pub fn releases() -> Vec<Release> {
    let path = path("releases.txt");
    let list = fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let parse = |line: &str| {
        let [level, _version, commit] = line.split(' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        Some(Release { level: level.parse().ok()?, commit: commit.to_owned() })
    };
    let release = |line| {
        parse(line).unwrap_or_else(|| panic!("releases.txt: '{line}' is not LEVEL VERSION COMMIT"))
    };
    let releases: Vec<_> = list.lines().filter(|l| !l.starts_with('#')).map(release).collect();
    assert!(!releases.is_empty(), "releases.txt lists no release: restore the file");
    releases
}

/// Returns the format levels that releases have written, lowest first.
#[must_use]
pub fn levels() -> Vec<u32> {
    let mut levels: Vec<u32> = releases().iter().map(|release| release.level).collect();
    levels.dedup();
    levels
}

/// Returns the path of a golden file.
#[must_use]
pub fn path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(file)
}

/// Reads a golden file. If it is missing and `STELA_GOLDEN=write` is set, it is first created with the result of
/// `text`.
///
/// # Panics
/// Panics if the file is missing and may not be created.
#[track_caller]
#[must_use]
pub fn text(file: &str, text: impl FnOnce() -> String) -> String {
    let path = path(file);
    if !path.exists() {
        assert!(is_recording(), "{file} is missing: tests/released/freeze records it");
        write(&path, &text());
    }
    fs::read_to_string(&path).unwrap_or_else(|e| panic!("{file}: {e}"))
}

/// Checks the round trip of the values under `kind` in the file of each released level. The values must decode to
/// exactly the samples of that level, and encode back to the same bytes.
///
/// # Panics
/// Panics if a value is missing, has no sample, or does not survive the round trip.
#[track_caller]
pub fn assert_golden_round_trip<T: PartialEq + Debug, E: Display>(
    file: &str,
    kind: &str,
    samples: impl Fn(u32) -> Vec<(String, T)>,
    write: impl Fn(&T) -> Vec<u8>,
    read: impl Fn(&[u8]) -> Result<T, E>,
) {
    for level in levels() {
        let (file, samples) = (format!("level-{level}/{file}"), samples(level));
        if samples.is_empty() && !path(&file).exists() {
            continue;
        }
        let name = |name: &str| format!("{kind}::{name}");
        let record = || samples.iter().map(|(n, value)| line(&name(n), &write(value))).collect();
        let mut recorded = read_section(&file, kind, record);
        for (sample, expected) in &samples {
            let name = name(sample);
            let bytes = recorded.remove(&name).unwrap_or_else(|| panic!("{file} has no {name}"));
            let found = read(&bytes).unwrap_or_else(|e| panic!("{file}: {name}: {e}"));
            assert_eq!(found, *expected, "{file}: {name} decodes to a different value");
            let (encoded, bytes) = (escape_bytes(&write(&found)), escape_bytes(&bytes));
            assert_eq!(encoded, bytes, "{file}: {name} encodes to different bytes");
        }
        assert!(recorded.is_empty(), "{file}: no sample for {:?}", recorded.keys());
    }
}

/// Restricts `samples` to the levels from `first` on, for data that was introduced in that level.
pub fn since_level<T>(
    first: u32,
    samples: impl Fn(u32) -> Vec<(String, T)>,
) -> impl Fn(u32) -> Vec<(String, T)> {
    move |level| if level >= first { samples(level) } else { Vec::new() }
}

/// Returns the bytes of all lines whose names start with `kind`, by name. If the file has no such lines, they are
/// recorded from `record`.
#[track_caller]
fn read_section(
    file: &str,
    kind: &str,
    record: impl FnOnce() -> String,
) -> BTreeMap<String, Vec<u8>> {
    let mut contents = text(file, String::new);
    let is_in_section =
        |line: &&str| line.strip_prefix(kind).is_some_and(|rest| rest.starts_with("::"));
    if !contents.lines().any(|line| is_in_section(&line)) {
        let record = record();
        if !record.is_empty() {
            assert!(is_recording(), "{file} has no {kind}: tests/released/freeze records it");
            contents += &record;
            write(&path(file), &contents);
        }
    }
    let parsed = contents.lines().filter(is_in_section).map(|line| {
        let (name, bytes) = line.split_once(' ').unwrap_or((line, ""));
        let bytes = unescape_bytes(bytes)
            .unwrap_or_else(|| panic!("{file}: {name} has an invalid escape sequence"));
        (name.to_owned(), bytes)
    });
    parsed.collect()
}

/// Returns whether missing golden files are recorded (`STELA_GOLDEN=write`).
#[must_use]
pub fn is_recording() -> bool {
    std::env::var("STELA_GOLDEN").is_ok_and(|v| v == "write")
}

fn write(path: &Path, text: &str) {
    let dir = path.parent().unwrap_or(path);
    let result = fs::create_dir_all(dir).and_then(|()| fs::write(path, text.as_bytes()));
    result.unwrap_or_else(|e| panic!("{}: {e}", path.display()));
}

/// Formats one line of a golden file.
#[must_use]
pub fn line(name: &str, bytes: &[u8]) -> String {
    format!("{name} {}\n", escape_bytes(bytes))
}

fn escape_bytes(bytes: &[u8]) -> String {
    let escape = |byte: &u8| match byte {
        b'\\' => r"\\".to_owned(),
        b' '..=b'~' => char::from(*byte).to_string(),
        other => format!("\\x{other:02x}"),
    };
    bytes.iter().map(escape).collect()
}

/// Decodes the escaped bytes of a line. Returns `None` if an escape sequence is invalid.
#[must_use]
pub fn unescape_bytes(text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((first, tail)) = rest.split_first() {
        rest = tail;
        bytes.push(match (first, tail) {
            (b'\\', [b'\\', tail @ ..]) => {
                rest = tail;
                b'\\'
            }
            (b'\\', [b'x', high, low, tail @ ..]) => {
                rest = tail;
                u8::from_str_radix(std::str::from_utf8(&[*high, *low]).ok()?, 16).ok()?
            }
            (b'\\', _) => return None,
            (byte, _) => *byte,
        });
    }
    Some(bytes)
}

/// The variants of an enum, each with the level that introduced it. See [`variants!`](crate::variants).
pub struct Variants<T> {
    /// The name of the enum.
    pub kind: &'static str,
    /// The level and the name of each variant.
    pub all: &'static [(u32, &'static str)],
    /// Returns the name of a value's variant.
    pub of: fn(&T) -> &'static str,
}

impl<T> Variants<T> {
    /// Selects the samples whose variants exist at `level`, and names each after its variant. A note distinguishes
    /// several samples of one variant.
    ///
    /// # Panics
    /// Panics if a variant of the level has no sample.
    #[track_caller]
    #[must_use]
    pub fn named_samples(&self, level: u32, samples: Vec<(&str, T)>) -> Vec<(String, T)> {
        let all: Vec<&str> = self.up_to(level).collect();
        let missing = |name: &&&str| !samples.iter().any(|(_, sample)| (self.of)(sample) == **name);
        let missing: Vec<&&str> = all.iter().filter(missing).collect();
        assert!(missing.is_empty(), "no sample of {} {missing:?}", self.kind);
        let name = |(note, sample): (&str, T)| {
            let variant = (self.of)(&sample);
            let name = if note.is_empty() { variant.into() } else { format!("{variant}.{note}") };
            all.contains(&variant).then_some((name, sample))
        };
        samples.into_iter().filter_map(name).collect()
    }

    /// Returns the names of the variants that exist at `level`.
    pub fn up_to(&self, level: u32) -> impl Iterator<Item = &'static str> {
        self.all.iter().filter(move |(introduced, _)| *introduced <= level).map(|(_, name)| *name)
    }
}

/// Lists every variant of an enum with its level. There is no wildcard: a new variant does not compile until it is
/// listed, under a level that no release has written yet.
///
/// In `variants!(Command { 1: Bootstrap=Found TakeOver; 2: SetLevel;
/// })`, the variant `Bootstrap` is stored under the name `Found`.
#[macro_export]
macro_rules! variants {
    (@stored $variant:ident) => { stringify!($variant) };
    (@stored $variant:ident $stored:ident) => { stringify!($stored) };
    ($kind:ident $(= $stored_kind:ident)? { $($level:literal: $($variant:ident $(= $stored:ident)?)+;)+ }) => {
        $crate::Variants::<$kind> {
            kind: $crate::variants!(@stored $kind $($stored_kind)?),
            all: &[$($(($level, $crate::variants!(@stored $variant $($stored)?)),)+)+],
            of: |it| match it { $($($kind::$variant { .. } => $crate::variants!(@stored $variant $($stored)?),)+)+ },
        }
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaping_round_trips_all_bytes() {
        let bytes: Vec<u8> = (0..=255).chain(*br"\x41\\").collect();
        let text = escape_bytes(&bytes);
        assert!(text.bytes().all(|b| b.is_ascii_graphic() || b == b' '));
        assert_eq!(unescape_bytes(&text), Some(bytes));
        assert_eq!([r"\x4", r"\", r"\y", r"\xzz"].map(unescape_bytes), [None, None, None, None]);
    }
}

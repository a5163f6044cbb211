//! Golden files: data that a released version stored or sent. Tests check that later versions read and write it
//! unchanged.
//!
//! ```text
//! released/level-N/<file>      a line: name, blank, bytes; what is no printable ASCII is \xNN, a backslash is \\
//! ```
//!
//! The files belong to the release that first wrote that level, and never change afterwards (`docs/compatibility.md`).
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

/// All releases, oldest first.
///
/// # Panics
/// The list is missing, empty or malformed.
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

/// The format levels that releases have written, lowest first.
#[must_use]
pub fn levels() -> Vec<u32> {
    let mut levels: Vec<u32> = releases().iter().map(|release| release.level).collect();
    levels.dedup();
    levels
}

/// The path of a golden file.
#[must_use]
pub fn path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(file)
}

/// Reads a golden file. A missing one is first written with `text`, if `STELA_GOLDEN` asks for it.
///
/// # Panics
/// The file is missing.
#[track_caller]
#[must_use]
pub fn text(file: &str, text: impl FnOnce() -> String) -> String {
    let path = path(file);
    if !path.exists() {
        assert!(writes(), "{file} is missing: tests/released/freeze records it");
        write(&path, &text());
    }
    fs::read_to_string(&path).unwrap_or_else(|e| panic!("{file}: {e}"))
}

/// Checks that the values under `kind` in the file of each released level are read as the samples of that level, all of
/// them, and are written again byte for byte.
///
/// # Panics
/// One of them is not.
#[track_caller]
pub fn alike<T: PartialEq + Debug, E: Display>(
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
        let made = || samples.iter().map(|(n, it)| line(&name(n), &write(it))).collect();
        let mut kept = section(&file, kind, made);
        for (sample, want) in &samples {
            let name = name(sample);
            let bytes = kept.remove(&name).unwrap_or_else(|| panic!("{file} has no {name}"));
            let found = read(&bytes).unwrap_or_else(|e| panic!("{file}: {name}: {e}"));
            assert_eq!(found, *want, "{file}: {name} is read as something else");
            let (again, bytes) = (escaped(&write(&found)), escaped(&bytes));
            assert_eq!(again, bytes, "{file}: {name} is written in another way");
        }
        assert!(kept.is_empty(), "{file}: no sample for {:?}", kept.keys());
    }
}

/// The samples of what exists from a level on.
pub fn since<T>(
    first: u32,
    samples: impl Fn(u32) -> Vec<(String, T)>,
) -> impl Fn(u32) -> Vec<(String, T)> {
    move |level| if level >= first { samples(level) } else { Vec::new() }
}

/// The lines of a file whose names begin with `kind`: the bytes by name. If there are none, they are those of `made`.
#[track_caller]
fn section(file: &str, kind: &str, made: impl FnOnce() -> String) -> BTreeMap<String, Vec<u8>> {
    let mut all = text(file, String::new);
    let ours = |line: &&str| line.strip_prefix(kind).is_some_and(|rest| rest.starts_with("::"));
    if !all.lines().any(|line| ours(&line)) {
        let made = made();
        if !made.is_empty() {
            assert!(writes(), "{file} has no {kind}: tests/released/freeze records it");
            all += &made;
            write(&path(file), &all);
        }
    }
    let parsed = all.lines().filter(ours).map(|line| {
        let (name, bytes) = line.split_once(' ').unwrap_or((line, ""));
        let bytes = unescaped(bytes).unwrap_or_else(|| panic!("{file}: {name} is not readable"));
        (name.to_owned(), bytes)
    });
    parsed.collect()
}

/// Whether missing golden files are written.
#[must_use]
pub fn writes() -> bool {
    std::env::var("STELA_GOLDEN").is_ok_and(|v| v == "write")
}

fn write(path: &Path, text: &str) {
    let dir = path.parent().unwrap_or(path);
    let made = fs::create_dir_all(dir).and_then(|()| fs::write(path, text.as_bytes()));
    made.unwrap_or_else(|e| panic!("{}: {e}", path.display()));
}

/// A line of a golden file.
#[must_use]
pub fn line(name: &str, bytes: &[u8]) -> String {
    format!("{name} {}\n", escaped(bytes))
}

fn escaped(bytes: &[u8]) -> String {
    let escape = |byte: &u8| match byte {
        b'\\' => r"\\".to_owned(),
        b' '..=b'~' => char::from(*byte).to_string(),
        other => format!("\\x{other:02x}"),
    };
    bytes.iter().map(escape).collect()
}

/// Decodes the escaped text of a line.
#[must_use]
pub fn unescaped(text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((first, behind)) = rest.split_first() {
        rest = behind;
        bytes.push(match (first, behind) {
            (b'\\', [b'\\', behind @ ..]) => {
                rest = behind;
                b'\\'
            }
            (b'\\', [b'x', high, low, behind @ ..]) => {
                rest = behind;
                u8::from_str_radix(std::str::from_utf8(&[*high, *low]).ok()?, 16).ok()?
            }
            (b'\\', _) => return None,
            (byte, _) => *byte,
        });
    }
    Some(bytes)
}

/// The variants of an enum with the level of each: see [`variants!`](stela_golden::variants).
pub struct Variants<T> {
    /// The name of the enum.
    pub kind: &'static str,
    /// The level and the name of each variant.
    pub all: &'static [(u32, &'static str)],
    /// The name of a value's variant.
    pub of: fn(&T) -> &'static str,
}

impl<T> Variants<T> {
    /// Names the samples of the variants that a level has. Several samples of one variant are distinguished by a note.
    ///
    /// # Panics
    /// A variant of the level has no sample.
    #[track_caller]
    #[must_use]
    pub fn named(&self, level: u32, samples: Vec<(&str, T)>) -> Vec<(String, T)> {
        let all: Vec<&str> = self.up_to(level).collect();
        let missing = |name: &&&str| !samples.iter().any(|(_, it)| (self.of)(it) == **name);
        let missing: Vec<&&str> = all.iter().filter(missing).collect();
        assert!(missing.is_empty(), "no sample of {} {missing:?}", self.kind);
        let name = |(note, it): (&str, T)| {
            let variant = (self.of)(&it);
            let name = if note.is_empty() { variant.into() } else { format!("{variant}.{note}") };
            all.contains(&variant).then_some((name, it))
        };
        samples.into_iter().filter_map(name).collect()
    }

    /// The names of the variants that a level has.
    pub fn up_to(&self, level: u32) -> impl Iterator<Item = &'static str> {
        self.all.iter().filter(move |(of, _)| *of <= level).map(|(_, name)| *name)
    }
}

/// Lists every variant of an enum with its level. There is no wildcard: a new variant does not compile until it is
/// listed, under a level that no release has written yet.
///
/// `variants!(Command { 1: Bootstrap=Found TakeOver; 2: SetLevel; })`: the variant `Bootstrap` is stored under the name
/// `Found`.
#[macro_export]
macro_rules! variants {
    (@stored $variant:ident) => { stringify!($variant) };
    (@stored $variant:ident $stored:ident) => { stringify!($stored) };
    ($kind:ident { $($level:literal: $($variant:ident $(= $stored:ident)?)+;)+ }) => {
        $crate::Variants::<$kind> {
            kind: stringify!($kind),
            all: &[$($(($level, $crate::variants!(@stored $variant $($stored)?)),)+)+],
            of: |it| match it { $($($kind::$variant { .. } => $crate::variants!(@stored $variant $($stored)?),)+)+ },
        }
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_bytes_are_a_line_and_come_back() {
        let bytes: Vec<u8> = (0..=255).chain(*br"\x41\\").collect();
        let text = escaped(&bytes);
        assert!(text.bytes().all(|b| b.is_ascii_graphic() || b == b' '));
        assert_eq!(unescaped(&text), Some(bytes));
        assert_eq!([r"\x4", r"\", r"\y", r"\xzz"].map(unescaped), [None, None, None, None]);
    }
}

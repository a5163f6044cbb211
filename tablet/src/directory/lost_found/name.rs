//! The names of the files in `lost+found`.
//!
//! ```text
//! <tid>_<pid>_<epoch>_<first>-<last>[.<n>]   a log tail
//! <tid>_<pid>_<name>.snap or .installed      a snapshot, with the name that it had in its replica
//! <tid>_<pid>_<id>.run                       a run, which several snapshots may share
//! <any of the above>.origin                  the origin of that file, from format level 5
//! ```

use std::fmt;

use stela_types::ids::PartitionKey;

use super::TailFileName;

/// The name of a file that holds rows. Snapshots sort first, because they precede the tails that were saved with them.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum SavedName {
    /// A manifest or a full snapshot, with the name that it had in its replica.
    Snapshot(PartitionKey, String),
    /// A run, with its ID.
    Run(PartitionKey, u64),
    /// A log tail.
    Tail(TailFileName),
}

impl SavedName {
    /// Parses a file name. Returns `None` if Stela did not create the file, or if it holds no rows.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        if let Some(tail) = TailFileName::parse(text) {
            return Some(Self::Tail(tail));
        }

        let (tid, rest) = text.split_once('_')?;
        let (pid, file) = rest.split_once('_')?;
        let key = PartitionKey::new(tid.parse().ok()?, pid.parse().ok()?);
        let is_plain = |stem: &str| stem.bytes().all(|b| b.is_ascii_hexdigit() || b == b'_');
        let name = match file.split_once('.')? {
            (id, "run") => Self::Run(key, u64::from_str_radix(id, 16).ok()?),
            (stem, "snap" | "installed") if is_plain(stem) => Self::Snapshot(key, file.to_owned()),
            _ => return None,
        };

        // Only the canonical spelling is accepted.
        (name.to_string() == text).then_some(name)
    }

    /// Returns the partition.
    #[must_use]
    pub fn key(&self) -> PartitionKey {
        match self {
            Self::Snapshot(key, _) | Self::Run(key, _) => *key,
            Self::Tail(tail) => tail.key,
        }
    }
}

impl fmt::Display for SavedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Snapshot(key, file) => write!(f, "{key}_{file}"),
            Self::Run(key, id) => write!(f, "{key}_{id:016x}.run"),
            Self::Tail(tail) => tail.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_with_rows_in_the_directory_have_a_name() {
        for text in
            ["7_1_3_1-4", "7_1_09_4_01.snap", "7_1_af.installed", "7_1_00000000000000af.run"]
        {
            assert_eq!(SavedName::parse(text).unwrap().to_string(), text);
        }
        for text in
            ["7_1_/a.snap", "7_1_../a.snap", "7_1_af.run", "07_1_9.snap", "7_1_9.snap.origin"]
        {
            assert_eq!(SavedName::parse(text), None, "{text}");
        }
    }
}

//! The names of the folders and files in a backup location.

use chrono::DateTime;

/// The file with the metadata of a whole cluster.
const METADATA: &str = "metadata";

/// The file that says who may do what.
pub(crate) const ACCESS: &str = "access";

/// Files that only their owner reads, since they may have hashes of passwords.
pub(crate) const PRIVATE: [&str; 2] = [METADATA, ACCESS];

/// The file by which tablets see that the place is theirs to write to.
pub(crate) const TOKEN: &str = "token";

/// A name for a backup: the time, and a random end.
pub(crate) fn new_name(now: u64) -> String {
    let time =
        i64::try_from(now).ok().and_then(DateTime::from_timestamp_millis).unwrap_or_default();
    format!("{}-{:04x}", time.format("%Y%m%dT%H%M%SZ"), rand::random::<u16>())
}

/// Whether a folder has the name of a backup.
pub(crate) fn is_name(folder: &str) -> bool {
    let shape = |(at, c): (usize, u8)| match at {
        8 => c == b'T',
        15 => c == b'Z',
        16 => c == b'-',
        0..15 => c.is_ascii_digit(),
        _ => c.is_ascii_hexdigit(),
    };
    folder.len() == 21 && folder.bytes().enumerate().all(shape)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_sorts_by_time_and_is_told_from_other_folders() {
        let one = new_name(1_766_200_000_000);
        assert!(one.starts_with("20251220T030640Z-"), "{one}");
        assert!(one < new_name(1_766_200_001_000) && is_name(&one));
        for other in
            ["", "backups", "20251220T030640Z", "20251220T030640Z-xyz1", "2025122xT030640Z-0000"]
        {
            assert!(!is_name(other), "{other}");
        }
    }
}

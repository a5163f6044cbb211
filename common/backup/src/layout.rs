//! The names of the folders and files in a backup location.

use chrono::DateTime;

/// The file with the cluster metadata.
const METADATA_FILE: &str = "metadata";

/// The file with the access policy.
pub(crate) const ACCESS_FILE: &str = "access";

/// The files that only their owner may read, because they can contain password hashes.
pub(crate) const PRIVATE_FILES: [&str; 2] = [METADATA_FILE, ACCESS_FILE];

/// The file with the lease of an unfinished backup. Tablets check its secret before they write to the folder.
pub(crate) const TOKEN_FILE: &str = "token";

/// Generates a backup name from the time and a random suffix.
pub(crate) fn new_backup_name(now: u64) -> String {
    let time =
        i64::try_from(now).ok().and_then(DateTime::from_timestamp_millis).unwrap_or_default();
    format!("{}-{:04x}", time.format("%Y%m%dT%H%M%SZ"), rand::random::<u16>())
}

/// Returns the part of a backup name that sorts by the start time, which has a resolution of one second.
pub(crate) fn start_time_of(name: &str) -> &str {
    name.split_once('-').map_or(name, |(time, _)| time)
}

/// Returns whether `folder` is a valid backup name, such as `20260131T120000Z-3fa9`.
pub(crate) fn is_backup_name(folder: &str) -> bool {
    let fits_pattern = |(position, byte): (usize, u8)| match position {
        8 => byte == b'T',
        15 => byte == b'Z',
        16 => byte == b'-',
        0..15 => byte.is_ascii_digit(),
        _ => byte.is_ascii_hexdigit(),
    };
    folder.len() == 21 && folder.bytes().enumerate().all(fits_pattern)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_names_sort_by_time_and_are_recognized() {
        let one = new_backup_name(1_766_200_000_000);
        assert!(one.starts_with("20251220T030640Z-"), "{one}");
        assert!(one < new_backup_name(1_766_200_001_000) && is_backup_name(&one));
        for other in
            ["", "backups", "20251220T030640Z", "20251220T030640Z-xyz1", "2025122xT030640Z-0000"]
        {
            assert!(!is_backup_name(other), "{other}");
        }
    }
}

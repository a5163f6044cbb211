//! Fuzz checks for flag files.

use std::path::Path;

use stela_common::fs;

use super::{Flags, parse};

/// Parses a flag file, which may include itself under the name `flags`.
///
/// # Panics
/// Panics if the flags change when they are written out and parsed again.
pub fn flags(text: &str, dir: &Path) {
    let path = dir.join("flags");
    let self_include = format!("flagfile={}", path.display());
    let read = |text: &str| {
        fs::write(&path, text.replace("flagfile=flags", &self_include))
            .expect("files can be written");
        parse(&[format!("--{self_include}")], |_| None)
    };

    // Skip input that would read other files.
    if text.replace("flagfile=flags", "").contains("flagfile") {
        return;
    }

    let format_flags = |flags: &Flags| {
        flags.given.iter().map(|(name, value)| format!("--{name}={value}\n")).collect::<String>()
    };
    let parsed = read(text);
    let _ = (parsed.flags.cluster().is_ok(), parsed.flags.openmldb_only());
    if parsed.error.is_none() {
        let text = format_flags(&parsed.flags);
        let reparsed = read(&text);
        assert_eq!(
            (reparsed.error, format_flags(&reparsed.flags)),
            (None, text),
            "flags are read as written"
        );
    }
}

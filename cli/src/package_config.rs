//! Reads the nameservers from `cluster.conf`, the configuration file of the Debian package.

use std::io::ErrorKind;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use stela_common::fs;

const DEFAULT_PATH: &str = "/etc/stela/cluster.conf";
/// The environment variable that names another file. If it is empty, no file is read.
pub(crate) const PATH_VARIABLE: &str = "STELA_CLUSTER_CONF";

/// Returns the comma-separated nameservers of the file, or `None` if the package is not installed or names none.
///
/// # Errors
/// Fails if the file cannot be read, or if only a shell can evaluate the value.
pub(crate) fn nameservers() -> Result<Option<String>> {
    let explicit_path = std::env::var_os(PATH_VARIABLE).map(PathBuf::from);
    let path = explicit_path.clone().unwrap_or_else(|| DEFAULT_PATH.into());
    if path.as_os_str().is_empty() {
        return Ok(None);
    }

    // Only the default file may be missing, since the package need not be installed.
    let nameservers = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound && explicit_path.is_none() => Ok(None),
        Err(error) => Err(error.into()),
        Ok(bytes) => parse(&String::from_utf8_lossy(&bytes)),
    };
    nameservers.with_context(|| {
        format!("give --nameservers, because they cannot be read from {}", path.display())
    })
}

/// Returns the value of the last assignment to `NAMESERVERS`. The file is a shell script, which is never executed here.
fn parse(text: &str) -> Result<Option<String>> {
    let mut assignments = text.trim_start_matches('\u{feff}').lines().filter_map(|line| {
        let line = line.trim_start();
        let line = line.strip_prefix("export ").unwrap_or(line).trim_start();
        line.strip_prefix("NAMESERVERS").filter(|rest| rest.trim_start().starts_with('='))
    });

    let Some(assignment) = assignments.next_back() else { return Ok(None) };
    let Some(assigned) = assignment.strip_prefix('=') else {
        bail!("NAMESERVERS must be a literal list that follows = without spaces");
    };

    // As in a shell, `#` begins a comment only after whitespace.
    let is_comment = |offset: &usize| assigned[..*offset].ends_with(char::is_whitespace);
    let end = assigned.match_indices('#').map(|(offset, _)| offset).find(is_comment);
    let value = assigned[..end.unwrap_or(assigned.len())].trim_end();
    let unquoted =
        ['"', '\''].iter().find_map(|&quote| value.strip_prefix(quote)?.strip_suffix(quote));
    let value = unquoted.unwrap_or(value);

    // Any other character may be shell syntax, such as a variable.
    if !value.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:,[]%".contains(c)) {
        bail!(
            "NAMESERVERS must be a literal list such as 10.0.0.1:6527,10.0.0.2:6527, not {value:?}"
        );
    }
    Ok((!value.is_empty()).then(|| value.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_file_of_the_package() {
        let text = include_str!("../../deploy/package/debian/cluster.conf");
        assert_eq!(parse(text).unwrap().as_deref(), Some("127.0.0.1:6527"));
    }

    #[test]
    fn reads_the_last_assignment_however_it_is_written() {
        for text in [
            "NAMESERVERS=a:1,[::1]:2",
            "\u{feff}NAMESERVERS=a:1,[::1]:2\r\n",
            "NAMESERVERS=old:1\n  export NAMESERVERS=\"a:1,[::1]:2\"\t# the new ones\n#NAMESERVERS=c:3",
            "NAMESERVERS='a:1,[::1]:2' \nOTHER_NAMESERVERS=c:3",
        ] {
            assert_eq!(parse(text).unwrap().as_deref(), Some("a:1,[::1]:2"), "{text:?}");
        }
        for text in ["", "ADDRESS=a", "NAMESERVERS=a:1\nNAMESERVERS= # none"] {
            assert_eq!(parse(text).unwrap(), None, "{text:?}");
        }
    }

    #[test]
    fn rejects_values_that_are_not_a_literal_list() {
        for text in [
            "NAMESERVERS=$HOST:6527",
            "NAMESERVERS=`hostname`:1",
            "NAMESERVERS=a:1, b:2",
            "NAMESERVERS = a:1",
            "NAMESERVERS=\"a:1",
        ] {
            assert!(parse(text).unwrap_err().to_string().contains("literal list"), "{text}");
        }
    }
}

//! The columns of the file and their names.

use anyhow::{Result, anyhow, ensure};

use super::record::Record;

/// Splits a name into lowercase words, so that `Adj Close`, `adj-close` and `Adj_Close` compare equal.
fn words(name: &str) -> impl Iterator<Item = String> {
    let is_separator = |c: char| c.is_whitespace() || "_-./()[]:,".contains(c);
    name.split(is_separator).filter(|word| !word.is_empty()).map(str::to_lowercase)
}

/// Returns whether two column names are equal apart from case and word separators.
pub(super) fn is_same_name(first: &str, second: &str) -> bool {
    words(first).eq(words(second))
}

/// A way to compare column names.
#[derive(Clone, Copy)]
enum NameMatch {
    Exact,
    IgnoringCase,
    SameWords,
}

impl NameMatch {
    /// Returns whether `name` refers to the file's `column`.
    fn accepts(self, column: &str, name: &str) -> bool {
        // A commented-out header starts with `#`, which is not part of the name.
        let bare_name = name.trim_start_matches('#');
        match self {
            Self::Exact => column == name,
            Self::IgnoringCase => column.eq_ignore_ascii_case(bare_name),
            Self::SameWords => words(bare_name).next().is_some() && is_same_name(column, bare_name),
        }
    }
}

/// The number of columns, and their names if there are any.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Columns {
    names: Vec<String>,
    width: usize,
}

impl Columns {
    /// Creates `width` columns. `names` is empty if they are unnamed.
    pub(super) fn new(names: Vec<String>, width: usize) -> Self {
        Self { names, width }
    }

    /// Takes the column names from a header, ignoring a leading `#`.
    pub(super) fn from_header(header: &Record) -> Self {
        let mut names = header.texts();
        if let Some(first) = names.first_mut() {
            *first = first.trim_start_matches('#').trim_start().to_owned();
        }
        Self { width: names.len(), names }
    }

    pub(super) fn names(&self) -> &[String] {
        &self.names
    }

    /// The number of columns.
    pub(super) fn width(&self) -> usize {
        self.width
    }

    /// Whether the columns have names.
    pub(super) fn has_names(&self) -> bool {
        !self.names.is_empty()
    }

    /// Formats the column names for messages.
    pub(super) fn list(&self) -> String {
        let names = self.names.join(", ");
        if self.has_names() {
            stela_terminal::print::quoted(&names, 400)
        } else {
            format!("columns 1 to {}", self.width)
        }
    }

    /// Returns the name of a column, or its 1-based number if it has none.
    pub(super) fn name(&self, position: usize) -> String {
        self.names.get(position).cloned().unwrap_or_else(|| format!("{}", position + 1))
    }

    /// Returns whether at least one column has this name.
    pub(super) fn contains(&self, name: &str) -> bool {
        self.names.iter().any(|candidate| is_same_name(candidate, name))
    }

    /// Finds a column by name: first an exact match, then ignoring case, then ignoring word separators. Returns `None`
    /// if there is no match or the match is ambiguous.
    pub(super) fn by_name(&self, name: &str) -> Option<usize> {
        for rule in [NameMatch::Exact, NameMatch::IgnoringCase, NameMatch::SameWords] {
            let mut matches = (0..self.names.len()).filter(|i| rule.accepts(&self.names[*i], name));
            if let Some(position) = matches.next() {
                let is_unique = matches.next().is_none();
                return is_unique.then_some(position);
            }
        }
        None
    }

    /// Resolves the value of a flag to a column, by name or by 1-based number.
    pub(super) fn find(&self, flag: &str, text: &str) -> Result<usize> {
        if let Some(position) = self.by_name(text) {
            return Ok(position);
        }
        ensure!(
            !self.names.iter().any(|name| name == text),
            "--{flag} {text}: the file has two columns of that name: give its number, or other names with --columns"
        );

        let position = text.parse::<usize>().ok().and_then(|number| number.checked_sub(1));
        position.filter(|position| *position < self.width).ok_or_else(|| {
            anyhow!(
                "--{flag} {text}: the file has no such column: it has {}; give a name, or a number from 1 to {}",
                self.list(),
                self.width
            )
        })
    }

    /// Resolves the value of a flag to one column, or to several separated by commas.
    pub(super) fn find_all(&self, flag: &str, text: &str) -> Result<Vec<usize>> {
        if self.by_name(text).is_some() || !text.contains(',') {
            return Ok(vec![self.find(flag, text)?]);
        }
        text.split(',').map(|name| self.find(flag, name.trim())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn columns(names: &[&str]) -> Columns {
        Columns::new(names.iter().map(|name| (*name).to_owned()).collect(), names.len())
    }

    #[test]
    fn columns_are_found_by_name_or_number() {
        let named = columns(&["a", "b", "A", "Station", "x,y"]);
        assert_eq!(named.find("key", "A").unwrap(), 2);
        assert_eq!(named.find("key", "station").unwrap(), 3);
        assert_eq!(named.find("key", "1").unwrap(), 0);
        assert_eq!(named.find_all("time", "b, 4").unwrap(), [1, 3]);
        assert_eq!(named.find_all("time", "x,y").unwrap(), [4]);
        assert_eq!(Columns::new(vec![], 2).find("key", "2").unwrap(), 1);
    }

    #[test]
    fn unknown_column_error_lists_existing_columns() {
        let columns = columns(&["a", "b", "b"]);
        for bad in ["c", "0", "4", ""] {
            let message = columns.find("key", bad).unwrap_err().to_string();
            assert!(message.contains("a, b, b") && message.contains("1 to 3"), "{message}");
        }
        assert!(columns.find("key", "b").unwrap_err().to_string().contains("two columns"));
        assert_eq!(columns.find("key", "3").unwrap(), 2);
    }

    #[test]
    fn separators_of_words_matter_only_between_equal_candidates() {
        let names = ["Wind Speed", "temp (C)", "a b", "a_b", "x-y", "x y"].map(String::from);
        let columns = Columns::new(names.into(), 6);
        let positions =
            ["wind_speed", "temp_c", "a_b", "x_y", "windspeed"].map(|name| columns.by_name(name));
        assert_eq!(positions, [Some(0), Some(1), Some(3), None, None]);
    }
}

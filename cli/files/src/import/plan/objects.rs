//! Finds the rows of a JSON input, which is either JSON Lines or a single document.

use std::collections::BTreeMap;
use std::io::{Cursor, Read};

use anyhow::{Result, anyhow, bail};
use serde_json::value::RawValue;
use stela_common::infinite::NonFiniteQuoter;
use stela_types::schema::Table;

use super::super::columns::Columns;
use super::super::document::{self, Contents, RowLocation};
use super::super::input::Input;
use super::super::json::Names;
use super::super::lines::Lines;
use super::super::mapping::Mapping;
use super::{DetectedFormat, Flags, Format};

/// The number of leading lines that are checked for JSON Lines.
const SAMPLE_LINES: usize = 10;

/// Whether the input starts like JSON that contains objects or arrays.
pub(super) fn looks_like_json(head: &[u8], end: u8) -> bool {
    match head.trim_ascii_start() {
        [b'{', ..] => true,
        [b'[', rest @ ..] => matches!(rest.trim_ascii_start().first(), Some(b'{' | b'[')),
        _ => is_json_lines(head, end),
    }
}

/// Whether the first line, or most of the first lines, are JSON objects. This tolerates a truncated or foreign line.
fn is_json_lines(head: &[u8], end: u8) -> bool {
    let is_object = |line: &&[u8]| {
        serde_json::from_slice::<&RawValue>(line).is_ok_and(|value| value.get().starts_with('{'))
    };
    let sample: Vec<&[u8]> = non_blank_lines(head, end).take(SAMPLE_LINES).collect();
    let objects = sample.iter().copied().filter(is_object).count();
    sample.first().is_some_and(is_object) || objects * 2 > sample.len()
}

fn non_blank_lines(head: &[u8], end: u8) -> impl Iterator<Item = &[u8]> {
    head.split(move |byte| *byte == end).filter(|line| !line.trim_ascii().is_empty())
}

/// If some lines are JSON objects, returns the number of the first line that is not.
pub(super) fn first_non_json_line(head: &[u8]) -> Option<u64> {
    let mut lines = (1..).zip(head.split(|byte| *byte == b'\n'));
    let is_row = |line: &[u8]| line.trim_ascii_start().starts_with(b"{\"");
    let (number, _) =
        lines.clone().find(|(_, line)| !line.trim_ascii().is_empty() && !is_row(line))?;
    let has_json_rows = lines.any(|(_, line)| is_row(line));
    has_json_rows.then_some(number)
}

/// Finds where the rows are, and their columns.
pub(super) fn find(
    name: &str,
    input: &Input,
    head: &[u8],
    end: u8,
    table: &Table,
    flags: &Flags,
) -> Result<DetectedFormat> {
    let mut quoted_head = Vec::new();
    NonFiniteQuoter::new(head).read_to_end(&mut quoted_head)?;
    let head = &quoted_head[..];
    let json = JsonInput { name, input, head, table, flags };

    if is_json_lines(head, end) {
        json.detect_lines(end)
    } else if document::is_sequence(head) {
        json.detect_sequence()
    } else {
        json.detect_array(None)
    }
}

/// A JSON input whose format is being detected.
struct JsonInput<'a> {
    name: &'a str,
    input: &'a Input,
    /// The start of the text, with quotes around numbers that are not finite.
    head: &'a [u8],
    table: &'a Table,
    flags: &'a Flags,
}

impl JsonInput<'_> {
    /// Returns a reader over an entire file, or over the head of a stream.
    fn reader(&self) -> Result<Box<dyn Read + Send>> {
        if !self.input.is_file() {
            return Ok(Box::new(Cursor::new(self.head.to_vec())));
        }
        Ok(Box::new(NonFiniteQuoter::new(self.input.reread(self.flags.text_encoding)?)))
    }

    /// Maps the fields with these names to the table.
    fn map_fields(&self, names: Names, format: Format) -> Result<DetectedFormat> {
        let names = names.into_vec();
        let columns = Columns::new(names.clone(), names.len());
        let mapping = Mapping::new(self.table, &columns, &self.flags.mapping_options)?;
        Ok(DetectedFormat { format, columns, mapping, notes: Vec::new() })
    }

    /// Detects the columns of an input with one object per line.
    fn detect_lines(&self, end: u8) -> Result<DetectedFormat> {
        let names_of = |text| Names::from_lines(Lines::new(text, end));
        let head_names = names_of(Box::new(Cursor::new(self.head.to_vec())))?;
        let mut result = self.map_fields(head_names, Format::Json { end });

        // A field may first appear after the sampled lines.
        if result.is_err() && self.input.is_file() {
            result = self.map_fields(names_of(self.reader()?)?, Format::Json { end });
        }

        match result {
            // A single line may be an entire document.
            Err(error) if non_blank_lines(self.head, end).nth(1).is_none() => {
                self.detect_array(Some(error))
            }
            result => result,
        }
    }

    /// Detects the columns of a sequence of multi-line objects.
    fn detect_sequence(&self) -> Result<DetectedFormat> {
        let mut names = Names::default();
        let scan_result = document::rows(self.reader()?, &RowLocation::Top, &mut |_, row| {
            names.add(row.get().as_bytes());
            true
        });

        // The head of a stream may end in the middle of an object.
        if self.input.is_file() {
            scan_result?;
        }
        self.map_fields(names, Format::Document(RowLocation::Top))
    }

    /// Finds the array of a document whose objects fit the table. `mapping_error` is the reason why the document
    /// itself is not a row, if that was tried.
    fn detect_array(&self, mut mapping_error: Option<anyhow::Error>) -> Result<DetectedFormat> {
        let name = self.name;
        let mut contents = Contents::default();
        let mut names = BTreeMap::<String, Names>::new();
        let scan_result = document::scan_arrays(self.reader()?, &mut contents, &mut |path, row| {
            if !names.contains_key(path) {
                names.insert(path.to_owned(), Names::default());
            }
            if let Some(names) = names.get_mut(path) {
                names.add(row.get().as_bytes());
            }
        });
        if self.input.is_file()
            && let Err(error) = scan_result
        {
            bail!("{name} is not valid JSON: {error}");
        }

        let lists: Vec<String> = names.keys().cloned().collect();
        let mut candidates = Vec::new();
        for (path, names) in names {
            match self.map_fields(names, Format::Document(RowLocation::List(path))) {
                Ok(format) => candidates.push(format),
                Err(error) => mapping_error = Some(error),
            }
        }

        // Exactly one array must fit. Otherwise the user has to extract the rows.
        if candidates.len() == 1 {
            return Ok(candidates.remove(0));
        }
        match lists.len() {
            1 => Err(mapping_error.unwrap_or_else(|| anyhow!("{name} has no rows"))),
            0 => match mapping_error {
                Some(error) if contents.other.is_none() => Err(error),
                _ => bail!(
                    "{name} has no list of objects: write a row as an object on each line, as in: {}",
                    document::suggest_jq_command(&contents, name)
                ),
            },
            _ => bail!(
                "{name} has several lists of objects: {}: choose one, as in: jq -c '{}[]' {name} | stela import ... -",
                lists.join(", "),
                lists[0]
            ),
        }
    }
}

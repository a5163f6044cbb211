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
    let first: Vec<&[u8]> = non_blank_lines(head, end).take(SAMPLE_LINES).collect();
    let objects = first.iter().copied().filter(is_object).count();
    first.first().is_some_and(is_object) || objects * 2 > first.len()
}

fn non_blank_lines(head: &[u8], end: u8) -> impl Iterator<Item = &[u8]> {
    head.split(move |byte| *byte == end).filter(|line| !line.trim_ascii().is_empty())
}

/// If some lines are JSON objects, returns the number of the first line that is not.
pub(super) fn first_non_json_line(head: &[u8]) -> Option<u64> {
    let mut lines = (1..).zip(head.split(|byte| *byte == b'\n'));
    let is_row = |line: &[u8]| line.trim_ascii_start().starts_with(b"{\"");
    let other = lines.clone().find(|(_, line)| !line.trim_ascii().is_empty() && !is_row(line));
    lines.any(|(_, line)| is_row(line)).then_some(other?.0)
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
    let mapped = |names: Names, format: Format| -> Result<DetectedFormat> {
        let names = names.into_vec();
        let columns = Columns::new(names.clone(), names.len());
        let mapping = Mapping::new(table, &columns, &flags.mapping_options)?;
        Ok(DetectedFormat { format, columns, mapping, notes: Vec::new() })
    };
    let mut first = Vec::new();
    NonFiniteQuoter::new(head).read_to_end(&mut first)?;
    let head = &first[..];
    let full_reader = || -> Result<Box<dyn Read + Send>> {
        Ok(match input.is_file() {
            true => Box::new(NonFiniteQuoter::new(input.reread(flags.text_encoding)?)),
            false => Box::new(Cursor::new(head.to_vec())),
        })
    };
    let mut mapping_error = None;
    if is_json_lines(head, end) {
        let names_of = |text| Names::from_lines(Lines::new(text, end));
        let first = mapped(names_of(Box::new(Cursor::new(head.to_vec())))?, Format::Json { end });
        // A field may first appear after the sampled lines.
        let found = if first.is_err() && input.is_file() {
            mapped(names_of(full_reader()?)?, Format::Json { end })
        } else {
            first
        };
        match found {
            // A single line may be an entire document.
            Err(error) if non_blank_lines(head, end).nth(1).is_none() => {
                mapping_error = Some(error)
            }
            found => return found,
        }
    } else if document::is_sequence(head) {
        let mut names = Names::default();
        document::rows(full_reader()?, &RowLocation::Top, &mut |_, row| {
            names.add(row.get().as_bytes());
            true
        })
        .or_else(|error| if input.is_file() { Err(error) } else { Ok(()) })?;
        return mapped(names, Format::Document(RowLocation::Top));
    }
    let (mut contents, mut names) = (Contents::default(), BTreeMap::<String, Names>::new());
    let scanned = document::scan_arrays(full_reader()?, &mut contents, &mut |path, row| {
        if !names.contains_key(path) {
            names.insert(path.to_owned(), Names::default());
        }
        if let Some(names) = names.get_mut(path) {
            names.add(row.get().as_bytes());
        }
    });
    if let (Err(error), true) = (scanned, input.is_file()) {
        bail!("{name} is not valid JSON: {error}");
    }
    let lists: Vec<String> = names.keys().cloned().collect();
    let mut fits = Vec::new();
    for (path, names) in names {
        match mapped(names, Format::Document(RowLocation::List(path))) {
            Ok(found) => fits.push(found),
            Err(error) => mapping_error = Some(error),
        }
    }
    match (fits.pop(), fits.is_empty(), &lists[..]) {
        (Some(found), true, _) => Ok(found),
        (None, _, [_]) => Err(mapping_error.unwrap_or_else(|| anyhow!("{name} has no rows"))),
        (None, _, []) => match mapping_error {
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

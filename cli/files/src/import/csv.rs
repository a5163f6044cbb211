//! Splits lines into fields (RFC 4180), tolerating common mistakes.
//!
//! * A quoted field may contain line breaks. If its quote is never closed, only the line that opens it is a bad record,
//!   and parsing resumes at the next line.
//! * A quote inside a field is literal text: `5" pipe`, and `"a 5" pipe"`.
//! * Blank lines and lines that contain only separators are skipped.

use std::io;

use super::lines::{Lines, MAX_LINE_BYTES};
use super::record::{FieldKind, InvalidRecord, NextRecord, Record};
use stela_terminal::print;

/// The field separator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Delimiter {
    pub(super) byte: u8,
    /// Whether consecutive separators count as one, as in space-aligned columns.
    pub(super) merges_repeats: bool,
}

impl Delimiter {
    pub(super) const fn byte(byte: u8) -> Self {
        Self { byte, merges_repeats: false }
    }

    /// One or more spaces.
    pub(super) const BLANKS: Self = Self { byte: b' ', merges_repeats: true };

    /// Returns the name of the separator for messages.
    pub(super) fn name(self) -> String {
        match self.byte {
            b'\t' => "tabs".into(),
            b' ' => "blanks".into(),
            byte => format!("'{}'", char::from(byte)),
        }
    }
}

/// Reads CSV records.
pub(super) struct Csv {
    lines: Lines,
    delimiter: Delimiter,
    /// A quote opened before this line is known to stay unclosed. Remembering this means that each line is searched for
    /// a closing quote only once.
    unclosed_before_line: u64,
}

impl Csv {
    pub(super) fn new(lines: Lines, delimiter: Delimiter) -> Self {
        Self { lines, delimiter, unclosed_before_line: 0 }
    }

    /// Whether fields are separated by any number of spaces, which makes empty fields undetectable.
    pub(super) fn hides_empty_fields(&self) -> bool {
        self.delimiter.merges_repeats
    }

    /// Whether the last record was an unterminated line at the end of the input.
    pub(super) fn is_truncated(&self) -> bool {
        self.lines.is_truncated()
    }

    /// Reads the next record. Returns the number of its first line and whether it is valid.
    pub(super) fn next(&mut self, record: &mut Record) -> io::Result<Option<NextRecord>> {
        loop {
            let number = self.lines.number();
            let Some(line) = self.lines.peek_line(0)? else { return Ok(None) };
            if split(line, self.delimiter, record) {
                self.lines.skip_lines(1)?;
                if record.is_blank() {
                    continue;
                }
                return Ok(Some((number, Ok(()))));
            }

            // The line ends inside a quoted field. If that is never closed, only this line is consumed.
            let line_count = self.find_record_end()?;
            let text = self.lines.joined(line_count.unwrap_or(1));
            let validity = if line_count.is_some() {
                split(text, self.delimiter, record);
                Ok(())
            } else {
                let excerpt =
                    print::quoted(&String::from_utf8_lossy(text), print::MAX_QUOTED_CHARS);
                Err(InvalidRecord::UnclosedQuote { excerpt })
            };
            self.lines.skip_lines(line_count.unwrap_or(1) as u64)?;
            return Ok(Some((number, validity)));
        }
    }

    /// Returns the number of lines in a record whose first line ends inside a quoted field, or `None` if the quote is
    /// never closed.
    fn find_record_end(&mut self) -> io::Result<Option<usize>> {
        let mut count = 1;
        if self.lines.number() < self.unclosed_before_line {
            return Ok(None);
        }

        while self.lines.lookahead_bytes() <= MAX_LINE_BYTES {
            let Some(line) = self.lines.peek_line(count)? else { break };
            count += 1;
            match scan_continuation(line, self.delimiter) {
                Quote::Open => {}
                Quote::Closed => return Ok(Some(count)),
                Quote::Misplaced => break,
            }
        }

        self.unclosed_before_line = self.lines.number() + count as u64 - 1;
        Ok(None)
    }
}

/// The state of a quoted field at the end of a line.
#[derive(PartialEq, Eq, Debug)]
enum Quote {
    Open,
    Closed,
    /// The line has a misplaced quote, so the field cannot have started on an earlier line.
    Misplaced,
}

/// Scans a line that starts inside a quoted field.
fn scan_continuation(line: &[u8], delimiter: Delimiter) -> Quote {
    let mut rest = line;
    loop {
        let Some(offset) = find(b'"', rest) else { return Quote::Open };
        rest = &rest[offset + 1..];
        if let Some(remainder) = rest.strip_prefix(b"\"") {
            rest = remainder;
            continue;
        }

        // A quote that is not doubled closes the field, so a separator or the end of the line must follow.
        return match skip_spaces(rest, delimiter) {
            [] => Quote::Closed,
            [next, rest @ ..] if *next == delimiter.byte => {
                let closed = split(rest, delimiter, &mut Record::default());
                if closed { Quote::Closed } else { Quote::Open }
            }
            _ => Quote::Misplaced,
        };
    }
}

/// Splits `text` into fields. Returns `false` if it ends inside a quoted field.
fn split(text: &[u8], delimiter: Delimiter, record: &mut Record) -> bool {
    record.clear();
    let mut rest = if delimiter.merges_repeats { text.trim_ascii() } else { text };
    let mut seen_unclosed = false;

    loop {
        let Some(end) = parse_field(rest, delimiter, record, &mut seen_unclosed) else {
            return false;
        };
        let [_separator, remainder @ ..] = &rest[end..] else { return true };
        rest = if delimiter.merges_repeats { remainder.trim_ascii_start() } else { remainder };
    }
}

/// Appends the first field of `text` to the record and returns its end offset, or `None` if it has an unclosed quote.
/// See [`find_closing_quote`] for `seen_unclosed`.
fn parse_field(
    text: &[u8],
    delimiter: Delimiter,
    record: &mut Record,
    seen_unclosed: &mut bool,
) -> Option<usize> {
    let end = find(delimiter.byte, text).unwrap_or(text.len());
    let inner = skip_spaces(text, delimiter);
    if let Some(quoted) = inner.strip_prefix(b"\"") {
        if let Some(length) = find_closing_quote(quoted, delimiter, seen_unclosed) {
            unquote(&quoted[..length], record);
            let rest = skip_spaces(&quoted[length + 1..], delimiter);
            return Some(text.len() - rest.len());
        }

        // Quotes that are balanced, or that follow a space, are literal text.
        let quotes = text[..end].iter().filter(|c| **c == b'"').count();
        if quotes % 2 == 1 && inner.len() == text.len() {
            return None;
        }
    }

    record.push(&text[..end], FieldKind::Plain);
    Some(end)
}

/// Returns the position of the quote that closes a field, which is one followed by a separator or the end of the text.
/// Other quotes are literal.
///
/// `seen_unclosed` is set once an earlier field of the text was found to be unclosed. That search has already seen all
/// later quotes, so only the quotes at the start of this field can close it. This keeps parsing linear, however many
/// quotes the text has.
fn find_closing_quote(
    text: &[u8],
    delimiter: Delimiter,
    seen_unclosed: &mut bool,
) -> Option<usize> {
    let mut offset = 0;
    loop {
        if *seen_unclosed && text.get(offset) != Some(&b'"') {
            return None;
        }
        let Some(next) = find(b'"', &text[offset..]) else {
            *seen_unclosed = true;
            return None;
        };
        offset += next;

        // A doubled quote is an escape, and does not close the field.
        let rest = &text[offset + 1..];
        if rest.first() == Some(&b'"') {
            offset += 2;
        } else if skip_spaces(rest, delimiter).first().is_none_or(|c| *c == delimiter.byte) {
            return Some(offset);
        } else {
            offset += 1;
        }
    }
}

/// Appends a field to the record, replacing each doubled quote with a single one.
fn unquote(mut text: &[u8], record: &mut Record) {
    while let Some(offset) = find(b'"', text) {
        record.append(&text[..=offset]);
        text = &text[offset + 1..];
        text = text.strip_prefix(b"\"").unwrap_or(text);
    }
    record.push(text, FieldKind::Exact);
}

/// Skips the spaces that are allowed next to a quote.
fn skip_spaces(text: &[u8], delimiter: Delimiter) -> &[u8] {
    let spaces = text.iter().take_while(|c| **c == b' ' && delimiter.byte != b' ').count();
    &text[spaces..]
}

fn find(byte: u8, text: &[u8]) -> Option<usize> {
    memchr::memchr(byte, text)
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::record::Field;
    use super::*;

    pub(in crate::import) fn text(text: &str) -> Csv {
        separated(text, Delimiter::byte(b','))
    }

    fn separated(text: &str, delimiter: Delimiter) -> Csv {
        let input = Box::new(io::Cursor::new(text.as_bytes().to_vec()));
        Csv::new(Lines::new(input, b'\n'), delimiter)
    }

    /// Returns the line number and fields of each record. A bad record has no fields.
    fn all(mut csv: Csv) -> Vec<(u64, Vec<String>)> {
        let mut rows = Vec::new();
        let mut record = Record::default();
        while let Some((line, found)) = csv.next(&mut record).unwrap() {
            let text = |field: Field<'_>| String::from_utf8_lossy(field.bytes).into_owned();
            rows.push((line, found.map_or(vec![], |()| record.fields().map(text).collect())));
        }
        rows
    }

    fn row(line: u64, fields: &[&str]) -> (u64, Vec<String>) {
        (line, fields.iter().map(|f| (*f).to_owned()).collect())
    }

    #[test]
    fn lines_are_counted_as_an_editor_does() {
        let want = [row(1, &["a", "b"]), row(3, &["c\nd", "e"]), row(6, &["f", "g \"h\""])];
        let unix = "a,b\n\n\"c\nd\",e\n\nf,\"g \"\"h\"\"\"\n,\n  \n";
        assert_eq!(all(text(unix)), want);
        assert_eq!(all(text(unix.trim_end())), want);
        let dos = unix.replace('\n', "\r\n").replace("c\r\nd", "c\nd");
        assert_eq!(all(text(&dos)), want);
        assert_eq!(all(text(&dos[..dos.len() - 2])), want);
        assert_eq!(all(text("")), []);
        assert_eq!(all(text("\n\r\n\n")), []);
    }

    #[test]
    fn a_quote_within_a_field_is_text() {
        for (line, field) in [
            ("5\" pipe,x", "5\" pipe"),
            ("\"a 5\" pipe\",x", "a 5\" pipe"),
            ("\"a 5\" pipe, long\",x", "a 5\" pipe, long"),
            ("\"big\" pipe,x", "\"big\" pipe"),
            ("\"\",x", ""),
            ("\"\"\"\",x", "\""),
            ("\"a\" ,x", "a"),
            (" \"a,b\",x", "a,b"),
            (" \"5 inch,x", " \"5 inch"),
        ] {
            assert_eq!(all(text(line)), [row(1, &[field, "x"])], "{line}");
        }
        assert_eq!(all(text("x, \"a, b\"")), [row(1, &["x", "a, b"])]);
        assert_eq!(all(text("x,")), [row(1, &["x", ""])]);
    }

    #[test]
    fn unclosed_quote_invalidates_only_its_own_line() {
        let b = row(3, &["b", "2"]);
        let c = row(4, &["c", "3"]);
        assert_eq!(
            all(text("k,v\na,\"5 inch\nb,2\nc,3\n")),
            [row(1, &["k", "v"]), row(2, &[]), b.clone(), c.clone()]
        );
        // Several unclosed quotes, mixed with correctly quoted fields.
        assert_eq!(
            all(text("\"k\",v\na,\"5\nb,\"2\"\nc,3\nd,\"4\ne,\"\"\nf,\"6")),
            [row(1, &["k", "v"]), row(2, &[]), b, c, row(5, &[]), row(6, &["e", ""]), row(7, &[])]
        );
        let mut csv = text("a,\"5 inch\nb,2\n");
        let bad = csv.next(&mut Record::default()).unwrap().unwrap();
        assert!(bad.1.unwrap_err().to_string().contains("\"5 inch"));
    }

    #[test]
    fn a_field_of_several_lines_may_be_followed_by_another() {
        assert_eq!(
            all(text("\"a\nb\",\"c\n\"\"d\"\"\n\ne\",f\ng,h")),
            [row(1, &["a\nb", "c\n\"d\"\n\ne", "f"]), row(6, &["g", "h"])]
        );
    }

    #[test]
    fn many_unclosed_quotes_parse_in_linear_time() {
        for line in ["k,\"5 inch\n", "k\",\"5 inch\n"] {
            let records = all(text(&line.repeat(200_000)));
            assert!(
                records.len() == 200_000 && records.iter().all(|(_, fields)| fields.is_empty())
            );
        }
    }

    /// Guards against searching to the end of the line for every quote.
    #[test]
    fn many_quotes_in_a_line_parse_in_linear_time() {
        for fields in ["\"a\"b,", " \"a,"] {
            let records = all(text(&fields.repeat(200_000)));
            assert_eq!(records[0].1.len(), 200_001, "{fields}");
        }
    }

    /// Checks exhaustively on short lines that state carried over from earlier fields does not change later ones.
    #[test]
    fn split_matches_parsing_each_field_independently() {
        let letters = b"\", a";
        let comma = Delimiter::byte(b',');
        let alone = |mut rest: &[u8]| {
            let mut record = Record::default();
            loop {
                let Some(end) = parse_field(rest, comma, &mut record, &mut false) else {
                    return (false, record);
                };
                let Some((_, more)) = rest[end..].split_first() else { return (true, record) };
                rest = more;
            }
        };

        // The loop covers every line of seven such characters.
        for number in 0..letters.len().pow(7) {
            let letter = |at: u32| letters[number / letters.len().pow(at) % letters.len()];
            let line: Vec<u8> = (0..7).map(letter).collect();
            let mut together = Record::default();
            let complete = split(&line, comma, &mut together);
            assert_eq!((complete, together), alone(&line), "{}", String::from_utf8_lossy(&line));
        }
    }

    #[test]
    fn space_aligned_columns_are_split() {
        let rows = "  1958   3  315.70 \n\"New York\"  4 5\n\n";
        assert_eq!(
            all(separated(rows, Delimiter::BLANKS)),
            [row(1, &["1958", "3", "315.70"]), row(2, &["New York", "4", "5"])]
        );
        let tabs = separated("a\t\tb c\n", Delimiter::byte(b'\t'));
        assert_eq!(all(tabs), [row(1, &["a", "", "b c"])]);
    }
}

//! Reads text line by line. Lines can be peeked at before they are consumed, so that a parser can backtrack.

use std::collections::VecDeque;
use std::io::{self, BufRead as _, BufReader, Read};

/// The limit on one line, and on the lines buffered for lookahead. It is larger than any valid row.
pub(super) const MAX_LINE_BYTES: usize = 32 << 20;

/// A line reader with lookahead and line numbers.
pub(super) struct Lines {
    input: BufReader<Box<dyn Read + Send>>,
    /// The line terminator: `\n`, or `\r` in classic Mac OS files.
    terminator: u8,
    /// The lookahead lines, possibly preceded by lines that were already consumed.
    text: Vec<u8>,
    /// The end offset in `text` of each unconsumed line.
    ends: VecDeque<usize>,
    /// The number of consumed bytes at the start of `text`.
    consumed: usize,
    /// The number of the next line.
    number: u64,
    /// Whether the last line read has no terminator.
    unterminated: bool,
}

impl Lines {
    pub(super) fn new(input: Box<dyn Read + Send>, terminator: u8) -> Self {
        let input = BufReader::with_capacity(256 << 10, input);
        Self {
            input,
            terminator,
            text: Vec::new(),
            ends: VecDeque::new(),
            consumed: 0,
            number: 1,
            unterminated: false,
        }
    }

    /// Returns the 1-based number of the next line.
    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// Returns the line `distance` positions ahead, without its terminator and without consuming it. Returns `None`
    /// past the end of the input.
    pub(super) fn peek_line(&mut self, distance: usize) -> io::Result<Option<&[u8]>> {
        while self.ends.len() <= distance {
            if !self.buffer_line()? {
                return Ok(None);
            }
        }

        let start = distance.checked_sub(1).map_or(self.consumed, |previous| self.ends[previous]);
        Ok(Some(self.without_terminator(start, self.ends[distance])))
    }

    /// Returns the next `count` lines as one slice, without the final terminator. They must have been peeked at.
    pub(super) fn joined(&self, count: usize) -> &[u8] {
        self.without_terminator(self.consumed, self.ends[count - 1])
    }

    /// Returns the size of the lines that were peeked at but not consumed.
    pub(super) fn lookahead_bytes(&self) -> usize {
        self.text.len() - self.consumed
    }

    /// Whether the last line has been consumed and had no terminator.
    pub(super) fn is_truncated(&self) -> bool {
        self.unterminated && self.ends.is_empty()
    }

    /// Consumes `count` lines. Returns `false` if the input ends first.
    pub(super) fn skip_lines(&mut self, count: u64) -> io::Result<bool> {
        for _ in 0..count {
            if self.peek_line(0)?.is_none() {
                return Ok(false);
            }
            self.consumed = self.ends.pop_front().unwrap_or(self.consumed);
            self.number += 1;
        }
        Ok(true)
    }

    fn without_terminator(&self, start: usize, end: usize) -> &[u8] {
        let line = &self.text[start..end];
        let line = line.strip_suffix(&[self.terminator]).unwrap_or(line);
        line.strip_suffix(b"\r").unwrap_or(line)
    }

    /// Reads one more line into the lookahead. Returns `false` at the end of the input.
    fn buffer_line(&mut self) -> io::Result<bool> {
        if self.ends.is_empty() {
            self.text.clear();
            self.consumed = 0;
        }

        let limit = MAX_LINE_BYTES as u64;
        let length = (&mut self.input).take(limit).read_until(self.terminator, &mut self.text)?;
        if length == 0 {
            return Ok(false);
        }
        if length == MAX_LINE_BYTES && self.text.last() != Some(&self.terminator) {
            let text = format!("line {} has more than {} MiB", self.number, MAX_LINE_BYTES >> 20);
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }

        self.unterminated = self.text.last() != Some(&self.terminator);
        self.ends.push_back(self.text.len());
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_can_be_peeked_and_consumed() {
        for (text, end) in [("a\nb\r\n\nc", b'\n'), ("a\rb\r\rc\r", b'\r')] {
            let mut lines = Lines::new(Box::new(io::Cursor::new(text.as_bytes())), end);
            assert_eq!(lines.peek_line(1).unwrap(), Some(&b"b"[..]));
            assert_eq!(lines.peek_line(0).unwrap(), Some(&b"a"[..]));
            assert_eq!(lines.joined(2).first(), Some(&b'a'));
            assert!(lines.skip_lines(3).unwrap());
            assert_eq!((lines.number(), lines.peek_line(0).unwrap()), (4, Some(&b"c"[..])));
            assert_eq!(lines.peek_line(1).unwrap(), None);
            assert!(!lines.skip_lines(2).unwrap());
            assert_eq!(
                lines.is_truncated(),
                text.ends_with('c') && !text.ends_with(char::from(end))
            );
        }
    }

    #[test]
    fn endless_line_fails_with_bounded_memory() {
        let mut lines = Lines::new(Box::new(io::repeat(b'x')), b'\n');
        assert!(
            lines.peek_line(0).unwrap_err().to_string().contains("line 1 has more than 32 MiB")
        );
    }
}

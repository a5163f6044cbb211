//! Reads text line by line. Lines can be peeked at before they are consumed, so that a parser can backtrack.

use std::collections::VecDeque;
use std::io::{self, BufRead as _, BufReader, Read};

/// The limit on one line, and on the lines buffered for lookahead. It is larger than any valid row.
pub(super) const LONGEST: usize = 32 << 20;

/// A line reader with lookahead and line numbers.
pub(super) struct Lines {
    input: BufReader<Box<dyn Read + Send>>,
    /// The line terminator: `\n`, or `\r` in classic Mac OS files.
    end: u8,
    /// The lookahead lines, possibly preceded by lines that were already consumed.
    text: Vec<u8>,
    /// The end offset in `text` of each unconsumed line.
    ends: VecDeque<usize>,
    /// The number of consumed bytes at the start of `text`.
    taken: usize,
    /// The number of the next line.
    number: u64,
    /// Whether the last line read has no terminator.
    cut: bool,
}

impl Lines {
    pub(super) fn new(input: Box<dyn Read + Send>, terminator: u8) -> Self {
        let input = BufReader::with_capacity(256 << 10, input);
        Self {
            input,
            end: terminator,
            text: Vec::new(),
            ends: VecDeque::new(),
            taken: 0,
            number: 1,
            cut: false,
        }
    }

    /// Returns the 1-based number of the next line.
    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// Returns the line `at` positions ahead, without its terminator and without consuming it. Returns `None` past the
    /// end of the input.
    pub(super) fn get(&mut self, at: usize) -> io::Result<Option<&[u8]>> {
        while self.ends.len() <= at {
            if !self.read()? {
                return Ok(None);
            }
        }
        let start = at.checked_sub(1).map_or(self.taken, |before| self.ends[before]);
        Ok(Some(self.without_end(start, self.ends[at])))
    }

    /// Returns the next `count` lines as one slice, without the final terminator. They must have been peeked at.
    pub(super) fn joined(&self, count: usize) -> &[u8] {
        self.without_end(self.taken, self.ends[count - 1])
    }

    /// Returns the size of the lines that were peeked at but not consumed.
    pub(super) fn ahead(&self) -> usize {
        self.text.len() - self.taken
    }

    /// Whether the last line has been consumed and had no terminator.
    pub(super) fn is_cut(&self) -> bool {
        self.cut && self.ends.is_empty()
    }

    /// Consumes `count` lines. Returns `false` if the input ends first.
    pub(super) fn take(&mut self, count: u64) -> io::Result<bool> {
        for _ in 0..count {
            if self.get(0)?.is_none() {
                return Ok(false);
            }
            self.taken = self.ends.pop_front().unwrap_or(self.taken);
            self.number += 1;
        }
        Ok(true)
    }

    fn without_end(&self, start: usize, end: usize) -> &[u8] {
        let line = &self.text[start..end];
        let line = line.strip_suffix(&[self.end]).unwrap_or(line);
        line.strip_suffix(b"\r").unwrap_or(line)
    }

    fn read(&mut self) -> io::Result<bool> {
        if self.ends.is_empty() {
            self.text.clear();
            self.taken = 0;
        }
        let limit = LONGEST as u64;
        let read = (&mut self.input).take(limit).read_until(self.end, &mut self.text)?;
        if read == 0 {
            return Ok(false);
        }
        if read == LONGEST && self.text.last() != Some(&self.end) {
            let text = format!("line {} has more than {} MiB", self.number, LONGEST >> 20);
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        self.cut = self.text.last() != Some(&self.end);
        self.ends.push_back(self.text.len());
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_looked_at_and_taken() {
        for (text, end) in [("a\nb\r\n\nc", b'\n'), ("a\rb\r\rc\r", b'\r')] {
            let mut lines = Lines::new(Box::new(io::Cursor::new(text.as_bytes())), end);
            assert_eq!(lines.get(1).unwrap(), Some(&b"b"[..]));
            assert_eq!(lines.get(0).unwrap(), Some(&b"a"[..]));
            assert_eq!(lines.joined(2).first(), Some(&b'a'));
            assert!(lines.take(3).unwrap());
            assert_eq!((lines.number(), lines.get(0).unwrap()), (4, Some(&b"c"[..])));
            assert_eq!(lines.get(1).unwrap(), None);
            assert!(!lines.take(2).unwrap());
            assert_eq!(lines.is_cut(), text.ends_with('c') && !text.ends_with(char::from(end)));
        }
    }

    #[test]
    fn a_line_without_an_end_is_an_error_and_not_all_memory() {
        let mut lines = Lines::new(Box::new(io::repeat(b'x')), b'\n');
        assert!(lines.get(0).unwrap_err().to_string().contains("line 1 has more than 32 MiB"));
    }
}

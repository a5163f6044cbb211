//! The lines of a text. Lines can be looked at before they are taken, so that a reader can go back.

use std::collections::VecDeque;
use std::io::{self, BufRead as _, BufReader, Read};

/// The most bytes of a line, or of lines that are looked at together: more than any row can have.
pub(super) const LONGEST: usize = 32 << 20;

/// The lines of a text, each with its number.
pub(super) struct Lines {
    input: BufReader<Box<dyn Read + Send>>,
    /// The last byte of a line: `\n`, or `\r` in files of old Macs.
    end: u8,
    /// The lines that were read and not taken, and before them some that were.
    text: Vec<u8>,
    /// The end of each line in `text` that was not taken.
    ends: VecDeque<usize>,
    /// The bytes of `text` that were taken.
    taken: usize,
    /// The number of the next line.
    number: u64,
    /// The last line that was read has no end.
    cut: bool,
}

impl Lines {
    pub(super) fn new(input: Box<dyn Read + Send>, end: u8) -> Self {
        let input = BufReader::with_capacity(256 << 10, input);
        Self {
            input,
            end,
            text: Vec::new(),
            ends: VecDeque::new(),
            taken: 0,
            number: 1,
            cut: false,
        }
    }

    /// The number of the next line, from 1.
    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// Returns a line without its end, counted from the next one, and takes nothing. `None`: there are not so many.
    pub(super) fn get(&mut self, at: usize) -> io::Result<Option<&[u8]>> {
        while self.ends.len() <= at {
            if !self.read()? {
                return Ok(None);
            }
        }
        let start = at.checked_sub(1).map_or(self.taken, |before| self.ends[before]);
        Ok(Some(self.without_end(start, self.ends[at])))
    }

    /// The next lines as one text, without the last line end. They must have been looked at.
    pub(super) fn joined(&self, count: usize) -> &[u8] {
        self.without_end(self.taken, self.ends[count - 1])
    }

    /// The bytes of the lines that were looked at and not taken.
    pub(super) fn ahead(&self) -> usize {
        self.text.len() - self.taken
    }

    /// Whether the last line has been read, and ends without a line end.
    pub(super) fn is_cut(&self) -> bool {
        self.cut && self.ends.is_empty()
    }

    /// Takes lines. `false`: there are not so many.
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
        let most = LONGEST as u64;
        let read = (&mut self.input).take(most).read_until(self.end, &mut self.text)?;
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

//! Quotes `NaN`, `Infinity` and `-Infinity` in JSON. Python, OpenMLDB and others write them unquoted, sometimes as
//! `Inf`, which standard JSON does not allow.

use std::io::{self, Read};

const PART: usize = 64 << 10;

/// A reader that turns bare non-finite numbers in JSON into strings.
pub struct Infinite<R> {
    from: R,
    part: Vec<u8>,
    ready: Vec<u8>,
    taken: usize,
    within: Within,
}

/// The lexer state after the last byte.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Within {
    Outside,
    Text,
    /// After a backslash in a string.
    Escape,
    /// After a minus sign that has not been output yet.
    Minus,
    /// Inside a non-finite number that starts at this offset in the output.
    Number(usize),
}

impl<R: Read> Infinite<R> {
    /// Wraps a reader of JSON.
    pub fn new(inner: R) -> Self {
        let chunk = vec![0; PART];
        Self { from: inner, part: chunk, ready: Vec::new(), taken: 0, within: Within::Outside }
    }

    fn add(&mut self, byte: u8) {
        use Within::{Escape, Minus, Number, Outside, Text};
        let begins = matches!(byte, b'N' | b'I');
        match self.within {
            Number(_) if byte.is_ascii_alphabetic() => return self.ready.push(byte),
            Minus if begins => {
                self.within = Number(self.ready.len());
                return self.ready.extend([b'-', byte]);
            }
            Number(_) | Minus => self.end(),
            _ => {}
        }
        self.within = match (self.within, byte) {
            // A line break ends any string, so that a malformed line does not affect the next one.
            (_, b'\n' | b'\r') => Outside,
            (Text, b'\\') => Escape,
            (Text, b'"') => Outside,
            (Text | Escape, _) => Text,
            (_, b'"') => Text,
            (_, b'-') => {
                self.within = Minus;
                return;
            }
            _ if begins => Number(self.ready.len()),
            _ => Outside,
        };
        self.ready.push(byte);
    }

    /// Outputs the pending non-finite number or minus sign.
    fn end(&mut self) {
        match std::mem::replace(&mut self.within, Within::Outside) {
            Within::Number(begin) => {
                let name = match &self.ready[begin..] {
                    b"Inf" => b"Infinity".to_vec(),
                    b"-Inf" => b"-Infinity".to_vec(),
                    b"-NaN" => b"NaN".to_vec(),
                    name => name.to_vec(),
                };
                self.ready.truncate(begin);
                self.ready.push(b'"');
                self.ready.extend(name);
                self.ready.push(b'"');
            }
            Within::Minus => self.ready.push(b'-'),
            _ => {}
        }
    }
}

impl<R: Read> Read for Infinite<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // A non-finite number is held back until it is complete.
        let ready = |this: &Self| match this.within {
            Within::Number(begin) => begin,
            _ => this.ready.len(),
        };
        while self.taken == ready(self) {
            self.ready.drain(..self.taken);
            if let Within::Number(begin) = &mut self.within {
                *begin = 0;
            }
            self.taken = 0;
            let read = self.from.read(&mut self.part)?;
            if read == 0 {
                self.end();
                if self.ready.is_empty() {
                    return Ok(0);
                }
            }
            for at in 0..read {
                self.add(self.part[at]);
            }
        }
        let length = buffer.len().min(ready(self) - self.taken);
        buffer[..length].copy_from_slice(&self.ready[self.taken..self.taken + length]);
        self.taken += length;
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bare_numbers_are_quoted() {
        for (text, want) in [
            (r#"{"a":NaN,"b":-Infinity}"#, r#"{"a":"NaN","b":"-Infinity"}"#),
            (
                r#"{"NaN":"a \" NaN","b":-5,"c":[Infinity, -1]}"#,
                r#"{"NaN":"a \" NaN","b":-5,"c":["Infinity", -1]}"#,
            ),
            (r#"{"a":true,"b":null,"c":"\\"}"#, r#"{"a":true,"b":null,"c":"\\"}"#),
            ("{\"a\":\"x\n{\"b\":NaN}", "{\"a\":\"x\n{\"b\":\"NaN\"}"),
            ("NaN", "\"NaN\""),
            ("-", "-"),
            ("[Inf,-Inf,-NaN,-1]", r#"["Infinity","-Infinity","NaN",-1]"#),
        ] {
            let mut read = String::new();
            Infinite::new(text.as_bytes()).read_to_string(&mut read).unwrap();
            assert_eq!(read, want);
            let mut slow = Infinite { part: vec![0], ..Infinite::new(text.as_bytes()) };
            read.clear();
            slow.read_to_string(&mut read).unwrap();
            assert_eq!(read, want, "byte by byte");
        }
    }
}

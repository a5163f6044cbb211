//! Quotes `NaN`, `Infinity` and `-Infinity` in JSON. Python, OpenMLDB and others write them unquoted, sometimes as
//! `Inf`, which standard JSON does not allow.

use std::io::{self, Read};

const CHUNK_BYTES: usize = 64 << 10;

/// A reader that turns bare non-finite numbers in JSON into strings.
pub struct NonFiniteQuoter<R> {
    inner: R,
    chunk: Vec<u8>,
    output: Vec<u8>,
    consumed: usize,
    state: LexerState,
}

/// The lexer state after the last byte.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LexerState {
    Outside,
    Text,
    /// After a backslash in a string.
    Escape,
    /// After a minus sign that has not been output yet.
    Minus,
    /// Inside a non-finite number that starts at this offset in the output.
    Number(usize),
}

impl<R: Read> NonFiniteQuoter<R> {
    /// Wraps a reader of JSON.
    pub fn new(inner: R) -> Self {
        let chunk = vec![0; CHUNK_BYTES];
        Self { inner, chunk, output: Vec::new(), consumed: 0, state: LexerState::Outside }
    }

    fn push_byte(&mut self, byte: u8) {
        use LexerState::{Escape, Minus, Number, Outside, Text};
        let starts_number = matches!(byte, b'N' | b'I');

        // Continue the pending token, or finish it if this byte does not belong to it.
        match self.state {
            Number(_) if byte.is_ascii_alphabetic() => return self.output.push(byte),
            Minus if starts_number => {
                self.state = Number(self.output.len());
                return self.output.extend([b'-', byte]);
            }
            Number(_) | Minus => self.finish_token(),
            _ => {}
        }

        self.state = match (self.state, byte) {
            // A line break ends any string, so that a malformed line does not affect the next one.
            (_, b'\n' | b'\r') => Outside,
            (Text, b'\\') => Escape,
            (Text, b'"') => Outside,
            (Text | Escape, _) => Text,
            (_, b'"') => Text,
            (_, b'-') => {
                self.state = Minus;
                return;
            }
            _ if starts_number => Number(self.output.len()),
            _ => Outside,
        };
        self.output.push(byte);
    }

    /// Outputs the pending non-finite number or minus sign.
    fn finish_token(&mut self) {
        match std::mem::replace(&mut self.state, LexerState::Outside) {
            LexerState::Number(start) => {
                let name = match &self.output[start..] {
                    b"Inf" => b"Infinity".to_vec(),
                    b"-Inf" => b"-Infinity".to_vec(),
                    b"-NaN" => b"NaN".to_vec(),
                    name => name.to_vec(),
                };

                self.output.truncate(start);
                self.output.push(b'"');
                self.output.extend(name);
                self.output.push(b'"');
            }
            LexerState::Minus => self.output.push(b'-'),
            _ => {}
        }
    }
}

impl<R: Read> Read for NonFiniteQuoter<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // A non-finite number is held back until it is complete.
        let ready_end = |this: &Self| match this.state {
            LexerState::Number(start) => start,
            _ => this.output.len(),
        };

        while self.consumed == ready_end(self) {
            self.output.drain(..self.consumed);
            if let LexerState::Number(start) = &mut self.state {
                *start = 0;
            }
            self.consumed = 0;

            let read = self.inner.read(&mut self.chunk)?;
            if read == 0 {
                self.finish_token();
                if self.output.is_empty() {
                    return Ok(0);
                }
            }
            for i in 0..read {
                self.push_byte(self.chunk[i]);
            }
        }

        let length = buffer.len().min(ready_end(self) - self.consumed);
        buffer[..length].copy_from_slice(&self.output[self.consumed..self.consumed + length]);
        self.consumed += length;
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
            NonFiniteQuoter::new(text.as_bytes()).read_to_string(&mut read).unwrap();
            assert_eq!(read, want);
            let mut slow =
                NonFiniteQuoter { chunk: vec![0], ..NonFiniteQuoter::new(text.as_bytes()) };
            read.clear();
            slow.read_to_string(&mut read).unwrap();
            assert_eq!(read, want, "byte by byte");
        }
    }
}

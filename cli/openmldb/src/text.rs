//! Parses protobuf's text format, as used by `table_meta.txt` and `MANIFEST`.
//!
//! * No schema is needed. The caller asks for the fields that it knows, and the others are ignored.
//! * Memory use is a small multiple of the input size, and nesting is bounded.

/// The nesting limit. OpenMLDB's messages need a depth of 3.
const MAX_DEPTH: usize = 32;

/// An error in parsing a message or in reading one of its fields.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TextError {
    #[error("{error} in line {line}")]
    Syntax { error: SyntaxError, line: usize },
    #[error("`{field}: {value}` is not a valid number")]
    InvalidNumber { field: String, value: String },
    #[error("`{field}` is not a number")]
    NotANumber { field: String },
}

/// A violation of the grammar of the text format.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SyntaxError {
    #[error("messages are nested too deeply")]
    TooDeep,
    #[error("the text ends within a message")]
    UnclosedMessage,
    #[error("`[{name}` has no end")]
    UnclosedExtension { name: String },
    #[error("expected a colon after a name")]
    MissingColon,
    #[error("expected a name or a value")]
    MissingWord,
    #[error("a string is not terminated")]
    UnclosedString,
    #[error("a string has an unknown escape")]
    UnknownEscape,
}

/// The fields of a message in order. A repeated field appears several times.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Message(Vec<(String, Field)>);

#[derive(Clone, Debug, PartialEq)]
enum Field {
    /// A number or an enum value.
    Word(String),
    /// A quoted string.
    Text(Vec<u8>),
    Message(Message),
}

impl Message {
    pub(crate) fn parse(text: &[u8]) -> Result<Self, TextError> {
        let mut parser = Parser { text, at: 0 };
        let message = parser.fields(None, 0).map_err(|error| {
            let line = 1 + parser.text[..parser.at].iter().filter(|&&b| b == b'\n').count();
            TextError::Syntax { error, line }
        })?;
        Ok(message)
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| name.as_str())
    }

    fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Field> {
        self.0.iter().filter(move |(n, _)| n == name).map(|(_, field)| field)
    }

    /// Returns the last occurrence of a field, which wins for non-repeated fields, as in protobuf.
    fn last(&self, name: &str) -> Option<&Field> {
        self.0.iter().rfind(|(n, _)| n == name).map(|(_, field)| field)
    }

    /// Returns the messages in a repeated field.
    pub(crate) fn messages<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Self> {
        self.all(name).filter_map(|field| match field {
            Field::Message(message) => Some(message),
            _ => None,
        })
    }

    /// Returns the strings in a repeated field.
    pub(crate) fn texts<'a>(&'a self, name: &'a str) -> impl Iterator<Item = String> {
        self.all(name).filter_map(|field| match field {
            Field::Text(text) => Some(String::from_utf8_lossy(text).into_owned()),
            _ => None,
        })
    }

    pub(crate) fn text(&self, name: &str) -> Option<String> {
        self.texts(name).last()
    }

    /// Returns an unquoted value, or `None` if the field is missing or has another type.
    pub(crate) fn word(&self, name: &str) -> Option<&str> {
        match self.last(name)? {
            Field::Word(word) => Some(word),
            _ => None,
        }
    }

    /// Parses a numeric field. A missing field is 0.
    pub(crate) fn number<T: std::str::FromStr + Default>(
        &self,
        name: &str,
    ) -> Result<T, TextError> {
        match self.last(name) {
            None => Ok(T::default()),
            Some(Field::Word(word)) => word
                .parse()
                .map_err(|_| TextError::InvalidNumber { field: name.into(), value: word.clone() }),
            Some(_) => Err(TextError::NotANumber { field: name.into() }),
        }
    }
}

struct Parser<'a> {
    text: &'a [u8],
    at: usize,
}

impl Parser<'_> {
    fn peek(&self) -> Option<u8> {
        self.text.get(self.at).copied()
    }

    /// Skips whitespace and comments, and returns the next byte without consuming it.
    fn skip_to_token(&mut self) -> Option<u8> {
        while let Some(byte) = self.peek() {
            if byte == b'#' {
                while self.peek().is_some_and(|b| b != b'\n') {
                    self.at += 1;
                }
            } else if byte.is_ascii_whitespace() {
                self.at += 1;
            } else {
                return Some(byte);
            }
        }
        None
    }

    /// Consumes `byte` if it comes next, and returns whether it did.
    fn consume(&mut self, byte: u8) -> bool {
        let found = self.skip_to_token() == Some(byte);
        self.at += usize::from(found);
        found
    }

    /// Parses fields up to the closing byte `end`, or to the end of the text.
    fn fields(&mut self, end: Option<u8>, depth: usize) -> Result<Message, SyntaxError> {
        if depth > MAX_DEPTH {
            return Err(SyntaxError::TooDeep);
        }
        let mut fields = Vec::new();
        loop {
            match self.skip_to_token() {
                None if end.is_none() => return Ok(Message(fields)),
                None => return Err(SyntaxError::UnclosedMessage),
                Some(byte) if Some(byte) == end => {
                    self.at += 1;
                    return Ok(Message(fields));
                }
                Some(b',' | b';') => {
                    self.at += 1;
                    continue;
                }
                Some(_) => {}
            }
            let name = if self.consume(b'[') {
                let name = self.word()?;
                if !self.consume(b']') {
                    return Err(SyntaxError::UnclosedExtension { name });
                }
                name
            } else {
                self.word()?
            };
            let colon = self.consume(b':');
            if self.consume(b'[') {
                while !self.consume(b']') {
                    fields.push((name.clone(), self.field(true, depth)?));
                    self.consume(b',');
                }
            } else {
                let field = self.field(colon, depth)?;
                fields.push((name, field));
            }
        }
    }

    fn field(&mut self, colon: bool, depth: usize) -> Result<Field, SyntaxError> {
        match self.skip_to_token() {
            Some(b'{') => {
                self.at += 1;
                self.fields(Some(b'}'), depth + 1).map(Field::Message)
            }
            Some(b'<') => {
                self.at += 1;
                self.fields(Some(b'>'), depth + 1).map(Field::Message)
            }
            _ if !colon => Err(SyntaxError::MissingColon),
            Some(b'"' | b'\'') => {
                let mut text = Vec::new();
                while let Some(quote @ (b'"' | b'\'')) = self.skip_to_token() {
                    self.at += 1;
                    self.quoted(quote, &mut text)?;
                }
                Ok(Field::Text(text))
            }
            _ => self.word().map(Field::Word),
        }
    }

    fn word(&mut self) -> Result<String, SyntaxError> {
        self.skip_to_token();
        let from = self.at;
        let part = |b: u8| b.is_ascii_alphanumeric() || b"_.+-/".contains(&b);
        while self.peek().is_some_and(part) {
            self.at += 1;
        }
        match &self.text[from..self.at] {
            [] => Err(SyntaxError::MissingWord),
            word => Ok(String::from_utf8_lossy(word).into_owned()),
        }
    }

    /// Appends the rest of a quoted string to `text`, resolving C escapes.
    fn quoted(&mut self, quote: u8, text: &mut Vec<u8>) -> Result<(), SyntaxError> {
        loop {
            let byte = self.peek().filter(|&b| b != b'\n').ok_or(SyntaxError::UnclosedString)?;
            self.at += 1;
            if byte == quote {
                return Ok(());
            }
            if byte != b'\\' {
                text.push(byte);
                continue;
            }
            let escape = self.peek().ok_or(SyntaxError::UnclosedString)?;
            self.at += 1;
            text.push(match escape {
                b'n' => b'\n',
                b'r' => b'\r',
                b't' => b'\t',
                b'a' => 7,
                b'b' => 8,
                b'v' => 11,
                b'f' => 12,
                b'0'..=b'7' => {
                    self.at -= 1;
                    self.digits(8, 3)
                }
                b'x' | b'X' => self.digits(16, 2),
                b'\\' | b'"' | b'\'' | b'?' => escape,
                _ => return Err(SyntaxError::UnknownEscape),
            });
        }
    }

    fn digits(&mut self, base: u32, max_digits: usize) -> u8 {
        let mut value = 0;
        for _ in 0..max_digits {
            let Some(digit) = self.peek().and_then(|b| char::from(b).to_digit(base)) else { break };
            value = value * base + digit;
            self.at += 1;
        }
        // A value above 255 is invalid. Like protobuf's own parser, keep the low byte.
        value.to_le_bytes()[0]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_all_message_and_value_syntaxes() {
        let text = br#"
            tid: 12, name: "ev" 'en' "ts"; # a comment: {
            part { pid: 0 } part: { pid: 1 } part < pid: 2 >
            replicas: ["a", "b"] [unknown.field]: -1.5e3
            note: "Zo\303\253 \"x\" {a: 1}\n# no comment\x41"
            mode: kTableLeader
        "#;
        let message = Message::parse(text).unwrap();
        assert_eq!(message.number::<u32>("tid"), Ok(12));
        assert_eq!(message.text("name").unwrap(), "events");
        let parts: Vec<u32> = message.messages("part").map(|m| m.number("pid").unwrap()).collect();
        assert_eq!(parts, [0, 1, 2]);
        assert_eq!(message.texts("replicas").collect::<Vec<_>>(), ["a", "b"]);
        assert_eq!(message.text("note").unwrap(), "Zoë \"x\" {a: 1}\n# no commentA");
        assert_eq!(message.word("mode"), Some("kTableLeader"));
        assert_eq!(message.number::<u64>("missing"), Ok(0));
        assert!(message.number::<u32>("mode").is_err());
    }

    #[test]
    fn syntax_error_names_the_line() {
        for (text, line) in [
            ("a: 1\nb", 2),
            ("a {\n\n", 3),
            ("a: \"x\n\"", 1),
            ("a: 1 }", 1),
            ("a: [1", 1),
            ("a: \"\\q\"", 1),
        ] {
            let error = Message::parse(text.as_bytes()).unwrap_err().to_string();
            assert!(error.ends_with(&format!("in line {line}")), "{text:?}: {error}");
        }
        assert!(Message::parse("a{".repeat(100_000).as_bytes()).is_err());
    }
}

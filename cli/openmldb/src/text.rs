//! Parses protobuf's text format, as used by `table_meta.txt` and `MANIFEST`, and by the files that the nameserver
//! shell reads.
//!
//! * No schema is needed. The caller asks for the fields that it knows, and the others are ignored.
//! * Memory use is a small multiple of the input size, and nesting is bounded.

/// A variant of the format. The two give different meanings to a string such as `"\x41"`, so neither covers the other.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Dialect {
    /// The format in which OpenMLDB writes its files.
    Protobuf,
    /// The format that [`Message::parse_shell_file`] describes.
    Shell,
}

impl Dialect {
    /// Returns the nesting limit. OpenMLDB's messages need a depth of 3.
    fn max_depth(self) -> usize {
        match self {
            Self::Protobuf => 32,
            Self::Shell => 16,
        }
    }

    /// Returns the bytes that a word may contain besides letters and digits.
    fn word_punctuation(self) -> &'static [u8] {
        match self {
            Self::Protobuf => b"_.+-/",
            Self::Shell => b"_.+-",
        }
    }

    /// Returns the length of the whitespace character with which `text` starts, if any.
    fn whitespace_len(self, text: &[u8]) -> Option<usize> {
        match self {
            Self::Protobuf => text.first()?.is_ascii_whitespace().then_some(1),
            Self::Shell => {
                let prefix = &text[..text.len().min(char::MAX.len_utf8())];
                let first = prefix.utf8_chunks().next()?.valid().chars().next()?;
                first.is_whitespace().then_some(first.len_utf8())
            }
        }
    }
}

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
    #[error("expected a comma between the values of a list")]
    MissingComma,
    #[error("expected a name or a value")]
    MissingWord,
    #[error("a string is not terminated")]
    UnclosedString,
    #[error("a string has an unknown escape")]
    UnknownEscape,
}

/// The fields of a message in order. A repeated field appears several times.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Message(Vec<(String, Value)>);

/// The value of a field.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// A number or an enum value, or a quoted string in a file of the shell.
    Word(String),
    /// A quoted string in a file of OpenMLDB.
    Text(Vec<u8>),
    /// A nested message.
    Message(Message),
}

impl Message {
    pub(crate) fn parse(text: &[u8]) -> Result<Self, TextError> {
        let mut parser = Parser { text, position: 0, dialect: Dialect::Protobuf };
        let message = parser.fields(None, 0).map_err(|error| {
            let line = 1 + parser.text[..parser.position].iter().filter(|&&b| b == b'\n').count();
            TextError::Syntax { error, line }
        })?;
        Ok(message)
    }

    /// Parses a table or partition file of the nameserver shell. Returns `None` on a syntax error.
    ///
    /// Such a file has no extensions, adjacent strings, empty lists or surplus separators, but it may contain Unicode
    /// whitespace. A backslash quotes the next character, except in `\n` and `\t`.
    #[must_use]
    pub fn parse_shell_file(text: &str) -> Option<Self> {
        Parser { text: text.as_bytes(), position: 0, dialect: Dialect::Shell }.fields(None, 0).ok()
    }

    /// Returns the names and values of the fields in order.
    pub fn iter(&self) -> std::slice::Iter<'_, (String, Value)> {
        self.0.iter()
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| name.as_str())
    }

    fn values<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Value> {
        self.0.iter().filter(move |(field_name, _)| field_name == name).map(|(_, field)| field)
    }

    /// Returns the last occurrence of a field, which wins for non-repeated fields, as in protobuf.
    fn last(&self, name: &str) -> Option<&Value> {
        self.0.iter().rfind(|(field_name, _)| field_name == name).map(|(_, field)| field)
    }

    /// Returns the messages in a repeated field.
    pub(crate) fn messages<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Self> {
        self.values(name).filter_map(|field| match field {
            Value::Message(message) => Some(message),
            _ => None,
        })
    }

    /// Returns the strings in a repeated field.
    pub(crate) fn texts<'a>(&'a self, name: &'a str) -> impl Iterator<Item = String> {
        self.values(name).filter_map(|field| match field {
            Value::Text(text) => Some(String::from_utf8_lossy(text).into_owned()),
            _ => None,
        })
    }

    pub(crate) fn text(&self, name: &str) -> Option<String> {
        self.texts(name).last()
    }

    /// Returns an unquoted value, or `None` if the field is missing or has another type.
    pub(crate) fn word(&self, name: &str) -> Option<&str> {
        match self.last(name)? {
            Value::Word(word) => Some(word),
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
            Some(Value::Word(word)) => word
                .parse()
                .map_err(|_| TextError::InvalidNumber { field: name.into(), value: word.clone() }),
            Some(_) => Err(TextError::NotANumber { field: name.into() }),
        }
    }
}

impl<'a> IntoIterator for &'a Message {
    type Item = &'a (String, Value);
    type IntoIter = std::slice::Iter<'a, (String, Value)>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

struct Parser<'a> {
    text: &'a [u8],
    position: usize,
    dialect: Dialect,
}

impl Parser<'_> {
    fn peek(&self) -> Option<u8> {
        self.text.get(self.position).copied()
    }

    /// Skips whitespace and comments, and returns the next byte without consuming it.
    fn skip_to_token(&mut self) -> Option<u8> {
        while let Some(byte) = self.peek() {
            if byte == b'#' {
                while self.peek().is_some_and(|b| b != b'\n') {
                    self.position += 1;
                }
            } else if let Some(len) = self.dialect.whitespace_len(&self.text[self.position..]) {
                self.position += len;
            } else {
                return Some(byte);
            }
        }
        None
    }

    /// Consumes `byte` if it comes next, and returns whether it did.
    fn consume(&mut self, byte: u8) -> bool {
        let is_next = self.skip_to_token() == Some(byte);
        self.position += usize::from(is_next);
        is_next
    }

    /// Parses fields up to the closing byte `end`, or to the end of the text.
    fn fields(&mut self, end: Option<u8>, depth: usize) -> Result<Message, SyntaxError> {
        if depth > self.dialect.max_depth() {
            return Err(SyntaxError::TooDeep);
        }

        let mut fields = Vec::new();
        loop {
            match self.skip_to_token() {
                None if end.is_none() => return Ok(Message(fields)),
                None => return Err(SyntaxError::UnclosedMessage),
                Some(byte) if Some(byte) == end => {
                    self.position += 1;
                    return Ok(Message(fields));
                }
                Some(b',' | b';') if self.dialect == Dialect::Protobuf => {
                    self.position += 1;
                    continue;
                }
                Some(_) => {}
            }

            let name = self.name()?;
            let has_colon = self.consume(b':');
            if self.consume(b'[') {
                let values = self.list(has_colon, depth)?;
                fields.extend(values.into_iter().map(|value| (name.clone(), value)));
            } else {
                fields.push((name, self.value(has_colon, depth)?));
            }
            let _separator = self.consume(b',') || self.consume(b';');
        }
    }

    /// Parses the name of a field, or that of an extension in brackets.
    fn name(&mut self) -> Result<String, SyntaxError> {
        let is_extension = self.dialect == Dialect::Protobuf && self.consume(b'[');
        let name = self.word()?;
        if is_extension && !self.consume(b']') {
            return Err(SyntaxError::UnclosedExtension { name });
        }
        Ok(name)
    }

    /// Parses the rest of a list after its opening bracket.
    fn list(&mut self, has_colon: bool, depth: usize) -> Result<Vec<Value>, SyntaxError> {
        let mut values = Vec::new();
        match self.dialect {
            Dialect::Protobuf => {
                while !self.consume(b']') {
                    values.push(self.value(true, depth)?);
                    self.consume(b',');
                }
            }
            Dialect::Shell if !has_colon => return Err(SyntaxError::MissingColon),
            Dialect::Shell => {
                values.push(self.value(true, depth)?);
                while !self.consume(b']') {
                    if !self.consume(b',') {
                        return Err(SyntaxError::MissingComma);
                    }
                    values.push(self.value(true, depth)?);
                }
            }
        }
        Ok(values)
    }

    /// Parses one value. Only a nested message may omit the colon after its name. List elements need no colon of their
    /// own, so `has_colon` is true for them.
    fn value(&mut self, has_colon: bool, depth: usize) -> Result<Value, SyntaxError> {
        match self.skip_to_token() {
            Some(b'{') => {
                self.position += 1;
                self.fields(Some(b'}'), depth + 1).map(Value::Message)
            }
            Some(b'<') => {
                self.position += 1;
                self.fields(Some(b'>'), depth + 1).map(Value::Message)
            }
            _ if !has_colon => Err(SyntaxError::MissingColon),
            Some(b'"' | b'\'') => {
                // Protobuf concatenates adjacent strings.
                let mut text = Vec::new();
                while let Some(quote @ (b'"' | b'\'')) = self.skip_to_token() {
                    self.position += 1;
                    self.quoted(quote, &mut text)?;
                    if self.dialect == Dialect::Shell {
                        return Ok(Value::Word(String::from_utf8_lossy(&text).into_owned()));
                    }
                }
                Ok(Value::Text(text))
            }
            _ => self.word().map(Value::Word),
        }
    }

    fn word(&mut self) -> Result<String, SyntaxError> {
        self.skip_to_token();
        let from = self.position;
        let punctuation = self.dialect.word_punctuation();
        let is_word_byte = |b: u8| b.is_ascii_alphanumeric() || punctuation.contains(&b);
        while self.peek().is_some_and(is_word_byte) {
            self.position += 1;
        }

        match &self.text[from..self.position] {
            [] => Err(SyntaxError::MissingWord),
            word => Ok(String::from_utf8_lossy(word).into_owned()),
        }
    }

    /// Appends the rest of a quoted string to `text`, resolving its escapes.
    fn quoted(&mut self, quote: u8, text: &mut Vec<u8>) -> Result<(), SyntaxError> {
        loop {
            let byte = self.peek().filter(|&b| b != b'\n').ok_or(SyntaxError::UnclosedString)?;
            self.position += 1;
            if byte == quote {
                return Ok(());
            }
            if byte != b'\\' {
                text.push(byte);
                continue;
            }

            let escape = self.peek().ok_or(SyntaxError::UnclosedString)?;
            self.position += 1;
            text.push(match escape {
                b'n' => b'\n',
                b't' => b'\t',
                _ if self.dialect == Dialect::Shell => escape,
                b'r' => b'\r',
                b'a' => 7,  // bell
                b'b' => 8,  // backspace
                b'v' => 11, // vertical tab
                b'f' => 12, // form feed
                b'0'..=b'7' => {
                    // The byte after the backslash is already the first of up to three octal digits.
                    self.position -= 1;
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
            self.position += 1;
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

    #[test]
    fn shell_files_have_their_own_escapes_and_whitespace() {
        let message = Message::parse_shell_file("a:\u{3000}'\\x41\\r\\é\\t'").unwrap();
        assert_eq!(message.word("a"), Some("x41ré\t"));
    }

    #[test]
    fn parses_shell_files() {
        let word = |w: &str| Value::Word(w.into());
        let text = "# a table\nname: \"t\\\"1\" partition_num : 8\n\
                    ttl { ttl_type: kLatestTime, lat_ttl: 3 }\nc: ['a', 'b']; d < x: -1 >";
        let message = Message::parse_shell_file(text).unwrap();
        assert_eq!(
            message.0,
            [
                ("name".into(), word("t\"1")),
                ("partition_num".into(), word("8")),
                (
                    "ttl".into(),
                    Value::Message(Message(vec![
                        ("ttl_type".into(), word("kLatestTime")),
                        ("lat_ttl".into(), word("3"))
                    ]))
                ),
                ("c".into(), word("a")),
                ("c".into(), word("b")),
                ("d".into(), Value::Message(Message(vec![("x".into(), word("-1"))]))),
            ]
        );
        assert_eq!(Message::parse_shell_file(""), Some(Message::default()));
    }

    #[test]
    fn rejects_invalid_shell_files() {
        for bad in [
            "name",
            "name \"t\"",
            "name: ",
            "a { b: 1",
            "a: 1 }",
            "a: \"x",
            "a: [1, 2",
            "a [1]",
            "a: []",
            "a: [1,]",
            "a: [1 2]",
            "a: 1;;",
            "[a]: 1",
            "a: b/c",
            "a: 'b' 'c'",
            ": 1",
            "a: \"x\ny\"",
            "é: 1",
        ] {
            assert_eq!(Message::parse_shell_file(bad), None, "{bad}");
        }
        assert_eq!(Message::parse_shell_file(&"a {".repeat(100)), None);
    }
}

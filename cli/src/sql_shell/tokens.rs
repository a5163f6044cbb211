//! Splits SQL into statements and tokens.

use anyhow::{Result, anyhow};

/// The maximum number of characters of a token that a syntax error quotes.
const MAX_QUOTED_TOKEN_CHARS: usize = 60;

/// The syntax error for a statement that ends prematurely. The shell then reads another line.
#[derive(Debug, thiserror::Error)]
#[error("syntax error: expected {expected}, found the end of the statement")]
pub(super) struct UnexpectedEnd {
    expected: String,
}

/// A token. Words keep their case, because names are case-sensitive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Token {
    /// A keyword, a name, or a number with its unit, such as `30d`.
    Word(String),
    /// A name in backticks.
    Name(String),
    /// A string in single or double quotes.
    String(String),
    Symbol(char),
}

/// The text ends inside a string, a name in backticks, or a comment.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Unterminated;

impl Token {
    /// Returns whether the token has this character.
    pub(super) fn contains(&self, character: char) -> bool {
        match self {
            Self::Word(text) | Self::Name(text) | Self::String(text) => text.contains(character),
            Self::Symbol(symbol) => *symbol == character,
        }
    }
}

/// A token, with what the parser ignores of its spelling.
pub(super) struct Lexeme {
    pub(super) token: Token,
    /// Whether whitespace or a comment precedes the token.
    follows_gap: bool,
    pub(super) spans_lines: bool,
}

pub(super) fn tokenize(text: &str) -> Result<Vec<Token>, Unterminated> {
    Ok(scan(text)?.into_iter().map(|lexeme| lexeme.token).collect())
}

pub(super) fn scan(mut text: &str) -> Result<Vec<Lexeme>, Unterminated> {
    let mut lexemes = Vec::new();
    let mut follows_gap = false;
    while let Some(first) = text.chars().next() {
        let is_word = |c: char| c.is_alphanumeric() || c == '_';

        // Each branch consumes one token, comment or stretch of whitespace, and yields the remaining text.
        let (token, rest) = if first.is_whitespace() {
            (None, text.trim_start())
        } else if text.starts_with("--") || first == '#' {
            (None, text.split_once(['\n', '\r']).map_or("", |(_, rest)| rest))
        } else if let Some(comment) = text.strip_prefix("/*") {
            (None, comment.split_once("*/").ok_or(Unterminated)?.1)
        } else if matches!(first, '`' | '\'' | '"') {
            let (content, rest) = quoted(&text[1..], first)?;
            (Some(if first == '`' { Token::Name(content) } else { Token::String(content) }), rest)
        } else if is_word(first) {
            let (word, rest) = text.split_at(text.find(|c| !is_word(c)).unwrap_or(text.len()));
            (Some(Token::Word(word.into())), rest)
        } else {
            (Some(Token::Symbol(first)), &text[first.len_utf8()..])
        };

        let is_gap = token.is_none();
        let spans_lines = text[..text.len() - rest.len()].contains('\n');
        lexemes.extend(token.map(|token| Lexeme { token, follows_gap, spans_lines }));
        follows_gap = is_gap;
        text = rest;
    }
    Ok(lexemes)
}

/// Writes a statement with PostgreSQL's quotes, and without comments.
pub(super) fn to_postgresql(lexemes: &[Lexeme]) -> String {
    let mut text = String::new();
    for lexeme in lexemes {
        if lexeme.follows_gap && !text.is_empty() {
            text.push(' ');
        }
        match &lexeme.token {
            Token::Word(word) => text.push_str(word),
            Token::Name(name) => text.extend(["\"", &name.replace('"', "\"\""), "\""]),
            Token::String(string) => text.extend(["'", &string.replace('\'', "''"), "'"]),
            Token::Symbol(symbol) => text.push(*symbol),
        }
    }
    text
}

/// Returns the content up to the closing quote, and what follows it. A backslash that starts no escape is kept.
fn quoted(text: &str, quote: char) -> Result<(String, &str), Unterminated> {
    let mut content = String::new();
    let mut chars = text.char_indices().peekable();

    while let Some((offset, c)) = chars.next() {
        match c {
            _ if c == quote => return Ok((content, &text[offset + 1..])),
            '\\' => content.push(match chars.next_if(|(_, next)| "\\'\"`nrt".contains(*next)) {
                Some((_, 'n')) => '\n',
                Some((_, 'r')) => '\r',
                Some((_, 't')) => '\t',
                Some((_, escaped)) => escaped,
                None => c,
            }),
            _ => content.push(c),
        }
    }
    Err(Unterminated)
}

/// Writes a name in backticks.
pub(super) fn quote_name(name: &str) -> String {
    format!("`{}`", name.replace('\\', "\\\\").replace('`', "\\`"))
}

/// The tokens of one statement that have yet to be parsed.
pub(super) struct Cursor<'a>(pub(super) &'a [Token]);

impl Cursor<'_> {
    /// Consumes these keywords, if all of them come next.
    pub(super) fn keywords(&mut self, keywords: &str) -> bool {
        let mut rest = self.0.iter();
        let is_next = |keyword| matches!(rest.next(), Some(Token::Word(word)) if word.eq_ignore_ascii_case(keyword));
        let is_match = keywords.split(' ').all(is_next);
        if is_match {
            self.0 = rest.as_slice();
        }
        is_match
    }

    /// Consumes this symbol, if it comes next.
    pub(super) fn symbol(&mut self, symbol: char) -> bool {
        let is_match = self.0.first() == Some(&Token::Symbol(symbol));
        if is_match {
            self.0 = &self.0[1..];
        }
        is_match
    }

    pub(super) fn expect(&mut self, symbol: char) -> Result<()> {
        if self.symbol(symbol) { Ok(()) } else { Err(self.error(&format!("'{symbol}'"))) }
    }

    /// Consumes a word, a name or a string. `expected` describes it in the error if something else comes next.
    pub(super) fn text(&mut self, expected: &str) -> Result<String> {
        let Some((Token::Word(text) | Token::Name(text) | Token::String(text), rest)) =
            self.0.split_first()
        else {
            return Err(self.error(expected));
        };
        self.0 = rest;
        Ok(text.clone())
    }

    /// Parses items with commas between them, up to the closing symbol. A comma may follow the last one.
    pub(super) fn list<T>(
        &mut self,
        close: char,
        mut item: impl FnMut(&mut Self) -> Result<T>,
    ) -> Result<Vec<T>> {
        let mut items = Vec::new();
        while !self.symbol(close) {
            items.push(item(self)?);
            if !self.symbol(',') {
                return self.expect(close).map(|()| items);
            }
        }
        Ok(items)
    }

    pub(super) fn error(&self, expected: &str) -> anyhow::Error {
        let actual = match self.0.first() {
            None => return UnexpectedEnd { expected: expected.to_owned() }.into(),
            Some(Token::Symbol(symbol)) => format!("'{symbol}'"),
            Some(Token::Word(text) | Token::Name(text) | Token::String(text)) => {
                format!("'{}'", crate::print::quoted(text, MAX_QUOTED_TOKEN_CHARS))
            }
        };
        anyhow!("syntax error: expected {expected}, found {actual}")
    }
}

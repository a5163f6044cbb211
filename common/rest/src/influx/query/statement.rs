//! Parses the supported statements of InfluxQL, which semicolons separate.
//!
//! ```text
//! SHOW DATABASES
//! CREATE DATABASE name [WITH [DURATION d] [REPLICATION n] [SHARD DURATION d]
//!     [FUTURE LIMIT d] [PAST LIMIT d] [NAME name]]
//! ```
//!
//! Only `DURATION` has an effect. Scripts say `REPLICATION 1` because InfluxDB runs on one server, so obeying it would
//! silently give up redundancy.

use stela_client::{Code, Refusal};
use stela_types::schema::limits;

/// The maximum number of statements in a query, each of which may list all databases.
const MAX_STATEMENTS: usize = 16;
/// The number of characters of a query that an error quotes.
const MAX_QUOTED_CHARS: usize = 40;
const MINUTE_NS: u64 = 60_000_000_000;
/// The units of a duration, in ns. `ms` precedes `m`, which is its prefix.
const UNITS: [(&str, u64); 9] = [
    ("ns", 1),
    ("u", 1000),
    ("µ", 1000),
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", MINUTE_NS),
    ("h", 60 * MINUTE_NS),
    ("d", 24 * 60 * MINUTE_NS),
    ("w", 7 * 24 * 60 * MINUTE_NS),
];

/// A parsed statement.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Statement {
    CreateDatabase {
        name: String,
        /// The value of `DURATION`, if it is given. 0 means that rows never expire.
        ttl_minutes: Option<u64>,
    },
    ShowDatabases,
}

impl Statement {
    pub(super) fn is_read_only(&self) -> bool {
        *self == Self::ShowDatabases
    }
}

/// Parses a query of one or more statements.
pub(super) fn parse(query: &str) -> Result<Vec<Statement>, Refusal> {
    let mut parser = Parser { rest: query };
    parser.advance(0);
    parser.accept_semicolons();

    let mut statements = Vec::new();
    while statements.len() < MAX_STATEMENTS {
        statements.push(parser.statement()?);
        let is_terminated = parser.accept_semicolons();
        if parser.rest.is_empty() {
            return Ok(statements);
        }
        if !is_terminated {
            return Err(parser.error("the end of the statement"));
        }
    }
    Err(parser.error(&format!("at most {MAX_STATEMENTS} statements")))
}

struct Parser<'a> {
    /// The remaining text, which begins with a token or is empty.
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn statement(&mut self) -> Result<Statement, Refusal> {
        if self.accept_keywords("show databases") {
            return Ok(Statement::ShowDatabases);
        }
        if !self.accept_keywords("create database") {
            let text = "only CREATE DATABASE and SHOW DATABASES are supported; query rows through /dbs/DB/tables/TABLE/rows";
            return Err(Refusal::new(Code::InvalidParameter, text));
        }

        let name = self.name()?;
        let ttl_minutes =
            if self.accept_keywords("with") { self.retention_policy()? } else { None };
        Ok(Statement::CreateDatabase { name, ttl_minutes })
    }

    /// Parses the clauses after `WITH`, and returns the duration in minutes.
    fn retention_policy(&mut self) -> Result<Option<u64>, Refusal> {
        let length_before = self.rest.len();
        let ttl_minutes =
            if self.accept_keywords("duration") { Some(self.duration()?) } else { None };

        if self.accept_keywords("replication") {
            let count = self.peek_word();
            if !count.parse::<i32>().is_ok_and(|count| count > 0) {
                return Err(self.error("a positive number"));
            }
            self.advance(count.len());
        }
        for clause in ["shard duration", "future limit", "past limit"] {
            if self.accept_keywords(clause) {
                self.duration()?;
            }
        }
        if self.accept_keywords("name") {
            self.name()?;
        }

        if self.rest.len() == length_before {
            return Err(self
                .error("DURATION, REPLICATION, SHARD DURATION, FUTURE LIMIT, PAST LIMIT or NAME"));
        }
        Ok(ttl_minutes)
    }

    /// Parses a duration as a TTL in minutes that never expires a row too early: it is rounded up, and a duration
    /// beyond the longest TTL means no limit.
    fn duration(&mut self) -> Result<u64, Refusal> {
        if self.accept_keywords("inf") {
            return Ok(0);
        }

        let word = self.peek_word();
        let nanos =
            duration_ns(word).ok_or_else(|| self.error("a duration such as 30d, or INF"))?;
        self.advance(word.len());

        let minutes = nanos.div_ceil(MINUTE_NS);
        Ok(if minutes > limits::TTL_MINUTES { 0 } else { minutes })
    }

    /// Parses a name. Unlike InfluxDB, released versions accept punctuation in a name without quotes.
    fn name(&mut self) -> Result<String, Refusal> {
        if self.rest.starts_with('"') {
            return self.quoted_name();
        }

        let word = self.peek_word();
        if word.is_empty() {
            return Err(self.error("a name"));
        }
        self.advance(word.len());
        Ok(word.to_owned())
    }

    fn quoted_name(&mut self) -> Result<String, Refusal> {
        let quoted = self.rest;
        let mut characters = quoted.char_indices().skip(1);
        let mut name = String::new();
        while let Some((position, character)) = characters.next() {
            match character {
                '"' => {
                    self.advance(position + 1);
                    return Ok(name);
                }
                '\\' => match characters.next() {
                    Some((_, 'n')) => name.push('\n'),
                    Some((_, escaped @ ('\\' | '"' | '\''))) => name.push(escaped),
                    _ => return Err(self.error("a name with valid escape sequences")),
                },
                _ => name.push(character),
            }
        }
        Err(self.error("a name with a closing quote"))
    }

    /// Consumes all of these keywords, which spaces separate, or none.
    fn accept_keywords(&mut self, keywords: &str) -> bool {
        let start = self.rest;
        for keyword in keywords.split(' ') {
            if !self.peek_word().eq_ignore_ascii_case(keyword) {
                self.rest = start;
                return false;
            }
            self.advance(keyword.len());
        }
        true
    }

    /// Consumes semicolons, and returns whether there were any.
    fn accept_semicolons(&mut self) -> bool {
        let has_any = self.rest.starts_with(';');
        while self.rest.starts_with(';') {
            self.advance(1);
        }
        has_any
    }

    fn peek_word(&self) -> &'a str {
        let is_delimiter =
            |character: char| character.is_whitespace() || ";\"/".contains(character);
        self.rest.split(is_delimiter).next().unwrap_or_default()
    }

    /// Consumes a token of this length, and the spaces and comments after it.
    fn advance(&mut self, bytes: usize) {
        self.rest = self.rest[bytes..].trim_start();
        while let Some(rest) = after_comment(self.rest) {
            self.rest = rest.trim_start();
        }
    }

    fn error(&self, expected: &str) -> Refusal {
        let found: String = self.rest.chars().take(MAX_QUOTED_CHARS).collect();
        let text = format!("error parsing query: found '{found}', expected {expected}");
        Refusal::new(Code::InvalidParameter, text)
    }
}

/// Returns the text after the comment with which `text` begins, if it begins with one.
fn after_comment(text: &str) -> Option<&str> {
    if text.starts_with("--") {
        return Some(text.split_once('\n').map_or("", |(_, rest)| rest));
    }
    text.strip_prefix("/*")?.split_once("*/").map(|(_, rest)| rest)
}

/// Parses a duration such as `1h30m`.
fn duration_ns(mut text: &str) -> Option<u64> {
    let mut total: u64 = 0;
    loop {
        let (digits, rest) =
            text.split_at(text.find(|character: char| !character.is_ascii_digit())?);
        let (unit, unit_ns) = UNITS.into_iter().find(|(unit, _)| rest.starts_with(*unit))?;
        total = total.checked_add(digits.parse::<u64>().ok()?.checked_mul(unit_ns)?)?;

        text = &rest[unit.len()..];
        if text.is_empty() {
            return Some(total);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create(name: &str, ttl_minutes: Option<u64>) -> Statement {
        Statement::CreateDatabase { name: name.into(), ttl_minutes }
    }

    #[test]
    fn names_may_be_quoted() {
        for (query, name) in [
            (" create database my-db.1;\n", "my-db.1"),
            (r#"CREATE DATABASE"with""#, "with"),
            (r#"CREATE DATABASE "ä;\"b\\" WITH NAME "one week""#, r#"ä;"b\"#),
            ("-- first\nCREATE/* ; */DATABASE db -- last", "db"),
        ] {
            assert_eq!(parse(query), Ok(vec![create(name, None)]), "{query}");
        }
    }

    #[test]
    fn only_the_duration_sets_the_ttl() {
        for (clauses, minutes) in [
            ("DURATION 2w", Some(20_160)),
            ("duration 1h30m0s", Some(90)),
            ("DURATION 1h1ms1µ1ns", Some(61)),
            ("DURATION INF", Some(0)),
            ("DURATION 0s", Some(0)),
            ("DURATION 9999w", Some(0)),
            ("SHARD DURATION 1h", None),
            (
                "DURATION 1d REPLICATION 1 SHARD DURATION 1h FUTURE LIMIT 1h PAST LIMIT 2h NAME rp",
                Some(1440),
            ),
        ] {
            let query = format!("CREATE DATABASE db WITH {clauses}; SHOW DATABASES");
            let expected = vec![create("db", minutes), Statement::ShowDatabases];
            assert_eq!(parse(&query), Ok(expected), "{query}");
        }
    }

    #[test]
    fn errors_state_what_is_expected() {
        let too_many = "SHOW DATABASES;".repeat(MAX_STATEMENTS + 1);
        for (query, text) in [
            ("", "only CREATE DATABASE"),
            ("CREATE DATABASE a; DROP DATABASE b", "only CREATE DATABASE"),
            ("CREATE DATABASE", "a name"),
            ("CREATE DATABASE \"a", "closing quote"),
            ("CREATE DATABASE a b", "the end of the statement"),
            ("CREATE DATABASE a WITH", "DURATION, REPLICATION"),
            ("CREATE DATABASE a WITH DURATION 7", "a duration"),
            ("CREATE DATABASE a WITH DURATION 1y", "a duration"),
            ("CREATE DATABASE a WITH DURATION 99999999999w", "a duration"),
            ("CREATE DATABASE a WITH REPLICATION 0", "a positive number"),
            (too_many.as_str(), "at most 16 statements"),
        ] {
            let error = parse(query).unwrap_err();
            assert!(error.text.contains(text), "{query}: {error}");
        }
    }
}

//! `stela sql`: OpenMLDB's SQL shell. It shows and defines databases and tables, can [`insert`] and [`delete`] rows,
//! and passes a [`query`] to `stela-sql`.
//!
//! The parser is written by hand, because general SQL parsers do not know `INDEX(KEY=..., TTL=30d)`.
//!
//! **Invariant**: a statement that is not supported is rejected in one line that names Stela's counterpart.

mod create;
mod delete;
mod execute;
mod insert;
mod literal;
mod query;
mod statement;
mod status;
#[cfg(test)]
mod tests;
mod tokens;

use std::io::IsTerminal as _;
use std::process::ExitCode;

use stela_client::Client;

use self::query::QueryRunner;
pub(crate) use self::statement::STATEMENTS;
use self::statement::{Statement, UnsupportedStatement};
use self::tokens::{Cursor, Lexeme, Token, UnexpectedEnd, scan, tokenize};
use crate::flags::Flags;
use crate::ns::{self, ClusterConnection};
use crate::print::{self, Answer, AnswerPart, Cell, Style, Table};
use crate::shell::{self, CompletionSource, Confirm, INVALID_BYTES, Options, Shell, Words};

const MAX_STATEMENT_BYTES: usize = 1 << 20;
/// A name that no database can have.
const NO_DATABASE: &str = "(not selected)";

/// Runs the client. `usage` is the exit status for invalid flags.
pub(crate) fn main(flags: &Flags, usage: u8) -> ExitCode {
    let options = Options::new(flags);
    let ClusterConnection { runtime, client, nameservers, .. } =
        match ns::connect_cluster(flags, &options, usage) {
            Ok(connection) => connection,
            Err(status) => return status,
        };

    let is_scripted = !std::io::stdin().is_terminal();
    let mut session = Session {
        client,
        queries: QueryRunner::new(flags, &nameservers),
        db: flags.text("database").to_owned(),
        pending: String::new(),
        is_scripted,
        confirms_drops: !is_scripted && options.command.is_none(),
        json: options.style.json,
    };
    shell::run(&mut session, &options, &runtime)
}

struct Session {
    client: Client,
    queries: QueryRunner,
    /// The selected database, or an empty string.
    db: String,
    /// The lines of a statement that has not ended yet.
    pending: String,
    is_scripted: bool,
    /// Whether a drop needs confirmation. In a script, the prompt would consume the next statement.
    confirms_drops: bool,
    json: bool,
}

/// Returns whether the text continues on the next line. A line without a semicolon is a complete statement, unless it
/// has an open parenthesis, ends prematurely, or starts a query or a statement that may have further clauses.
fn is_incomplete(text: &str) -> bool {
    let Ok(tokens) = tokenize(text) else { return true };
    let last = tokens.rsplit(|token| *token == Token::Symbol(';')).next().unwrap_or_default();

    let count = |symbol| last.iter().filter(|token| **token == Token::Symbol(symbol)).count();
    let lacks_end = || {
        !last.is_empty() && statement::parse(last).is_err_and(|error| error.is::<UnexpectedEnd>())
    };
    count('(') > count(')')
        || ["create", "drop", "insert", "delete"].iter().any(|word| Cursor(last).keywords(word))
        || statement::is_query(last)
        || lacks_end()
}

fn parse(lexemes: &[Lexeme]) -> anyhow::Result<Statement> {
    let tokens: Vec<Token> = lexemes.iter().map(|lexeme| lexeme.token.clone()).collect();
    if tokens.iter().any(|token| token.contains(INVALID_BYTES)) {
        anyhow::bail!("the statement is not UTF-8, and is not executed: save the script as UTF-8");
    }
    let statement = statement::parse(&tokens)?;

    // The shell trims its lines, which would change such a string.
    let has_values =
        matches!(statement, Statement::Insert(..) | Statement::Delete(..) | Statement::Query);
    if has_values && lexemes.iter().any(|lexeme| lexeme.spans_lines) {
        anyhow::bail!("syntax error: a string spans several lines: close its quote, or write \\n");
    }
    Ok(statement)
}

impl Session {
    /// Runs the pending statements, up to the first one that fails.
    async fn run_pending(&mut self, prompt: &mut dyn Confirm) -> Answer {
        let Ok(lexemes) = scan(&std::mem::take(&mut self.pending)) else {
            return Answer::failed("Error: syntax error: a quote or a comment is not closed");
        };

        let statements = lexemes.split(|lexeme| lexeme.token == Token::Symbol(';'));
        let mut combined = Answer::default();
        for lexemes in statements.filter(|lexemes| !lexemes.is_empty()) {
            let parsed = parse(lexemes);
            if combined.failed || parsed.is_err() {
                self.skip(lexemes);
            }
            if combined.failed {
                continue;
            }

            let answer = match parsed {
                Ok(statement) => Box::pin(self.execute(statement, lexemes, prompt))
                    .await
                    .unwrap_or_else(|e| Answer::failed(format!("Error: {}", e.text))),
                Err(error) if error.is::<UnsupportedStatement>() => Answer::error(&error),
                Err(error) => Answer::failed(format!("Error: {error:#}")),
            };
            if answer.failed && self.json {
                print_tables(&mut combined);
            }

            combined.parts.extend(answer.parts);
            combined.causes.extend(answer.causes);
            combined.failed = answer.failed;
            combined.end = answer.end;
            if combined.end {
                break;
            }
        }
        combined
    }

    /// Leaves the selected database if a statement that is not executed would have. A script continues after an error,
    /// and must not reach the tables of the previous database.
    fn skip(&mut self, lexemes: &[Lexeme]) {
        if self.is_scripted && Cursor(&[lexemes[0].token.clone()]).keywords("use") {
            NO_DATABASE.clone_into(&mut self.db);
        }
    }
}

/// Prints and removes the result sets of an answer as JSON, in which a failed answer has only its message.
fn print_tables(answer: &mut Answer) {
    if answer.parts.iter().any(|part| matches!(part, AnswerPart::Ruled(_))) {
        let tables = Answer { parts: std::mem::take(&mut answer.parts), ..Answer::default() };
        let style = Style::untruncated(true);
        // A closed standard output ends the session when the failure is printed.
        let _ = print::write(&mut std::io::stdout(), &tables, style);
    }
}

impl Shell for Session {
    const HAS_BLOCK_COMMENTS: bool = true;
    const CHECKS_ENCODING: bool = true;

    fn prompt(&self) -> String {
        if self.pending.is_empty() { format!("{}> ", self.db) } else { "-> ".into() }
    }

    async fn command(&mut self, words: &Words<'_>, prompt: &mut dyn Confirm) -> Answer {
        self.pending.extend([words.line(), "\n"]);
        if self.pending.len() > MAX_STATEMENT_BYTES {
            self.pending.clear();
            return Answer {
                end: true,
                ..Answer::failed(
                    "Error: a statement is longer than 1 MiB: check its quotes and its semicolon",
                )
            };
        }

        // A multi-line statement ends only with a semicolon.
        let has_earlier_lines = self.pending.len() > words.line().len() + 1;
        let continues = has_earlier_lines && !words.line().contains(';');
        if continues || is_incomplete(&self.pending) {
            Answer::default()
        } else {
            self.run_pending(prompt).await
        }
    }

    async fn finish(&mut self, prompt: &mut dyn Confirm) -> Answer {
        self.run_pending(prompt).await
    }

    fn has_unfinished_command(&self) -> bool {
        !self.pending.is_empty()
    }

    fn cancel(&mut self) {
        self.pending.clear();
    }

    fn completions(&self) -> Box<dyn CompletionSource> {
        Box::new(Keywords)
    }
}

fn null() -> Cell {
    Cell { text: "NULL".into(), json: serde_json::Value::Null }
}

/// Formats a result set as OpenMLDB does: a ruled table followed by the row count.
fn result_set(columns: &[&str], rows: impl IntoIterator<Item = Vec<Cell>>) -> Answer {
    let mut table = Table::new(columns);
    let mut count = 0_usize;
    for row in rows {
        table.push(row);
        count += 1;
    }

    let parts = vec![
        AnswerPart::Ruled(table),
        AnswerPart::Line(String::new()),
        AnswerPart::Line(format!("{count} rows in set")),
    ];
    Answer { parts, ..Answer::default() }
}

struct Keywords;

impl CompletionSource for Keywords {
    fn next_words(&self, words: &[&str]) -> Vec<String> {
        let statements = "show table status like,show tables,show databases,show components,show jobs from nameserver,show create table,use,desc,create database,create table,drop database,drop table,insert into,delete from,select";

        let next = statements.split(',').filter_map(|statement| {
            let mut keywords = statement.split(' ');
            let is_prefix = words.iter().all(|word| {
                keywords.next().is_some_and(|keyword| keyword.eq_ignore_ascii_case(word))
            });
            if is_prefix { keywords.next() } else { None }
        });
        next.map(str::to_owned).collect::<std::collections::BTreeSet<_>>().into_iter().collect()
    }
}

/// Parses any text. A table that is accepted must survive being printed and parsed again.
#[cfg(any(test, feature = "fuzz"))]
pub(crate) fn fuzz(text: &str) {
    let parse = |text: &str| statement::parse(&tokenize(text).unwrap_or_default());
    match parse(text) {
        Ok(Statement::ShowTableStatus(pattern)) => {
            assert!(status::like(&pattern, &pattern), "a pattern is like itself")
        }
        Ok(Statement::CreateTable { mut table, .. }) if table.table.partition_num > 0 => {
            table.table.replica_num = table.table.replica_num.max(1);
            let printed = create::format(&table.table);
            let again = parse(printed.trim_end_matches(';'));
            assert!(
                matches!(&again, Ok(Statement::CreateTable { table: copy, .. }) if copy.table == table.table),
                "{printed}: {again:?}"
            );
        }
        _ => {}
    }
}

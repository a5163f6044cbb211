//! Parses a statement, or names Stela's counterpart of one that is not supported.

use anyhow::Result;
use stela_types::defaults::REPLICAS;
use stela_types::options::TableOption;

use super::create::{self, NewTable};
use super::delete::Deletion;
use super::insert::Insertion;
use super::tokens::{Cursor, Token};
use crate::table_changes::TableChanges;

/// A table, with its database if the statement names one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TableName {
    pub(super) db: Option<String>,
    pub(super) name: String,
}

#[derive(Debug, PartialEq)]
pub(super) enum Statement {
    Exit,
    ShowComponents,
    /// Holds the pattern for the job ids.
    ShowJobs(String),
    ShowDatabases,
    ShowTables,
    /// Holds the pattern for the database names.
    ShowTableStatus(String),
    ShowCreateTable(TableName),
    Use(String),
    Describe(TableName),
    CreateDatabase {
        name: String,
        if_not_exists: bool,
    },
    DropDatabase {
        name: String,
        if_exists: bool,
    },
    CreateTable {
        name: TableName,
        table: Box<NewTable>,
        if_not_exists: bool,
    },
    DropTable {
        name: TableName,
        if_exists: bool,
    },
    AlterTable(TableName, TableChanges),
    Insert(TableName, Insertion),
    Delete(TableName, Deletion),
    /// A statement that `stela-sql` parses.
    Query,
    SetOnlineMode,
}

/// The error for a statement that this shell does not implement.
#[derive(Debug, thiserror::Error)]
#[error("unsupported statement: {remedy}")]
pub(super) struct UnsupportedStatement {
    remedy: &'static str,
}

/// The syntax and the description of each supported statement, for `--help`.
pub(crate) const STATEMENTS: [(&str, &str); 18] = [
    ("ALTER TABLE table SET OPTIONS(...)", "change REPLICANUM, or an option of stela table set"),
    ("CREATE DATABASE [IF NOT EXISTS] database", "create a database"),
    (
        "CREATE TABLE [IF NOT EXISTS] table (column type, ..., INDEX(...), ...) [OPTIONS(...)]",
        "create a table",
    ),
    (
        "DELETE FROM table WHERE key = value [AND ...] [AND time >= integer ...]",
        "delete the rows of one key of an index, or those within a range of its time",
    ),
    ("DESC table", "show the columns and indexes of a table; DESCRIBE is a synonym"),
    ("DROP DATABASE [IF EXISTS] database", "drop a database that has no tables"),
    ("DROP TABLE [IF EXISTS] table", "drop a table; at a terminal, ask for confirmation first"),
    ("EXIT", "leave the shell; QUIT is a synonym"),
    (
        "INSERT [OR IGNORE] INTO table [(column, ...)] VALUES (value, ...), ...",
        "store rows; OR IGNORE skips those that exist",
    ),
    ("SELECT ...", "run a query with stela-sql; WITH and EXPLAIN start one too"),
    ("SET @@execute_mode='online'", "do nothing, because this is the only mode"),
    ("SHOW COMPONENTS", "list the nameservers and tablets"),
    ("SHOW CREATE TABLE table", "print the statement that creates a table"),
    ("SHOW DATABASES", "list the databases"),
    ("SHOW JOBS FROM NAMESERVER [LIKE 'id']", "list the operations of the nameservers"),
    ("SHOW TABLE STATUS [LIKE 'database']", "show the size and the health of tables"),
    ("SHOW TABLES", "list the tables of the selected database"),
    ("USE database", "select a database"),
];

/// The first keywords of statements that are not supported, and what to use instead.
const COUNTERPARTS: [(&str, &str); 15] = [
    ("load", "use stela import"),
    ("truncate", "use DROP TABLE and CREATE TABLE; SHOW CREATE TABLE prints the definition"),
    ("create index", "use addindex of --role=ns_client"),
    ("drop index", "use deleteindex of --role=ns_client"),
    ("create user", "use stela user add"),
    ("alter user", "use stela user set"),
    ("drop user", "use stela user remove"),
    ("grant", "use stela user set --role"),
    ("revoke", "use stela user set --role"),
    (
        "set",
        "Stela has no variables and no offline mode; settings are changed with confset of --role=ns_client",
    ),
    ("show variables", "use confget of --role=ns_client"),
    ("show jobs", "Stela has no TaskManager; use SHOW JOBS FROM NAMESERVER"),
    ("stop job", "use cancelop of --role=ns_client"),
    (
        "deploy",
        "Stela has no deployments; compute windows with agg of --role=ns_client, or with a client's aggregate",
    ),
    ("show deployments", "Stela has no deployments"),
];

/// Parses the tokens of one statement, without its semicolon.
pub(super) fn parse(tokens: &[Token]) -> Result<Statement> {
    let cursor = &mut Cursor(tokens);
    let database = |cursor: &mut Cursor<'_>| cursor.text("the name of a database");

    let statement = if cursor.keywords("exit") || cursor.keywords("quit") {
        Statement::Exit
    } else if cursor.keywords("show components") {
        Statement::ShowComponents
    } else if cursor.keywords("show jobs from nameserver") {
        Statement::ShowJobs(pattern(cursor)?)
    } else if cursor.keywords("show databases") {
        Statement::ShowDatabases
    } else if cursor.keywords("show tables") {
        Statement::ShowTables
    } else if cursor.keywords("show table status") {
        Statement::ShowTableStatus(pattern(cursor)?)
    } else if cursor.keywords("show create table") {
        Statement::ShowCreateTable(table_name(cursor)?)
    } else if cursor.keywords("use") {
        Statement::Use(database(cursor)?)
    } else if cursor.keywords("desc") || cursor.keywords("describe") {
        Statement::Describe(table_name(cursor)?)
    } else if cursor.keywords("create database") {
        let if_not_exists = cursor.keywords("if not exists");
        Statement::CreateDatabase { name: database(cursor)?, if_not_exists }
    } else if cursor.keywords("drop database") {
        let if_exists = cursor.keywords("if exists");
        Statement::DropDatabase { name: database(cursor)?, if_exists }
    } else if cursor.keywords("create table") {
        let if_not_exists = cursor.keywords("if not exists");
        let name = table_name(cursor)?;
        Statement::CreateTable {
            table: Box::new(create::parse(cursor, &name.name)?),
            name,
            if_not_exists,
        }
    } else if cursor.keywords("drop table") {
        let if_exists = cursor.keywords("if exists");
        Statement::DropTable { name: table_name(cursor)?, if_exists }
    } else if cursor.keywords("alter table") {
        alter_table(cursor)?
    } else if cursor.keywords("insert") {
        let skips_existing = cursor.keywords("or ignore") || cursor.keywords("ignore");
        cursor.keywords("into");
        Statement::Insert(table_name(cursor)?, Insertion::parse(cursor, skips_existing)?)
    } else if cursor.keywords("delete") {
        cursor.keywords("from");
        Statement::Delete(table_name(cursor)?, Deletion::parse(cursor)?)
    } else if is_query(tokens) {
        return Ok(Statement::Query);
    } else if selects_online_mode(tokens) {
        return Ok(Statement::SetOnlineMode);
    } else {
        let entry = COUNTERPARTS.iter().find(|(keywords, _)| cursor.keywords(keywords));
        let general_remedy = "this shell has SELECT, INSERT, DELETE, SHOW, USE, DESC, CREATE and DROP; for other commands use --role=ns_client";
        let remedy = entry.map_or(general_remedy, |(_, counterpart)| counterpart);
        return Err(UnsupportedStatement { remedy }.into());
    };

    if cursor.0.is_empty() { Ok(statement) } else { Err(cursor.error("the end of the statement")) }
}

/// Returns whether the tokens start a query.
pub(super) fn is_query(tokens: &[Token]) -> bool {
    let mut cursor = Cursor(tokens);
    while cursor.symbol('(') {}
    ["select", "with", "explain"].iter().any(|word| cursor.keywords(word))
}

/// Recognizes `SET @@execute_mode='online'`, with which OpenMLDB's scripts begin.
fn selects_online_mode(tokens: &[Token]) -> bool {
    let cursor = &mut Cursor(tokens);
    let names_variable = cursor.keywords("set")
        && cursor.symbol('@')
        && cursor.symbol('@')
        && (!cursor.keywords("session") || cursor.symbol('.'))
        && cursor.keywords("execute_mode")
        && cursor.symbol('=');
    names_variable
        && matches!(cursor.0, [Token::String(mode)] if mode.eq_ignore_ascii_case("online"))
}

fn alter_table(cursor: &mut Cursor<'_>) -> Result<Statement> {
    let Some(name) = table_name(cursor).ok().filter(|_| cursor.keywords("set options")) else {
        let remedy = "use addtablefield and setttl of --role=ns_client";
        return Err(UnsupportedStatement { remedy }.into());
    };

    cursor.expect('(')?;
    let assignments = cursor.list(')', |cursor| {
        let option = cursor.text("an option")?.to_lowercase();
        cursor.expect('=')?;
        let value = cursor.text(&format!("the value of {option}"))?;

        let keeps_case = TableOption::named(&option).is_some_and(|known| known.is_case_sensitive);
        let value = if keeps_case { value } else { value.to_lowercase() };
        let option = if option == "replicanum" { REPLICAS } else { &option };
        Ok(format!("{option}={value}"))
    })?;
    Ok(Statement::AlterTable(name, TableChanges::parse(&assignments, None)?))
}

/// Parses an optional `LIKE` clause. Without one, the pattern matches everything.
fn pattern(cursor: &mut Cursor<'_>) -> Result<String> {
    if !cursor.keywords("like") {
        return Ok("%".into());
    }
    match cursor.0.first() {
        Some(Token::String(_)) => cursor.text(""),
        _ => Err(cursor.error("a pattern in quotes")),
    }
}

fn table_name(cursor: &mut Cursor<'_>) -> Result<TableName> {
    let first = cursor.text("the name of a table")?;
    let is_qualified = cursor.symbol('.') || cursor.symbol('/');
    if !is_qualified {
        return Ok(TableName { db: None, name: first });
    }
    Ok(TableName { db: Some(first), name: cursor.text("the name of a table")? })
}

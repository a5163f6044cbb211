//! Parses a statement, or names Stela's counterpart of one that is not supported.

use anyhow::Result;
use stela_types::defaults::REPLICAS;
use stela_types::options::TableOption;

use super::create::{self, NewTable};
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
}

/// The error for a statement that this shell does not implement.
#[derive(Debug, thiserror::Error)]
#[error("unsupported statement: {remedy}")]
pub(super) struct UnsupportedStatement {
    remedy: &'static str,
}

/// The syntax and the description of each supported statement, for `--help`.
pub(crate) const STATEMENTS: [(&str, &str); 14] = [
    ("ALTER TABLE table SET OPTIONS(...)", "change REPLICANUM, or an option of stela table set"),
    ("CREATE DATABASE [IF NOT EXISTS] database", "create a database"),
    (
        "CREATE TABLE [IF NOT EXISTS] table (column type, ..., INDEX(...), ...) [OPTIONS(...)]",
        "create a table",
    ),
    ("DESC table", "show the columns and indexes of a table; DESCRIBE is a synonym"),
    ("DROP DATABASE [IF EXISTS] database", "drop a database that has no tables"),
    ("DROP TABLE [IF EXISTS] table", "drop a table; at a terminal, ask for confirmation first"),
    ("EXIT", "leave the shell; QUIT is a synonym"),
    ("SHOW COMPONENTS", "list the nameservers and tablets"),
    ("SHOW CREATE TABLE table", "print the statement that creates a table"),
    ("SHOW DATABASES", "list the databases"),
    ("SHOW JOBS FROM NAMESERVER [LIKE 'id']", "list the operations of the nameservers"),
    ("SHOW TABLE STATUS [LIKE 'database']", "show the size and the health of tables"),
    ("SHOW TABLES", "list the tables of the selected database"),
    ("USE database", "select a database"),
];

const QUERY_REMEDY: &str = "run queries with stela-sql (see docs/develop/sql.md), read rows with get, scan and agg \
    of --role=ns_client, and write files with stela export";

/// The first keywords of statements that are not supported, and what to use instead.
const COUNTERPARTS: [(&str, &str); 20] = [
    ("select", QUERY_REMEDY),
    ("with", QUERY_REMEDY),
    ("explain", QUERY_REMEDY),
    ("insert", "write rows with put of --role=ns_client, or with stela import"),
    ("delete", "use delete of --role=ns_client"),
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
    } else {
        let entry = COUNTERPARTS.iter().find(|(keywords, _)| cursor.keywords(keywords));
        let general_remedy = "this shell has SHOW, USE, DESC, and CREATE and DROP of databases and tables; for other commands use --role=ns_client";
        let remedy = entry.map_or(general_remedy, |(_, counterpart)| counterpart);
        return Err(UnsupportedStatement { remedy }.into());
    };

    if cursor.0.is_empty() { Ok(statement) } else { Err(cursor.error("the end of the statement")) }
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

//! Parses a statement, or names Stela's counterpart of one that is not supported.

use anyhow::Result;

use super::create::{self, NewTable};
use super::tokens::{Cursor, Token};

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
    /// With a pattern for the IDs.
    ShowJobs(String),
    ShowDatabases,
    ShowTables,
    /// With a pattern for the databases.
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
}

/// The error for a statement that this shell does not implement.
#[derive(Debug, thiserror::Error)]
#[error("unsupported statement: {remedy}")]
pub(super) struct UnsupportedStatement {
    remedy: &'static str,
}

/// The first keywords of statements that are not supported, and what to use instead.
const COUNTERPARTS: [(&str, &str); 19] = [
    (
        "select",
        "read rows with get, scan and agg of --role=ns_client, and write files with stela export",
    ),
    ("insert", "write rows with put of --role=ns_client, or with stela import"),
    ("delete", "use delete of --role=ns_client"),
    ("load", "use stela import"),
    ("truncate", "use DROP TABLE and CREATE TABLE; SHOW CREATE TABLE prints the definition"),
    ("create index", "use addindex of --role=ns_client"),
    ("drop index", "use deleteindex of --role=ns_client"),
    ("alter table", "use addtablefield and setttl of --role=ns_client"),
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

pub(super) fn parse(tokens: &[Token]) -> Result<Statement> {
    let at = &mut Cursor(tokens);
    let database = |at: &mut Cursor<'_>| at.text("the name of a database");
    let statement = if at.keywords("exit") || at.keywords("quit") {
        Statement::Exit
    } else if at.keywords("show components") {
        Statement::ShowComponents
    } else if at.keywords("show jobs from nameserver") {
        Statement::ShowJobs(pattern(at)?)
    } else if at.keywords("show databases") {
        Statement::ShowDatabases
    } else if at.keywords("show tables") {
        Statement::ShowTables
    } else if at.keywords("show table status") {
        Statement::ShowTableStatus(pattern(at)?)
    } else if at.keywords("show create table") {
        Statement::ShowCreateTable(table_name(at)?)
    } else if at.keywords("use") {
        Statement::Use(database(at)?)
    } else if at.keywords("desc") || at.keywords("describe") {
        Statement::Describe(table_name(at)?)
    } else if at.keywords("create database") {
        let if_not_exists = at.keywords("if not exists");
        Statement::CreateDatabase { name: database(at)?, if_not_exists }
    } else if at.keywords("drop database") {
        let if_exists = at.keywords("if exists");
        Statement::DropDatabase { name: database(at)?, if_exists }
    } else if at.keywords("create table") {
        let (if_not_exists, name) = (at.keywords("if not exists"), table_name(at)?);
        Statement::CreateTable {
            table: Box::new(create::parse(at, &name.name)?),
            name,
            if_not_exists,
        }
    } else if at.keywords("drop table") {
        let if_exists = at.keywords("if exists");
        Statement::DropTable { name: table_name(at)?, if_exists }
    } else {
        let known = COUNTERPARTS.iter().find(|(keywords, _)| at.keywords(keywords));
        let other = "this shell has SHOW, USE, DESC, and CREATE and DROP of databases and tables; for other commands use --role=ns_client";
        let remedy = known.map_or(other, |(_, counterpart)| counterpart);
        return Err(UnsupportedStatement { remedy }.into());
    };
    if at.0.is_empty() { Ok(statement) } else { Err(at.error("the end of the statement")) }
}

fn pattern(at: &mut Cursor<'_>) -> Result<String> {
    match (at.keywords("like"), at.0.first()) {
        (false, _) => Ok("%".into()),
        (true, Some(Token::String(_))) => at.text(""),
        (true, _) => Err(at.error("a pattern in quotes")),
    }
}

fn table_name(at: &mut Cursor<'_>) -> Result<TableName> {
    let first = at.text("the name of a table")?;
    Ok(match at.symbol('.') {
        true => TableName { db: Some(first), name: at.text("the name of a table")? },
        false => TableName { db: None, name: first },
    })
}

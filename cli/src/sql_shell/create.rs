//! Parses the definition in `CREATE TABLE`, and prints it again for `SHOW CREATE TABLE`.

use anyhow::{Context as _, Result, anyhow, bail};
use stela_types::defaults::{PARTITIONS, REPLICAS, TTL, Unspecified};
use stela_types::options::TableOption;
use stela_types::schema::{Column, ColumnType, Index, Options, Table, Ttl, TtlKind};

use super::tokens::{Cursor, Token, quote_name};
use crate::options;

const DEFAULT_PARTITIONS: u32 = 8;
const TTL_TYPES: [(&str, TtlKind); 4] = [
    ("ABSOLUTE", TtlKind::Absolute),
    ("LATEST", TtlKind::Latest),
    ("ABSANDLAT", TtlKind::AbsAndLat),
    ("ABSORLAT", TtlKind::AbsOrLat),
];

/// A parsed definition.
#[derive(Debug, PartialEq)]
pub(super) struct NewTable {
    /// The table. Its `replica_num` is 0 if the statement does not specify it.
    pub(super) table: Table,
    /// Notes about the parts of the statement that have no effect in Stela.
    pub(super) notes: Vec<String>,
    /// The settings that the statement leaves to the defaults.
    pub(super) unspecified: Unspecified,
}

pub(super) fn parse(cursor: &mut Cursor<'_>, name: &str) -> Result<NewTable> {
    if cursor.keywords("like") {
        bail!(
            "CREATE TABLE ... LIKE is not supported: list the columns, and load the file with stela import"
        );
    }

    let table = Table { indexes: Vec::new(), ..Table::new(name, DEFAULT_PARTITIONS, 0) };
    let mut new = NewTable { table, notes: Vec::new(), unspecified: Unspecified::all() };
    cursor.expect('(')?;
    cursor.list(')', |cursor| {
        if cursor.keywords("index") { new.index(cursor) } else { new.column(cursor) }
    })?;

    if new.table.indexes.is_empty() {
        // As in OpenMLDB, the first column that can be a key becomes one.
        let key = new.table.columns.iter().find(|column| column.kind.is_key());
        let key = key.context(
            "a table needs a column that can be a key: add one that is not float or double",
        )?;
        new.table.indexes.push(Index::new(&default_name(0), &[&key.name]));
    }

    if cursor.keywords("options") {
        cursor.expect('(')?;
        let words: Vec<String> =
            cursor.list(')', |cursor| new.option(cursor))?.into_iter().flatten().collect();
        new.table.options = options::parse_new(&words)?;
        options::remove_specified(&words, &mut new.unspecified);
    }
    Ok(new)
}

fn default_name(position: usize) -> String {
    format!("INDEX_{position}")
}

impl NewTable {
    fn column(&mut self, cursor: &mut Cursor<'_>) -> Result<()> {
        let name = cursor.text("a column or INDEX")?;
        let word = cursor.text(&format!("the type of column {name}"))?;
        let kind = ColumnType::parse(
            &word.to_lowercase().replace("boolean", "bool").replace("integer", "int"),
        );
        let kind = kind.ok_or_else(|| {
            anyhow!("column {name} has the unsupported type {word}: use bool, smallint, int, bigint, float, double, string, date or timestamp")
        })?;

        // The length in `VARCHAR(n)` is accepted and ignored.
        if kind == ColumnType::Varchar && cursor.symbol('(') {
            cursor.list(')', |cursor| cursor.text("a length"))?;
        }

        // The constraints may come in any order.
        let mut not_null = false;
        loop {
            if cursor.keywords("not null") {
                not_null = true;
            } else if cursor.keywords("default") {
                skip_literal(cursor)?;
                self.notes.push(format!(
                    "the DEFAULT of column {name} is ignored: applications must supply its value"
                ));
            } else if !cursor.keywords("null") {
                self.table.columns.push(Column { name, kind, not_null });
                return Ok(());
            }
        }
    }

    fn index(&mut self, cursor: &mut Cursor<'_>) -> Result<()> {
        let name = match cursor.0.first() {
            Some(Token::Symbol(_)) => default_name(self.table.indexes.len()),
            _ => cursor.text("the name of an index")?,
        };

        let mut index = Index::new(&name, &[]);
        let mut limits = Vec::new();
        let mut seen_options = Vec::new();
        cursor.expect('(')?;
        cursor.list(')', |cursor| {
            let option = cursor.text("KEY, TS, TTL or TTL_TYPE")?.to_uppercase();
            if seen_options.contains(&option) {
                bail!("index {name} has {option} twice: give it once");
            }
            cursor.expect('=')?;
            parse_index_option(cursor, &option, &mut index, &mut limits)?;
            seen_options.push(option);
            Ok(())
        })?;

        if index.columns.is_empty() {
            bail!("index {name} has no key: add KEY=column");
        }
        if seen_options.iter().any(|option| option == "TTL" || option == "TTL_TYPE") {
            self.unspecified.remove(TTL);
        }

        // The limits are interpreted last, because TTL_TYPE may follow TTL.
        index.ttl = ttl(index.ttl.kind, &limits)?;
        self.table.indexes.push(index);
        Ok(())
    }

    /// Parses an option of the table. Returns it as `name=value` if it is one of Stela's own.
    fn option(&mut self, cursor: &mut Cursor<'_>) -> Result<Option<String>> {
        let name = cursor.text("an option")?.to_lowercase();
        cursor.expect('=')?;
        if name == "distribution" {
            return self.distribution(cursor).map(|()| None);
        }

        let value = cursor.text(&format!("the value of {name}"))?;
        let option = TableOption::named(&name);
        let is_case_sensitive = option.is_some_and(|option| option.is_case_sensitive);
        let value = if is_case_sensitive { value } else { value.to_lowercase() };

        let count = || {
            value
                .parse()
                .ok()
                .filter(|count| *count > 0)
                .ok_or_else(|| anyhow!("invalid {name} {value}: give a positive number"))
        };

        match (&*name, &*value) {
            ("partitionnum", _) => {
                self.table.partition_num = count()?;
                self.unspecified.remove(PARTITIONS);
            }
            ("replicanum", _) => {
                self.table.replica_num = count()?;
                self.unspecified.remove(REPLICAS);
            }
            ("storage_mode", "memory") | ("compress_type", "nocompress") => {}
            ("storage_mode", "hdd" | "ssd") | ("compress_type", "snappy") => {
                self.notes.push(format!(
                    "{name}='{value}' is ignored: Stela stores all tables in the same way, on disk"
                ));
            }
            _ if options::is_option(&format!("{name}=")) => {
                return Ok(Some(format!("{name}={value}")));
            }
            _ => {
                bail!(
                    "invalid option {name}='{value}': use PARTITIONNUM, REPLICANUM, STORAGE_MODE, COMPRESS_TYPE, DISTRIBUTION, or those of stela table set"
                );
            }
        }
        Ok(None)
    }

    /// Takes the numbers of partitions and replicas from `[('leader', ['follower', ...]), ...]`.
    fn distribution(&mut self, cursor: &mut Cursor<'_>) -> Result<()> {
        cursor.expect('[')?;
        let replicas = cursor.list(']', count_replicas)?;

        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        self.table.partition_num = count(replicas.len());
        self.table.replica_num = count(replicas.into_iter().max().unwrap_or(0));
        self.unspecified.remove(PARTITIONS);
        self.unspecified.remove(REPLICAS);
        self.notes.push(
            "the endpoints of DISTRIBUTION are ignored: the nameservers place the replicas".into(),
        );
        Ok(())
    }
}

/// Parses one partition of a `DISTRIBUTION`, and returns the number of its replicas.
fn count_replicas(cursor: &mut Cursor<'_>) -> Result<usize> {
    if !cursor.symbol('(') {
        return count_endpoints(cursor);
    }
    let counts = cursor.list(')', count_endpoints)?;
    Ok(counts.into_iter().sum())
}

/// Parses an endpoint or a list of them in brackets, and returns their number.
fn count_endpoints(cursor: &mut Cursor<'_>) -> Result<usize> {
    if cursor.symbol('[') {
        let followers = cursor.list(']', |cursor| cursor.text("an endpoint"))?;
        return Ok(followers.len());
    }
    cursor.text("an endpoint")?;
    Ok(1)
}

/// Parses the value of one option into `index`. The words of a TTL go to `limits` instead.
fn parse_index_option(
    cursor: &mut Cursor<'_>,
    option: &str,
    index: &mut Index,
    limits: &mut Vec<String>,
) -> Result<()> {
    match option {
        "KEY" => index.columns = one_or_several(cursor, "a column")?,
        "TS" => index.ts = Some(cursor.text("a column")?),
        "TTL" => *limits = one_or_several(cursor, "a limit such as 30d or 10")?,
        "TTL_TYPE" => index.ttl.kind = ttl_kind(&cursor.text("a TTL_TYPE")?)?,
        "TIME_UNIT" => index.time_unit = Some(cursor.text("a unit")?.to_lowercase().parse()?),
        "CKEY" | "SKEY" => bail!(
            "{option} is not supported: use KEY, and OPTIONS(REPLACE='time') for rows that replace each other"
        ),
        _ => bail!("unknown option {option} of an index: use KEY, TS, TTL, TTL_TYPE or TIME_UNIT"),
    }
    Ok(())
}

fn ttl_kind(word: &str) -> Result<TtlKind> {
    match TTL_TYPES.iter().find(|(name, _)| name.eq_ignore_ascii_case(word)) {
        Some((_, kind)) => Ok(*kind),
        None => bail!("invalid TTL_TYPE {word}: use ABSOLUTE, LATEST, ABSANDLAT or ABSORLAT"),
    }
}

/// Skips a string, or a number with its sign, fraction and exponent.
///
/// A number can span several tokens: `-1.5e-3` is `-`, `1`, `.`, `5e`, `-`, `3`.
fn skip_literal(cursor: &mut Cursor<'_>) -> Result<()> {
    loop {
        while cursor.symbol('-') || cursor.symbol('+') || cursor.symbol('.') {}
        cursor.text("a default value")?;

        // A cast is followed by its operand in parentheses.
        let mut depth = usize::from(cursor.symbol('('));
        while depth > 0 {
            let Some((token, rest)) = cursor.0.split_first() else {
                return Err(cursor.error("')'"));
            };
            depth = match token {
                Token::Symbol('(') => depth + 1,
                Token::Symbol(')') => depth - 1,
                _ => depth,
            };
            cursor.0 = rest;
        }

        if !matches!(cursor.0.first(), Some(Token::Symbol('-' | '+' | '.'))) {
            return Ok(());
        }
    }
}

fn one_or_several(cursor: &mut Cursor<'_>, expected: &str) -> Result<Vec<String>> {
    if cursor.symbol('(') {
        cursor.list(')', |cursor| cursor.text(expected))
    } else {
        Ok(vec![cursor.text(expected)?])
    }
}

/// Parses an age such as `30d`, and rounds it up to minutes. Only zero may omit its unit.
fn minutes(text: &str) -> Option<u64> {
    if text == "0" {
        return Some(0);
    }

    let text = text.to_lowercase();
    for (unit, unit_seconds) in [('s', 1), ('m', 60), ('h', 3600), ('d', 86_400)] {
        if let Some(digits) = text.strip_suffix(unit) {
            let number: u64 = digits.parse().ok()?;
            let seconds = number.checked_mul(unit_seconds)?;
            return Some(seconds.div_ceil(60));
        }
    }
    None
}

/// Interprets the words of `TTL=` as an age, a number of rows, or both, depending on `kind`.
fn ttl(kind: TtlKind, limits: &[String]) -> Result<Ttl> {
    // Each arm yields `(minutes, rows)`, with 0 for no limit, or `None` if the words do not fit.
    let limits = match (kind, limits) {
        (_, []) => Some((0, 0)),
        (TtlKind::Absolute, [age]) => minutes(age).zip(Some(0)),
        (TtlKind::Latest, [rows]) => Some(0).zip(rows.parse().ok()),
        (TtlKind::AbsAndLat | TtlKind::AbsOrLat, [age, rows]) => {
            minutes(age).zip(rows.parse().ok())
        }
        _ => None,
    };

    let (abs, lat) =
        limits.context("the TTL does not fit the TTL_TYPE: write TTL=30d for ABSOLUTE (the default), TTL=10 for LATEST, and TTL=(30d, 10) for ABSANDLAT and ABSORLAT")?;
    Ok(Ttl { kind, abs, lat })
}

/// Formats the statement that creates this table, in OpenMLDB's layout.
pub(super) fn format(table: &Table) -> String {
    let columns = table.columns.iter().map(|column| {
        let kind = match column.kind {
            ColumnType::BigInt => "bigInt".into(),
            ColumnType::SmallInt => "smallInt".into(),
            kind => kind.to_string().to_lowercase(),
        };
        format!(
            "{} {kind}{}",
            quote_name(&column.name),
            if column.not_null { " NOT NULL" } else { "" }
        )
    });
    let indexes = table
        .live_indexes()
        .enumerate()
        .map(|(position, (_, index))| format_index(position, index));
    let elements: Vec<String> = columns.chain(indexes).collect();

    // Stela's own options are printed only where they differ from their defaults.
    let defaults = options::name_value_pairs(&Options::default());
    let extensions = options::name_value_pairs(&table.options)
        .into_iter()
        .filter(|option| !defaults.contains(option));
    let extensions: Vec<String> =
        extensions.map(|(name, value)| format!(", {}='{value}'", name.to_uppercase())).collect();

    format!(
        "CREATE TABLE {} (\n{}\n) OPTIONS (PARTITIONNUM={}, REPLICANUM={}, STORAGE_MODE='Memory', COMPRESS_TYPE='NoCompress'{});",
        quote_name(&table.name),
        elements.join(",\n"),
        table.partition_num,
        table.replica_num,
        extensions.concat()
    )
}

fn format_index(position: usize, index: &Index) -> String {
    let name = if index.name == default_name(position) {
        String::new()
    } else {
        quote_name(&index.name) + " "
    };

    let key = index.columns.iter().map(|column| quote_name(column)).collect::<Vec<_>>().join(",");
    let key = if index.columns.len() == 1 { key } else { format!("({key})") };
    let ts = index.ts.as_ref().map_or_else(String::new, |ts| format!(", TS={}", quote_name(ts)));
    let unit = index.time_unit.map_or_else(String::new, |unit| format!(", TIME_UNIT='{unit}'"));

    let Ttl { kind, abs, lat } = index.ttl;
    let ttl_type =
        TTL_TYPES.iter().find(|(_, candidate)| *candidate == kind).map_or("", |(name, _)| name);
    let limits = match kind {
        TtlKind::Absolute => format!("{abs}m"),
        TtlKind::Latest => lat.to_string(),
        TtlKind::AbsAndLat | TtlKind::AbsOrLat => format!("({abs}m, {lat})"),
    };
    format!("INDEX {name}(KEY={key}{ts}{unit}, TTL_TYPE={ttl_type}, TTL={limits})")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql_shell::tokens::tokenize;

    fn parse_statement(statement: &str) -> Table {
        let definition = &statement[statement.find('(').unwrap()..];
        let Ok(tokens) = tokenize(definition) else { panic!("unterminated: {statement}") };
        parse(&mut Cursor(&tokens), "t").unwrap().table
    }

    #[test]
    fn every_option_survives_create_and_show_create() {
        for option in TableOption::ALL {
            let assignment = format!("{}='{}'", option.name, option.example);
            let table = parse_statement(&format!(
                "CREATE TABLE t (a string) OPTIONS (REPLICANUM=3, {assignment})"
            ));
            assert_eq!(option.value(&table.options), option.example);
            assert_eq!(parse_statement(&format(&table)).options, table.options);
        }
    }
}

//! `create`: creates a table from arguments or from a file.

mod file;

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, anyhow, bail};
use stela_types::defaults::{self, Unspecified};
use stela_types::schema::{Column, ColumnType, Index, Table, Ttl, TtlKind};

use super::Session;
use crate::options;
use crate::print::Answer;
use crate::shell::unsigned;

const USAGE: &str = "create format error! ex: create table_meta_file | create name ttl partition_num replica_num [name:type:index ...]";
const INVALID_NUMBER: &str = "Invalid args. pid should be uint32_t";

pub(super) async fn create(session: &Session, args: &[&str]) -> Answer {
    // The defaults of the database apply to the settings that the command does not specify.
    let mut unspecified = Unspecified::all();
    let table = match args {
        [path] => file::read(path, &mut unspecified),
        [name, ttl, partitions, replicas, columns @ ..] => {
            for setting in [defaults::TTL, defaults::PARTITIONS, defaults::REPLICAS] {
                unspecified.remove(setting);
            }
            options::remove_specified(columns, &mut unspecified);
            table_from_args(name, ttl, partitions, replicas, columns)
        }
        _ => Err(anyhow!(USAGE)),
    };
    let table = match table {
        Ok(table) => Table { db: session.db(), ..table },
        Err(error) => return Answer::error(&error),
    };

    match session.client.admin().create_with(&table, &unspecified).await {
        Ok(_) => Answer::done("Create table ok"),
        Err(e) => Answer::refused("Fail to create table. error msg: ", &e),
    }
}

fn table_from_args(
    name: &str,
    ttl: &str,
    partitions: &str,
    replicas: &str,
    columns: &[&str],
) -> Result<Table> {
    let ttl = parse_ttl(ttl)?;
    let number = |text: &str| unsigned::<u32>(text).context(INVALID_NUMBER);
    let partitions = number(partitions)?;
    let replicas = number(replicas)?;
    if partitions == 0 {
        bail!("partition_num should be large than zero");
    }
    if replicas == 0 {
        bail!("replica_num should be large than zero");
    }

    // The columns end where the first option begins.
    let first_option = columns.iter().position(|word| options::is_option(word));
    let (columns, words) = columns.split_at(first_option.unwrap_or(columns.len()));
    let (columns, indexes) = parse_columns(columns, ttl)?;
    let options = options::parse_new(words)?;
    Ok(Table { options, columns, indexes, ..Table::new(name, partitions, replicas) })
}

/// Parses `10`, `absolute:10`, `latest:3`, `absandlat:10:3` or `absorlat:10:3`. OpenMLDB's enum names are accepted as
/// well.
pub(super) fn parse_ttl(text: &str) -> Result<Ttl> {
    let (word, numbers) = match text.split_once(':') {
        Some((word, numbers)) => (word, numbers),
        None => ("absolute", text),
    };
    let kind = match word {
        "absolute" | "kAbsoluteTime" => TtlKind::Absolute,
        "latest" | "kLatestTime" => TtlKind::Latest,
        "absandlat" | "kAbsAndLat" => TtlKind::AbsAndLat,
        "absorlat" | "kAbsOrLat" => TtlKind::AbsOrLat,
        _ => bail!("invalid ttl type"),
    };

    let numbers: Vec<u64> =
        numbers.split(':').map(|n| unsigned(n).context(INVALID_NUMBER)).collect::<Result<_>>()?;
    match (kind, &numbers[..]) {
        (TtlKind::Absolute, [abs]) => Ok(Ttl { kind, abs: *abs, lat: 0 }),
        (TtlKind::Latest, [lat]) => Ok(Ttl { kind, abs: 0, lat: *lat }),
        (TtlKind::AbsAndLat | TtlKind::AbsOrLat, [abs, lat]) => {
            Ok(Ttl { kind, abs: *abs, lat: *lat })
        }
        _ => Err(anyhow!("invalid ttl type")),
    }
}

/// Parses `name:type` and `name:type:index`. Each indexed column gets an index of the same name.
fn parse_columns(words: &[&str], ttl: Ttl) -> Result<(Vec<Column>, Vec<Index>)> {
    let mut columns = Vec::new();
    let mut indexes = Vec::new();
    let mut names = BTreeSet::new();

    for word in words {
        let (name, kind, indexed) = match word.split(':').collect::<Vec<_>>()[..] {
            [name, kind] if !name.is_empty() => (name, kind, false),
            [name, kind, "index"] if !name.is_empty() => (name, kind, true),
            _ => bail!("create failed! schema format is illegal"),
        };

        if !names.insert(name) {
            bail!("Duplicated column {name}");
        }
        let kind = ColumnType::parse(kind).ok_or_else(|| anyhow!("type {kind} is invalid"))?;
        if indexed && !kind.is_key() {
            bail!("float or double column can not be index");
        }

        columns.push(Column { name: name.into(), kind, not_null: false });
        if indexed {
            indexes.push(Index { ttl, ..Index::new(name, &[name]) });
        }
    }

    // A table without a schema has one implicit index.
    if columns.is_empty() {
        indexes.push(Index { ttl, ..Index::new(Table::KEY, &[]) });
    } else if indexes.is_empty() {
        bail!("create failed! schema has no index");
    }
    Ok((columns, indexes))
}

#[cfg(test)]
mod tests {
    use stela_types::schema::{Options, Replace};

    use super::*;

    fn read(line: &str) -> Result<Table, String> {
        let words: Vec<&str> = line.split(' ').collect();
        table_from_args(words[0], words[1], words[2], words[3], &words[4..])
            .map_err(|e| e.to_string())
    }

    #[test]
    fn parses_table_arguments() {
        let plain = read("t 10 8 3").unwrap();
        assert_eq!((plain.partition_num, plain.replica_num, plain.has_schema()), (8, 3, false));
        assert_eq!(plain.indexes[0].ttl, Ttl { kind: TtlKind::Absolute, abs: 10, lat: 0 });
        plain.check().unwrap();
        let table =
            read("t absorlat:60:5 1 1 card:string:index mcc:int64:index amount:double").unwrap();
        table.check().unwrap();
        assert_eq!(
            table.indexes.iter().map(|i| i.name.as_str()).collect::<Vec<_>>(),
            ["card", "mcc"]
        );
        assert_eq!(table.columns[1].kind, ColumnType::BigInt);
        assert_eq!(table.indexes[1].ttl.to_string(), "60min||5");
        assert_eq!(read("t kLatestTime:3 1 1").unwrap().indexes[0].ttl.lat, 3);
    }

    #[test]
    fn options_follow_the_columns() {
        let words = "ack=leader sync=interval:50 min_insync=2 read=confirm";
        let table = read(&format!("t 0 8 3 a:int:index {words}")).unwrap();
        let words: Vec<&str> = words.split(' ').collect();
        let wanted =
            stela_types::options::OptionChanges::parse(&words).unwrap().apply(Options::default());
        assert_eq!((table.options, table.columns.len()), (wanted, 1));
        let plain = read("t 0 8 3 sync=commit").unwrap();
        assert_eq!((plain.options, plain.has_schema()), (Options::default(), false));
        let replacing = read("t 0 8 3 a:int:index replace=time").unwrap();
        assert_eq!(replacing.options, Options { replace: Replace::Time, ..Options::default() });
        // Words after an option must be options too.
        assert!(read("t 0 8 3 ack=all a:int:index").unwrap_err().contains("a:int:index"));
    }

    #[test]
    fn rejects_invalid_arguments() {
        for (line, text) in [
            ("t forever:1 1 1", "invalid ttl type"),
            ("t absandlat:1 1 1", "invalid ttl type"),
            ("t x 1 1", INVALID_NUMBER),
            ("t 1 -1 1", INVALID_NUMBER),
            ("t 1 1 x", INVALID_NUMBER),
            ("t 1 0 1", "partition_num should be large than zero"),
            ("t 1 1 0", "replica_num should be large than zero"),
            ("t 1 1 1 a", "create failed! schema format is illegal"),
            ("t 1 1 1 a:int:key", "create failed! schema format is illegal"),
            ("t 1 1 1 a:int:index a:int", "Duplicated column a"),
            ("t 1 1 1 a:text:index", "type text is invalid"),
            ("t 1 1 1 a:float:index", "float or double column can not be index"),
            ("t 1 1 1 a:int", "create failed! schema has no index"),
        ] {
            assert_eq!(read(line).unwrap_err(), text, "{line}");
        }
    }
}

//! `get`: reads one row.

use anyhow::{Result, anyhow};
use stela_client::{ReadFrom, TableHandle};
use stela_types::code::{Code, Refusal};

use super::super::Session;
use super::{cells, column_names, index_of, open, read_failed, stored_key, watch_if_requested};
use crate::print::{Answer, AnswerPart, Cell, Table};
use crate::shell::{Pairs, unsigned};

const USAGE: &str = "get format error. eg: get table_name key ts | get table_name key idx_name ts | get table_name=xxx key=xxx index_name=xxx ts=xxx";

/// The arguments.
struct GetArgs<'a> {
    table: &'a str,
    key: &'a str,
    index: Option<&'a str>,
    ts_name: Option<&'a str>,
    ts: &'a str,
}

pub(crate) async fn get(session: &Session, args: &[&str]) -> Answer {
    if let Some(answer) = watch_if_requested(session, args).await {
        return answer;
    }
    if let Some(refusal) = super::reject_filter("get", args) {
        return refusal;
    }

    let request = match read(args) {
        Ok(request) => request,
        Err(error) => return Answer::error(&error),
    };
    let table = match open(session, "get", args[0], request.table).await {
        Ok(table) => table,
        Err(answer) => return answer,
    };
    let Some(ts) = unsigned::<u64>(request.ts) else {
        return Answer::failed("Invalid args. ts should be unsigned int");
    };

    // OpenMLDB words the error differently for tables with and without a schema.
    let prefix = if table.schema().has_schema() {
        "Fail to get value! error msg: "
    } else {
        "Get failed. error msg: "
    };

    let find = async {
        let index = index_of(&table, request.index)?;
        super::check_ts_name(&table, index, request.ts_name)?;
        let key = stored_key(session, &table, index, request.key).await?;
        session.client.get(&table, index, &key, ts, ReadFrom::Leader).await
    };
    match find.await {
        Ok(Some((ts, value))) => {
            show(&table, ts, &value).unwrap_or_else(|e| Answer::refused(prefix, &e))
        }
        Ok(None) => Answer::refused(prefix, &Code::KeyNotFound.into()),
        Err(e) => read_failed(&table, request.key, "get", prefix, &e),
    }
}

/// Parses the arguments, which are either all named or all positional.
fn read<'a>(args: &[&'a str]) -> Result<GetArgs<'a>> {
    if let Some(pairs) = Pairs::read(args, "table_name") {
        let pairs = pairs.map_err(|()| anyhow!(USAGE))?;
        pairs.check_keys("get", &["table_name", "key", "index_name", "ts", "ts_name"])?;
        let required = |key: &str| {
            pairs.get(key).ok_or_else(|| anyhow!("get format error: {key} does not exist!"))
        };
        let table = required("table_name")?;
        let key = required("key")?;
        let ts = required("ts")?;
        return Ok(GetArgs {
            table,
            key,
            index: pairs.get("index_name"),
            ts_name: pairs.get("ts_name"),
            ts,
        });
    }

    match *args {
        [table, key, ts] => Ok(GetArgs { table, key, index: None, ts_name: None, ts }),
        [table, key, index, ts] => {
            Ok(GetArgs { table, key, index: Some(index), ts_name: None, ts })
        }
        _ => Err(anyhow!(USAGE)),
    }
}

fn show(table: &TableHandle, ts: u64, value: &[u8]) -> Result<Answer, Refusal> {
    if !table.schema().has_schema() {
        let value = AnswerPart::Value("value :", String::from_utf8_lossy(value).into_owned());
        return Ok(Answer { parts: vec![value], ..Answer::default() });
    }

    let columns: Vec<&str> = ["#", "ts"].into_iter().chain(column_names(table)).collect();
    let mut output = Table::new(&columns);
    let cells = cells(table, value).map_err(|e| Refusal::new(Code::Malformed, e.to_string()))?;
    output.push([Cell::number(1u64), Cell::number(ts)].into_iter().chain(cells).collect());
    Ok(Answer::table(output))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_positional_and_named_arguments() {
        let read = |line: &'static str| {
            read(&line.split(' ').skip(1).collect::<Vec<_>>())
                .map(|q| (q.table, q.key, q.index, q.ts))
                .map_err(|e| e.to_string())
        };
        assert_eq!(read("get t k 0"), Ok(("t", "k", None, "0")));
        assert_eq!(read("get t k i 5"), Ok(("t", "k", Some("i"), "5")));
        assert_eq!(read("get table_name=t ts=5 key=k"), Ok(("t", "k", None, "5")));
        assert_eq!(
            read("get table_name=t ts=5 key=k index_name=i"),
            Ok(("t", "k", Some("i"), "5"))
        );
        assert_eq!(
            read("get table_name=t key=k"),
            Err("get format error: ts does not exist!".into())
        );
        assert_eq!(read("get table_name=t key"), Err(USAGE.into()));
        assert_eq!(read("get t k"), Err(USAGE.into()));
    }
}

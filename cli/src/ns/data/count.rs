//! `count`: counts the rows of a key.

use anyhow::{Result, anyhow};
use stela_client::{CountRows, Filter, ReadFrom};

use super::super::Session;
use super::{index_of, leaderless_partition, open, split_filters, stored_key};
use crate::print::Answer;
use crate::shell::Pairs;

const USAGE: &str = "count format error | count table_name key [col_name] [filter_expired_data] | count table_name=xxx key=xxx index_name=xxx ts_name [filter_expired_data]";
const INVALID_FILTER_FLAG: &str = "filter_expired_data parameter should be true or false";

/// The arguments.
struct CountArgs<'a> {
    table: &'a str,
    key: &'a str,
    index: Option<&'a str>,
    ts_name: Option<&'a str>,
    /// Whether expired rows are left out (`filter_expired_data`). This is unrelated to the `--where` filters.
    filter: bool,
}

pub(crate) async fn count(session: &Session, args: &[&str]) -> Answer {
    let (args, filters) = split_filters(args);
    let request = match read(&args) {
        Ok(request) => request,
        Err(error) => return Answer::error(&error),
    };

    // OpenMLDB's message also says "get" for a count.
    let table = match open(session, "get", args[0], request.table).await {
        Ok(table) => table,
        Err(answer) => return answer,
    };

    let key = request.key.as_bytes();
    let count = async {
        let index = index_of(&table, request.index)?;
        super::check_ts_name(&table, index, request.ts_name)?;
        let key = stored_key(session, &table, index, request.key).await?;
        if !filters.is_empty() {
            let mut count = table.count(key);
            if let Some(index) = request.index {
                count = count.index(index);
            }
            return filters.into_iter().fold(count, CountRows::filter).await;
        }

        let filter = request.filter.then(Filter::default);
        session.client.count(&table, index, &key, filter, ReadFrom::Leader).await
    };

    match (count.await, leaderless_partition(&table, key)) {
        (Ok(count), _) => Answer::done(format!("count: {count}")),
        (Err(e), Some(pid)) => {
            Answer::failed(format!("failed to count. cannot not found tablet client, pid is {pid}"))
                .because(e.text)
        }
        (Err(e), None) => Answer::refused("Count failed. error msg: ", &e),
    }
}

/// Parses the arguments, which are either all named or all positional.
fn read<'a>(args: &[&'a str]) -> Result<CountArgs<'a>> {
    let filter = |word: &str| match word {
        "true" => Ok(true),
        "false" => Ok(false),
        _ => Err(anyhow!(INVALID_FILTER_FLAG)),
    };

    if let Some(pairs) = Pairs::read(args, "table_name") {
        let pairs = pairs.map_err(|()| anyhow!(USAGE))?;
        pairs.check_keys(
            "count",
            &["table_name", "key", "index_name", "ts_name", "filter_expired_data"],
        )?;
        let required = |key: &str| {
            pairs.get(key).ok_or_else(|| anyhow!("count format error: {key} does not exist!"))
        };
        let table = required("table_name")?;
        let key = required("key")?;
        let filter = pairs.get("filter_expired_data").map_or(Ok(false), filter)?;
        return Ok(CountArgs {
            table,
            key,
            index: pairs.get("index_name"),
            ts_name: pairs.get("ts_name"),
            filter,
        });
    }

    match *args {
        [table, key] => Ok(CountArgs { table, key, index: None, ts_name: None, filter: false }),
        [table, key, word @ ("true" | "false")] => {
            Ok(CountArgs { table, key, index: None, ts_name: None, filter: word == "true" })
        }
        [table, key, index] => {
            Ok(CountArgs { table, key, index: Some(index), ts_name: None, filter: false })
        }
        [table, key, index, word] => {
            Ok(CountArgs { table, key, index: Some(index), ts_name: None, filter: filter(word)? })
        }
        [_, _, ..] => Err(anyhow!("count format error")),
        _ => Err(anyhow!(USAGE)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_count_arguments() {
        let read = |line: &'static str| {
            read(&line.split(' ').skip(1).collect::<Vec<_>>())
                .map(|q| (q.table, q.key, q.index, q.filter))
                .map_err(|e| e.to_string())
        };
        assert_eq!(read("count t k"), Ok(("t", "k", None, false)));
        assert_eq!(read("count t k true"), Ok(("t", "k", None, true)));
        assert_eq!(read("count t k i"), Ok(("t", "k", Some("i"), false)));
        assert_eq!(read("count t k i true"), Ok(("t", "k", Some("i"), true)));
        assert_eq!(
            read("count table_name=t filter_expired_data=true key=k"),
            Ok(("t", "k", None, true))
        );
        assert_eq!(read("count t k i maybe"), Err(INVALID_FILTER_FLAG.into()));
        assert_eq!(read("count t k i true x"), Err("count format error".into()));
        assert_eq!(read("count t"), Err(USAGE.into()));
    }
}

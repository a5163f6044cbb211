//! Row commands for one partition: `count` and `delete`. They address this tablet's replica, whether or not it is the
//! leader.

use anyhow::{Result, anyhow};
use bytes::Bytes;
use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::schema::Table;

use super::{Session, parse_partition, table};
use crate::print::Answer;
use crate::shell::Pairs;

const COUNT_USAGE: &str = "count format error! eg. count tid pid key [col_name] [filter_expired_data] | count tid=xxx pid=xxx key=xxx index_name=xxx [filter_expired_data]";
const INVALID_FILTER_FLAG: &str = "filter_expired_data parameter should be true or false";

/// The arguments of `count`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct CountArgs<'a> {
    tid: &'a str,
    pid: &'a str,
    key: &'a str,
    index: Option<&'a str>,
    /// Whether expired rows are left out (`filter_expired_data`).
    filter: bool,
}

pub(super) async fn count(session: &Session, args: &[&str]) -> Answer {
    let parsed = match read(args) {
        Ok(parsed) => parsed,
        Err(error) => return Answer::error(&error),
    };
    let (tid, pid) = match parse_partition(parsed.tid, parsed.pid) {
        Ok(partition) => partition,
        Err(text) => return Answer::failed(text),
    };

    match count_rows(session, tid, pid, parsed).await {
        Ok(count) => Answer::done(format!("count: {count}")),
        // The key belongs to another partition than the one the operator chose, so this one has no rows for it.
        Err(e) if e.code == Code::WrongPartition => Answer::done("count: 0"),
        Err(e) => Answer::refused("Count failed. error msg: ", &e),
    }
}

async fn count_rows(
    session: &Session,
    tid: u32,
    pid: u32,
    args: CountArgs<'_>,
) -> Result<u64, Refusal> {
    let table = table::definition(session, tid, pid).await?;
    let index = index_of(&table, args.index)?;
    let request = pb::CountRequest {
        target: Some(target_of(&table, pid, args.key)?),
        key: Bytes::copy_from_slice(args.key.as_bytes()),
        index,
        filter_expired: args.filter,
        // Count on this replica, even if it is a follower.
        from: pb::ReadFrom::Any.into(),
        ..Default::default()
    };
    Ok(session.call_tablet(async |mut client| client.count(request).await).await?.count)
}

/// Parses the arguments of `count`, which are either all named or all positional.
fn read<'a>(args: &[&'a str]) -> Result<CountArgs<'a>> {
    let filter = |word: &str| match word {
        "true" => Ok(true),
        "false" => Ok(false),
        _ => Err(anyhow!(INVALID_FILTER_FLAG)),
    };

    if let Some(pairs) = Pairs::read(args, "tid") {
        let pairs = pairs.map_err(|()| anyhow!(COUNT_USAGE))?;
        let required = |key: &str| {
            pairs.get(key).ok_or_else(|| anyhow!("count format error: {key} does not exist!"))
        };
        let tid = required("tid")?;
        let pid = required("pid")?;
        let key = required("key")?;
        let filter = pairs.get("filter_expired_data").map_or(Ok(false), filter)?;
        return Ok(CountArgs { tid, pid, key, index: pairs.get("index_name"), filter });
    }

    match *args {
        [tid, pid, key] => Ok(CountArgs { tid, pid, key, index: None, filter: false }),
        [tid, pid, key, word @ ("true" | "false")] => {
            Ok(CountArgs { tid, pid, key, index: None, filter: word == "true" })
        }
        [tid, pid, key, index] => {
            Ok(CountArgs { tid, pid, key, index: Some(index), filter: false })
        }
        [tid, pid, key, index, word] => {
            Ok(CountArgs { tid, pid, key, index: Some(index), filter: filter(word)? })
        }
        _ => Err(anyhow!(COUNT_USAGE)),
    }
}

pub(super) async fn delete(session: &Session, args: &[&str]) -> Answer {
    let [tid, pid, key, rest @ ..] = args else { return Answer::failed("Bad delete format") };
    let (tid, pid) = match parse_partition(tid, pid) {
        Ok(partition) => partition,
        Err(text) => return Answer::failed(text),
    };

    let deleted = match delete_rows(session, tid, pid, key, rest.first().copied()).await {
        // The key belongs to another partition, so this one has nothing to delete.
        Err(e) if e.code == Code::WrongPartition => Ok(()),
        deleted => deleted,
    };
    super::one_line_answer(deleted, "Delete ok", "Delete failed")
}

async fn delete_rows(
    session: &Session,
    tid: u32,
    pid: u32,
    key: &str,
    index: Option<&str>,
) -> Result<(), Refusal> {
    let table = table::definition(session, tid, pid).await?;
    let index = index_of(&table, index)?;
    let target = target_of(&table, pid, key)?;

    let key = Bytes::copy_from_slice(key.as_bytes());
    let request = pb::DeleteRequest {
        // A tablet rejects a sender that does not know its newest index. This command addresses only one partition,
        // whatever indexes there are, so it claims the highest version.
        table_version: u32::MAX,
        target: Some(target),
        dimensions: vec![pb::Dimension { index, key }],
        ..Default::default()
    };
    session.call_tablet(async |mut client| client.delete(request).await).await.map(drop)
}

/// Addresses a partition. A key that has left it in a split is treated like any other partition's key.
fn target_of(table: &Table, pid: u32, key: &str) -> Result<pb::Target, Refusal> {
    let partitioning = table.partitioning();
    if partitioning.has_split() && partitioning.partition_of(key.as_bytes()).0 != pid {
        return Err(Code::WrongPartition.into());
    }
    Ok(pb::Target {
        tid: table.tid.0,
        pid,
        epoch: 0,
        partition_num: table.partition_num,
        created: table.created,
        signature: 0,
    })
}

/// Returns the number of the index with this name, or of the default index.
fn index_of(table: &Table, name: Option<&str>) -> Result<u32, Refusal> {
    let position = match name {
        Some(name) => table.index(name),
        None => table.first_index(),
    };
    position
        .and_then(|position| u32::try_from(position).ok())
        .ok_or_else(|| Code::IndexNotFound.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_positional_and_named_arguments() {
        let read = |line: &'static str| {
            read(&line.split(' ').skip(1).collect::<Vec<_>>())
                .map(|q| (q.tid, q.pid, q.key, q.index, q.filter))
                .map_err(|e| e.to_string())
        };
        assert_eq!(read("count 1 2 k"), Ok(("1", "2", "k", None, false)));
        assert_eq!(read("count 1 2 k true"), Ok(("1", "2", "k", None, true)));
        assert_eq!(read("count 1 2 k i"), Ok(("1", "2", "k", Some("i"), false)));
        assert_eq!(read("count 1 2 k i true"), Ok(("1", "2", "k", Some("i"), true)));
        assert_eq!(
            read("count tid=1 key=k pid=2 index_name=i filter_expired_data=true"),
            Ok(("1", "2", "k", Some("i"), true))
        );
        assert_eq!(
            read("count tid=1 key=k"),
            Err("count format error: pid does not exist!".into())
        );
        assert_eq!(read("count tid=1 key"), Err(COUNT_USAGE.into()));
        assert_eq!(read("count 1 2 k i maybe"), Err(INVALID_FILTER_FLAG.into()));
        for bad in ["count", "count 1 2", "count 1 2 k i true x"] {
            assert_eq!(read(bad), Err(COUNT_USAGE.into()));
        }
    }
}

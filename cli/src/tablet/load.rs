//! Adds and removes the replica of a partition on this tablet: `loadtable` and `drop`.

use stela_proto::tablet as pb;
use stela_types::code::Refusal;

use super::{Session, one_line_answer, parse_partition};
use crate::print::Answer;
use crate::shell::unsigned;

const LOAD_USAGE: &str =
    "Bad LoadTable format eg loadtable <name> <tid> <pid> <ttl> <seg_cnt> [<is_leader>]";

pub(super) async fn loadtable(session: &Session, args: &[&str]) -> Answer {
    let request = match read(args) {
        Ok(request) => request,
        Err(text) => return Answer::failed(text),
    };
    match session.call_tablet(async |mut client| client.load_table(request).await).await {
        Ok(_) => Answer::done("LoadTable ok"),
        Err(Refusal { code, text }) => {
            Answer::failed(format!("Fail to LoadTable: ReturnCode[{}]{text}", code as i32))
        }
    }
}

/// Parses the arguments. The TTL and the segment count are ignored, because they come from the table definition.
fn read(args: &[&str]) -> Result<pb::LoadTableRequest, &'static str> {
    let [name, tid, pid, ttl, segments, rest @ ..] = args else { return Err(LOAD_USAGE) };
    let leader = match rest.first() {
        None | Some(&"true") => true,
        Some(&"false") => false,
        Some(_) => return Err(LOAD_USAGE),
    };

    let invalid = "Bad LoadTable format";
    let tid = unsigned(tid).ok_or(invalid)?;
    let pid = unsigned(pid).ok_or(invalid)?;
    unsigned::<u64>(ttl).ok_or(invalid)?;
    unsigned::<u32>(segments).ok_or(invalid)?;
    Ok(pb::LoadTableRequest { tid, pid, name: (*name).into(), leader })
}

pub(super) async fn drop(session: &Session, args: &[&str]) -> Answer {
    let [tid, pid, ..] = args else {
        return Answer::failed("Bad drop command, you should input like 'drop tid pid' ");
    };
    let (tid, pid) = match parse_partition(tid, pid) {
        Ok(partition) => partition,
        Err(text) => return Answer::failed(text),
    };

    let request = pb::ReplicaRequest { tid, pid };
    let dropped = session.call_tablet(async |mut client| client.drop_replica(request).await).await;
    one_line_answer(dropped, "Drop table ok", "Fail to drop table")
}

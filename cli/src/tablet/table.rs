//! Commands for one replica's view of its table: `showschema`, and `setexpire`, which turns expiry on or off for that
//! replica.

use stela_proto::tablet as pb;
use stela_types::code::Refusal;
use stela_types::schema::Table;
use stela_types::wire::Malformed;

use super::{Session, one_line_answer, parse_partition};
use crate::print::Answer;
use crate::schema;

/// Returns the definition of a table that has a replica on this tablet.
pub(super) async fn definition(session: &Session, tid: u32, pid: u32) -> Result<Table, Refusal> {
    let request = pb::TableSchemaRequest { tid, pid };
    let reply = session.call_tablet(async |mut client| client.table_schema(request).await).await?;
    Ok(reply.table.as_ref().ok_or(Malformed("table"))?.try_into()?)
}

pub(super) async fn showschema(session: &Session, args: &[&str]) -> Answer {
    let [tid, pid, ..] = args else { return Answer::failed("Bad show schema format") };
    let (tid, pid) = match parse_partition(tid, pid) {
        Ok(partition) => partition,
        Err(text) => return Answer::failed(text),
    };

    match definition(session, tid, pid).await {
        Ok(table) if table.has_schema() => schema::schema_answer(&table),
        Ok(_) => Answer::done("No schema for table"),
        Err(e) => Answer::failed("ShowSchema failed").because(e.text),
    }
}

pub(super) async fn setexpire(session: &Session, args: &[&str]) -> Answer {
    let [tid, pid, word, ..] = args else { return Answer::failed("Bad format") };
    let (tid, pid) = match parse_partition(tid, pid) {
        Ok(partition) => partition,
        Err(text) => return Answer::failed(text),
    };

    // OpenMLDB treats any other word as false, so a typo would turn expiry off.
    let Ok(on) = word.to_ascii_lowercase().parse() else { return Answer::failed("Bad format") };

    let request = pb::SetExpireRequest { tid, pid, on };
    let result = session.call_tablet(async |mut client| client.set_expire(request).await).await;
    one_line_answer(result, "setexpire ok", "Fail to setexpire")
}

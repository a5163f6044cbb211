//! Table commands: `drop`, `undrop`, `showdropped`, `showschema`, `info`.

use stela_proto::nameserver as pb;
use stela_types::code::{Code, Refusal};

use super::{Session, view};
use crate::print::{Answer, Cell, Table};
use crate::schema;
use crate::shell::Confirm;

pub(super) async fn drop(session: &Session, args: &[&str], prompt: &mut dyn Confirm) -> Answer {
    let [name] = args else { return Answer::failed("Bad format") };
    if !prompt.confirm(&format!("Drop table {name}? yes/no")) {
        return Answer::failed(format!("'drop {name}' cmd is canceled!"));
    }

    match session.client.admin().drop_table(&session.db(), name).await {
        Ok(_) => Answer::done("drop ok"),
        Err(e) => Answer::refused("failed to drop. error msg: ", &e),
    }
}

pub(super) async fn undrop(session: &Session, args: &[&str]) -> Answer {
    let (name, new_name) = match args {
        [name] => (*name, ""),
        [name, new_name] => (*name, *new_name),
        _ => return Answer::failed("undrop format error. eg: undrop table_name [new_name]"),
    };

    let table = pb::TableName { db: session.db(), name: name.into(), tid: 0 };
    match session.client.admin().undrop(table, new_name).await {
        Ok(_) => Answer::done("undrop ok"),
        Err(e) => Answer::refused("failed to undrop. error msg: ", &e),
    }
}

/// Returns the dropped tables of all databases, or of the selected one if the user may see no others.
pub(super) async fn dropped_tables(
    session: &Session,
) -> Result<Vec<stela_proto::common::Table>, Refusal> {
    let admin = session.client.admin();
    let reply = match admin.show_dropped().await {
        Err(e) if e.code == Code::NotAllowed => admin.show_dropped_in(&session.db()).await,
        reply => reply,
    };
    Ok(reply?.tables.into_iter().filter_map(|row| row.table).collect())
}

pub(super) async fn showdropped(session: &Session) -> Answer {
    let mut tables = match dropped_tables(session).await {
        Ok(tables) => tables,
        Err(e) => return Answer::refused("failed to show dropped tables. error msg: ", &e),
    };

    // The newest table comes first. `dropped` and `restoring` are times in ms, or 0 if they do not apply.
    tables.sort_by_key(|table| std::cmp::Reverse((table.dropped.max(table.restoring), table.tid)));

    let mut output = Table::new(&["database", "name", "tid", "drop_time"]);
    for table in tables {
        let dropped = Cell::timestamp(table.dropped.max(table.restoring) / 1000);
        let db = Cell::text(table.db);
        let name = Cell::text(table.name);
        output.push(vec![db, name, Cell::number(table.tid), dropped]);
    }
    Answer::table(output)
}

pub(super) async fn showschema(session: &Session, args: &[&str]) -> Answer {
    let Some(name) = args.first() else {
        return Answer::failed("showschema format error. eg: showschema tablename");
    };

    match view::visible_tables(session, name).await {
        Ok(tables) => match tables.last() {
            Some((table, _)) => schema::schema_answer(table),
            None => Answer::failed(format!("table {name} does not exist")),
        },
        Err(e) => Answer::refused("failed to showschema. error msg: ", &e),
    }
}

pub(super) async fn info(session: &Session, args: &[&str]) -> Answer {
    let Some(name) = args.first() else {
        return Answer::failed("info format error. eg: info tablename");
    };
    let tables = match view::visible_tables(session, name).await {
        Ok(tables) => tables,
        Err(e) => return Answer::refused("failed to get table info. error msg: ", &e),
    };

    // A missing table prints nothing. Only the exit status shows the failure.
    let Some((table, partitions)) = tables.last() else {
        return Answer { failed: true, ..Answer::default() };
    };

    // Only the leader of each partition is counted, so that replication does not multiply the totals.
    let leaders: Vec<_> = partitions
        .iter()
        .filter_map(|partition| {
            partition.replicas.iter().find(|replica| replica.leader && replica.alive)
        })
        .collect();
    let sum = |field: fn(&pb::ReplicaRow) -> u64| -> u64 {
        leaders.iter().filter(|replica| replica.known).map(|replica| field(replica)).sum()
    };

    let mut output = Table::new(&["attribute", "value"]);
    for (attribute, value) in [
        ("name", Cell::text(&table.name)),
        ("replica_num", Cell::number(table.replica_num)),
        ("partition_num", Cell::number(table.partition_num)),
        ("compress_type", Cell::text("kNoCompress")),
        ("record_cnt", Cell::number(sum(|replica| replica.record_cnt))),
        ("memused", Cell::bytes(sum(|replica| replica.memory))),
        ("diskused", Cell::bytes(sum(|replica| replica.disk))),
        ("partition_key", Cell::none()),
        // OpenMLDB has no such row, so it comes last.
        ("key_cnt", Cell::number(sum(|replica| replica.key_cnt))),
    ] {
        output.push(vec![Cell::text(attribute), value]);
    }
    Answer::table(output)
}

//! The state of a partition as a file: `gettablepartition` writes it, and `settablepartition` applies it.
//!
//! The file is protobuf's text format, with the fields of OpenMLDB's `TablePartition`.

use std::fmt::Write as _;

use stela_common::fs;
use stela_openmldb::text::{Message, Value};
use stela_proto::nameserver as pb;

use super::{Session, view};
use crate::print::Answer;
use crate::shell::unsigned;

pub(super) async fn gettablepartition(session: &Session, args: &[&str]) -> Answer {
    const FAILED: &str = "Fail to get table partition. error msg: ";
    let [table, pid, ..] = args else { return Answer::failed("Bad format") };
    let Some(pid) = unsigned::<u32>(pid) else {
        return Answer::failed("Invalid args. pid should be uint32_t");
    };

    let tables = match view::visible_tables(session, table).await {
        Ok(tables) => tables,
        Err(e) => return Answer::refused(FAILED, &e),
    };
    let Some((_, partitions)) = tables.last() else {
        return Answer::failed(format!("{FAILED}table does not exist"));
    };
    let Some(partition) = partitions.iter().find(|partition| partition.pid == pid) else {
        return Answer::failed(format!("{FAILED}pid does not exist"));
    };

    let file = format!("./{table}_{pid}.txt");
    match fs::write(&file, format_partition(partition)) {
        Ok(()) => Answer::done("get table partition ok"),
        Err(e) => Answer::failed(format!("fail to open file{file}")).because(e.to_string()),
    }
}

/// Formats a partition in protobuf's text format.
fn format_partition(partition: &pb::PartitionRow) -> String {
    let mut text = format!("pid: {}\n", partition.pid);
    for replica in &partition.replicas {
        let _ = write!(
            text,
            "partition_meta {{\n  endpoint: \"{}\"\n  is_leader: {}\n  offset: {}\n  record_cnt: {}\n  is_alive: {}\n}}\n",
            replica.endpoint, replica.leader, replica.offset, replica.record_cnt, replica.alive
        );
    }
    let _ = write!(text, "term_offset {{\n  term: {}\n  offset: 0\n}}\n", partition.epoch);
    text
}

pub(super) async fn settablepartition(session: &Session, args: &[&str]) -> Answer {
    let [table, path, ..] = args else { return Answer::failed("Bad format") };
    let text = match fs::read_to_string(path) {
        Ok(text) => text,
        Err(e) => {
            return Answer::failed(format!("can not open file {path}")).because(e.to_string());
        }
    };

    let Some((pid, rows)) = Message::parse_shell_file(&text).as_ref().and_then(partition) else {
        return Answer::failed("table partition file format error");
    };
    if let Some(error) = find_error(&rows) {
        return Answer::failed(error);
    }

    match session.client.admin().set_table_partition(session.table(table), pid, rows).await {
        Ok(_) => Answer::done("set table partition ok"),
        Err(e) => Answer::refused("Fail to set table partition. error msg: ", &e),
    }
}

/// Returns the first error in the replica list of a file.
fn find_error(rows: &[pb::ReplicaState]) -> Option<String> {
    for (i, row) in rows.iter().enumerate() {
        let is_same =
            |other: &pb::ReplicaState| other.endpoint == row.endpoint && other.leader == row.leader;
        if rows[..i].iter().any(is_same) {
            return Some(if row.leader {
                format!("has same leader {}", row.endpoint)
            } else {
                format!("has same follower{}", row.endpoint)
            });
        }
    }

    if rows.iter().any(|row| row.leader) { None } else { Some("has no leader".into()) }
}

fn partition(message: &Message) -> Option<(u32, Vec<pb::ReplicaState>)> {
    let mut pid = None;
    let mut rows = Vec::new();
    for (field, value) in message {
        match (field.as_str(), value) {
            ("pid", Value::Word(word)) => pid = Some(unsigned(word)?),
            ("partition_meta", Value::Message(meta)) => rows.push(replica(meta)?),
            // Ignore the epoch history and the statistics that the tablets report.
            (
                "term_offset"
                | "remote_partition_meta"
                | "record_cnt"
                | "record_byte_size"
                | "diskused",
                _,
            ) => {}
            _ => return None,
        }
    }

    if rows.is_empty() { None } else { Some((pid?, rows)) }
}

fn replica(message: &Message) -> Option<pb::ReplicaState> {
    // A missing `is_alive` means alive.
    let mut row = pb::ReplicaState { endpoint: String::new(), leader: false, alive: true };
    for (field, value) in message {
        let Value::Word(word) = value else { return None };
        match field.as_str() {
            "endpoint" => row.endpoint.clone_from(word),
            "is_leader" => row.leader = word.parse().ok()?,
            "is_alive" => row.alive = word.parse().ok()?,
            _ => {}
        }
    }

    if row.endpoint.is_empty() { None } else { Some(row) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_file_round_trips() {
        let replica = |endpoint: &str, leader, alive| pb::ReplicaRow {
            endpoint: endpoint.into(),
            leader,
            alive,
            ..Default::default()
        };
        let row = pb::PartitionRow {
            pid: 3,
            epoch: 7,
            replicas: vec![replica("a:1", true, true), replica("b:1", false, false)],
            ..Default::default()
        };
        let (pid, rows) =
            partition(&Message::parse_shell_file(&format_partition(&row)).unwrap()).unwrap();
        let rows: Vec<_> =
            rows.iter().map(|row| (row.endpoint.as_str(), row.leader, row.alive)).collect();
        assert_eq!((pid, rows), (3, vec![("a:1", true, true), ("b:1", false, false)]));
    }

    #[test]
    fn invalid_files_get_openmldb_messages() {
        let read = |text: &str| {
            partition(&Message::parse_shell_file(text)?).map(|(_, rows)| find_error(&rows))
        };
        let one = |endpoint: &str, leader: bool| {
            format!("partition_meta {{ endpoint: \"{endpoint}\" is_leader: {leader} }} ")
        };
        assert_eq!(read("pid: 0"), None);
        assert_eq!(read("partition_meta { is_leader: true }"), None);
        assert_eq!(read(&format!("pid: 0 {}", one("a", true))), Some(None));
        let twice = |leader| format!("pid: 0 {}{}", one("a", leader), one("a", leader));
        assert_eq!(read(&twice(true)), Some(Some("has same leader a".into())));
        assert_eq!(read(&twice(false)), Some(Some("has same followera".into())));
        assert_eq!(
            read(&format!("pid: 0 {}", one("a", false))),
            Some(Some("has no leader".into()))
        );
    }
}

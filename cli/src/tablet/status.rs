//! `gettablestatus` and `getfollower`.

use stela_proto::tablet as pb;

use super::{Session, parse_partition};
use crate::print::{Answer, Cell, Layout, Table};

pub(super) async fn gettablestatus(session: &Session, args: &[&str]) -> Answer {
    let partition = match args {
        [] => None,
        [tid, pid] => match parse_partition(tid, pid) {
            Ok(partition) => Some(partition),
            Err(text) => return Answer::failed(text),
        },
        _ => return Answer::failed("Bad gettablestatus format"),
    };

    let request = pb::GetTableStatusRequest {
        tid: partition.map(|(tid, _)| tid),
        pid: partition.map(|(_, pid)| pid),
    };
    match session.call_tablet(async |mut client| client.get_table_status(request).await).await {
        Ok(reply) => Answer::table(status_table(reply.rows, session.layout)),
        Err(e) => Answer::failed(format!("gettablestatus failed, error msg: {}", e.text)),
    }
}

fn status_table(mut rows: Vec<pb::TableStatusRow>, layout: Layout) -> Table {
    let mut columns = vec![
        "tid",
        "pid",
        "offset",
        "mode",
        "state",
        "enable_expire",
        "ttl",
        "ttl_offset",
        "memused",
        "compress_type",
    ];
    if layout == Layout::Current {
        columns.push("skiplist_height");
    }

    rows.sort_by_key(|replica| (replica.tid, replica.pid));
    let details = ["record_cnt", "key_cnt", "mapped", "loaded"];
    let mut table = Table::new(&columns).with_details(&details);

    for replica in rows {
        let loading = replica.state == "kTableLoading";
        let state = if loading {
            format!("{} {}%", replica.state, replica.loaded)
        } else {
            replica.state.clone()
        };
        let mut row = vec![
            Cell::number(replica.tid),
            Cell::number(replica.pid),
            Cell::number(replica.offset),
            Cell::text(if replica.leading { "kTableLeader" } else { "kTableFollower" }),
            Cell { text: state, json: replica.state.into() },
            Cell::true_false(replica.enable_expire),
            // The TTL of the first index. OpenMLDB prints a constant in this column and the next.
            Cell::text(if replica.ttl.is_empty() { "0min" } else { &replica.ttl }),
            Cell::seconds(0),
            Cell::bytes(replica.memory),
            Cell::text("kNoCompress"),
        ];

        // Stela has no skip lists.
        if layout == Layout::Current {
            row.push(Cell::number(0u64));
        }
        row.extend([replica.record_cnt, replica.key_cnt, replica.mapped].map(Cell::number));
        row.push(Cell::optional_number(loading.then_some(replica.loaded)));
        table.push(row);
    }
    table
}

pub(super) async fn getfollower(session: &Session, args: &[&str]) -> Answer {
    let [tid, pid, ..] = args else { return Answer::failed("Bad get follower format") };
    let (tid, pid) = match parse_partition(tid, pid) {
        Ok(partition) => partition,
        Err(text) => return Answer::failed(text),
    };

    let request = pb::GetFollowerRequest { tid, pid };
    match session.call_tablet(async |mut client| client.get_follower(request).await).await {
        Ok(reply) => Answer::table(follower_table(tid, pid, reply)),
        Err(e) => Answer::failed(format!("get failed, error msg: {}", e.text)),
    }
}

fn follower_table(tid: u32, pid: u32, mut reply: pb::GetFollowerReply) -> Table {
    reply.followers.sort_by(|a, b| a.endpoint.cmp(&b.endpoint));
    let mut table = Table::new(&["#", "tid", "pid", "leader_offset", "follower", "offset"]);

    // Unlike in other tables, rows are numbered from 0.
    for (number, follower) in (0u64..).zip(reply.followers) {
        table.push(vec![
            Cell::number(number),
            Cell::number(tid),
            Cell::number(pid),
            Cell::number(reply.leader_offset),
            Cell::text(follower.endpoint),
            Cell::number(follower.offset),
        ]);
    }
    table
}

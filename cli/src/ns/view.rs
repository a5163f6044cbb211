//! Commands that show the cluster state: `showtablet`, `showns`, `showtable`, `showopstatus`.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_client::secure;
use stela_common::clock::wall_ms;
use stela_proto::nameserver as pb;
use stela_proto::nameserver::nameserver_client::NameserverClient;
use stela_types::code::{Code, Refusal};
use stela_types::schema::Table as Definition;
use stela_types::wire::Malformed;
use tonic::transport::Endpoint;

use super::{Session, database};
use crate::print::{Answer, Cell, Layout, Table};
use crate::shell::unsigned;

/// A nearby nameserver that does not answer within this time counts as offline.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum number of partitions or operations that a note lists.
const MAX_LISTED: usize = 5;

pub(super) async fn showtablet(session: &Session) -> Answer {
    let mut tablets = match session.client.admin().show_tablet().await {
        Ok(reply) => reply.tablets,
        Err(e) => return Answer::refused("Fail to show tablets. error msg: ", &e),
    };
    tablets.sort_by(|a, b| a.endpoint.cmp(&b.endpoint));
    Answer::table(tablet_table(&tablets, session.layout))
}

fn tablet_table(tablets: &[pb::TabletRow], layout: Layout) -> Table {
    let classic = layout == Layout::Classic;
    let columns: &[&str] = if classic {
        &["endpoint", "state", "age"]
    } else {
        &["endpoint", "real_endpoint", "state", "age"]
    };
    let mut table = Table::new(columns).with_details(&["replicas", "leaving", "why", "version"]);

    for tablet in tablets {
        let state = match tablet {
            pb::TabletRow { healthy: true, .. } if classic => "kTabletHealthy",
            _ if classic => "kTabletOffline",
            pb::TabletRow { unreachable, .. } if !unreachable.is_empty() => "kUnreachable",
            pb::TabletRow { healthy: false, .. } => "kOffline",
            pb::TabletRow { leaving: true, replicas: 0, .. } => "kScaledIn",
            pb::TabletRow { leaving: true, .. } => "kDraining",
            _ => "kHealthy",
        };

        let mut row = vec![Cell::text(&tablet.endpoint)];
        if !classic {
            row.push(Cell::none());
        }
        row.extend([Cell::text(state), Cell::age(tablet.age_ms)]);
        row.extend([
            Cell::number(tablet.replicas),
            Cell::yes_no(tablet.leaving),
            Cell::text(&tablet.unreachable),
            Cell::text(&tablet.version),
        ]);
        table.push(row);
    }
    table
}

pub(super) async fn showns(session: &Session) -> Answer {
    if !session.discovers_leader {
        return Answer::failed("Show nameserver failed. zk_cluster is empty");
    }

    let reply = match session.client.admin().cluster().await {
        Ok(reply) => reply,
        Err(e) => return Answer::failed("get children failed").because(e.text),
    };
    if !reply.nameservers.iter().any(|member| member.leader) {
        return Answer::failed("get children failed")
            .because("no nameserver leads: a majority of them must be up");
    }

    // Offline nameservers are not listed, as in OpenMLDB, where their ZooKeeper entries disappear. Learners are not
    // listed either, because they cannot take over.
    let voters = reply.nameservers.into_iter().filter(|member| member.voter);
    let timeout = session.client.extend_timeout(ANSWER_TIMEOUT);
    let probes = voters.map(async |member| match version(&member.endpoint, timeout).await {
        None if !member.leader => None,
        version => Some((member, version.unwrap_or_default())),
    });
    let mut nameservers: Vec<_> =
        futures::future::join_all(probes).await.into_iter().flatten().collect();

    // The leader comes first, and the others follow in the order of their endpoints.
    nameservers.sort_by(|(a, _), (b, _)| (b.leader, &a.endpoint).cmp(&(a.leader, &b.endpoint)));

    let mut table = Table::new(&["endpoint", "real_endpoint", "role"]).with_details(&["version"]);
    for (row, version) in nameservers {
        let role = if row.leader { "leader" } else { "standby" };
        let cells = [Cell::text(row.endpoint), Cell::none(), Cell::text(role), Cell::text(version)];
        table.push(cells.into());
    }
    Answer::table(table)
}

/// Returns the version of the nameserver at this address, or `None` if it does not respond. A real request is needed,
/// because a hung server still accepts connections.
async fn version(endpoint: &str, timeout: Duration) -> Option<String> {
    let address = Endpoint::from_shared(format!("http://{endpoint}")).ok()?;
    let started_at = std::time::Instant::now();
    let channel = secure::connect(&address.connect_timeout(timeout)).await.ok()?;

    // A distant nameserver needs longer to reply, so the time that connecting took is added to the timeout.
    let mut client = NameserverClient::new(channel);
    let request = client.cluster(pb::ClusterRequest {});
    let reply = tokio::time::timeout(timeout + started_at.elapsed(), request).await;
    let reply = reply.ok()?.ok()?.into_inner();

    // Older versions do not report their commit.
    Some(if reply.build.is_empty() { reply.version } else { reply.build })
}

/// Returns the tables that are visible in the session, sorted by name: first those without a database, then those of
/// the selected one. An empty `name` matches all tables. Any other matches at most two, of which the last wins.
pub(super) async fn visible_tables(
    session: &Session,
    name: &str,
) -> Result<Vec<(Definition, Vec<pb::PartitionRow>)>, Refusal> {
    let db = session.db();
    let mut tables: Vec<(Definition, Vec<pb::PartitionRow>)> = Vec::new();
    for db in std::iter::once("").chain((!db.is_empty()).then_some(db.as_str())) {
        let reply = match session.client.admin().show_table(db, name, false).await {
            Ok(reply) => reply,
            Err(e) if e.code == Code::TableNotFound => continue,
            // A user with a role in only the selected database may not list the tables outside of it.
            Err(e) if e.code == Code::NotAllowed && db != session.db() => continue,
            // A database that does not exist, such as an internal one of OpenMLDB, has no tables to list.
            Err(e)
                if e.code == Code::DatabaseNotFound
                    && (db.is_empty() || name.is_empty() || database::is_internal(db)) =>
            {
                continue;
            }
            Err(e) => return Err(e),
        };

        for row in reply.tables {
            let table = Definition::try_from(row.table.as_ref().ok_or(Malformed("table"))?)?;
            if table.db == db && (name.is_empty() || table.name == name) {
                tables.push((table, row.partitions));
            }
        }
    }

    tables.sort_by(|(a, _), (b, _)| (&a.db, &a.name).cmp(&(&b.db, &b.name)));
    Ok(tables)
}

pub(super) async fn showtable(session: &Session, args: &[&str]) -> Answer {
    match visible_tables(session, args.first().copied().unwrap_or("")).await {
        Ok(tables) => {
            let output = Answer::table(replica_table(&tables, session.layout));
            leaderless_notes(&tables).into_iter().fold(output, Answer::because)
        }
        Err(e) => Answer::refused("failed to showtable. error msg: ", &e),
    }
}

/// Returns one note for each reason why partitions have no leader, listing the affected partitions.
fn leaderless_notes(tables: &[(Definition, Vec<pb::PartitionRow>)]) -> Vec<String> {
    let mut reasons: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (table, partitions) in tables {
        for partition in partitions.iter().filter(|partition| !partition.waits.is_empty()) {
            let title = format!("{} {}", table.name, partition.pid);
            reasons.entry(&partition.waits).or_default().push(title);
        }
    }

    let line = |(reason, partitions): (&str, Vec<String>)| {
        let more = partitions.len().saturating_sub(MAX_LISTED);
        let named = partitions.iter().take(MAX_LISTED).cloned().collect::<Vec<_>>().join(", ");
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        format!("no replica leads {named}{more}: {reason}")
    };
    reasons.into_iter().map(line).collect()
}

/// Returns the columns of `showtable`.
fn replica_columns(layout: Layout) -> &'static [&'static str] {
    match layout {
        Layout::Classic => &[
            "name",
            "tid",
            "pid",
            "endpoint",
            "role",
            "ttl",
            "is_alive",
            "compress_type",
            "offset",
            "record_cnt",
            "memused",
        ],
        Layout::Current => &[
            "name",
            "tid",
            "pid",
            "endpoint",
            "role",
            "is_alive",
            "offset",
            "record_cnt",
            "memused",
            "diskused",
        ],
    }
}

/// Formats one row per replica. A table without partitions, or a partition without replicas, gets one padded row.
fn replica_table(tables: &[(Definition, Vec<pb::PartitionRow>)], layout: Layout) -> Table {
    let columns = replica_columns(layout);
    let mut output = Table::new(columns);

    for (table, partitions) in tables {
        let head = [Cell::text(&table.name), Cell::number(table.tid.0)];
        let mut push = |cells: Vec<Cell>| {
            let mut row: Vec<Cell> = head.iter().cloned().chain(cells).collect();
            row.resize(columns.len(), Cell::none());
            output.push(row);
        };

        if partitions.is_empty() {
            push(vec![]);
        }
        for partition in partitions {
            if partition.replicas.is_empty() {
                push(vec![Cell::number(partition.pid)]);
            }
            for replica in &partition.replicas {
                let mut cells = vec![Cell::number(partition.pid)];
                cells.extend(replica_cells(table, replica, layout));
                push(cells);
            }
        }
    }
    output
}

fn replica_cells(table: &Definition, replica: &pb::ReplicaRow, layout: Layout) -> Vec<Cell> {
    let classic = layout == Layout::Classic;
    let if_reported = |value: u64| replica.known.then_some(value);

    let mut cells = vec![
        Cell::text(&replica.endpoint),
        Cell::text(if replica.leader { "leader" } else { "follower" }),
    ];
    if classic {
        cells.push(Cell::text(
            table
                .live_indexes()
                .next()
                .map_or_else(|| "0min".into(), |(_, index)| index.ttl.to_string()),
        ));
    }
    cells.push(Cell::yes_no(replica.alive));
    if classic {
        cells.push(Cell::text("kNoCompress"));
    }

    cells.extend([
        Cell::optional_number(if_reported(replica.offset)),
        Cell::optional_number(if_reported(replica.record_cnt)),
        if_reported(replica.memory).map_or_else(Cell::none, Cell::bytes),
    ]);
    if !classic {
        cells.push(Cell::bytes(if_reported(replica.disk).unwrap_or(0)));
    }
    cells
}

pub(super) async fn showopstatus(session: &Session, args: &[&str]) -> Answer {
    let name = args.first().copied().unwrap_or("");
    let pid = match args.get(1).map(|text| unsigned::<u32>(text)) {
        None => None,
        Some(Some(pid)) => Some(pid),
        Some(None) => return Answer::failed("Invalid args. pid should be uint32_t"),
    };

    let mut ops = match session.client.admin().show_op_status(&session.db(), name, pid).await {
        Ok(reply) => reply.ops,
        // OpenMLDB uses the message of showtablet here too.
        Err(e) => return Answer::refused("Fail to show tablets. error msg: ", &e),
    };
    ops.sort_by_key(|op| op.id);
    let mut answer = Answer::table(op_table(&ops, session.layout, wall_ms() / 1000));

    // OpenMLDB's columns do not show why an operation is blocked, so notes do.
    let blocked = ops.iter().filter(|op| op.end_time == 0 && !op.why.is_empty());
    for op in blocked.take(MAX_LISTED) {
        answer = answer.because(format!(
            "operation {}: no replica leads {} {}: {}",
            op.id,
            op.name,
            op.pid(),
            op.why
        ));
    }
    answer
}

/// Formats operations as a table. `now` is the Unix time in seconds.
fn op_table(ops: &[pb::OpRow], layout: Layout, now: u64) -> Table {
    let mut columns = vec![
        "op_id",
        "op_type",
        "name",
        "pid",
        "status",
        "start_time",
        "execute_time",
        "end_time",
        "cur_task",
    ];
    if layout == Layout::Current {
        columns.push("for_replica_cluster");
    }
    let mut table = Table::new(&columns).with_details(&["why"]);

    for op in ops {
        // A time of 0 means that the operation has not started, or has not ended.
        let timestamp = |time: u64| if time == 0 { Cell::none() } else { Cell::timestamp(time) };
        let duration = match (op.start_time, op.end_time) {
            (0, _) => Cell::none(),
            (start, 0) => Cell::seconds(now.saturating_sub(start)),
            (start, end) => Cell::seconds(end.saturating_sub(start)),
        };

        let mut row = vec![
            Cell::number(op.id),
            Cell::text(&op.r#type),
            Cell::text(&op.name),
            Cell::optional_number(op.pid.map(u64::from)),
            Cell::text(&op.status),
            timestamp(op.start_time),
            duration,
            timestamp(op.end_time),
            Cell::text(&op.cur_task),
        ];
        if layout == Layout::Current {
            row.push(Cell::yes_no(false));
        }
        row.push(Cell::text(&op.why));
        table.push(row);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(table: &Table) -> Vec<Vec<&str>> {
        let width = table.text_columns().len();
        table
            .rows
            .iter()
            .map(|row| row[..width].iter().map(|cell| cell.text.as_str()).collect())
            .collect()
    }

    #[test]
    fn tablets_in_both_layouts() {
        let row = |endpoint: &str, healthy, age_ms| pb::TabletRow {
            endpoint: endpoint.into(),
            healthy,
            age_ms,
            id: 1,
            ..Default::default()
        };
        let rows = [row("a:1", true, 10_800_000), row("b:1", false, 420_000)];
        let classic = tablet_table(&rows, Layout::Classic);
        assert_eq!(
            texts(&classic),
            [["a:1", "kTabletHealthy", "3h"], ["b:1", "kTabletOffline", "7m"]]
        );
        let current = tablet_table(&rows, Layout::Current);
        assert_eq!(texts(&current), [["a:1", "", "kHealthy", "3h"], ["b:1", "", "kOffline", "7m"]]);
        let leaving = |replicas| pb::TabletRow { leaving: true, replicas, ..row("a:1", true, 0) };
        let unreachable = pb::TabletRow { unreachable: "why".into(), ..row("a:1", false, 0) };
        let states = tablet_table(&[leaving(3), leaving(0), unreachable], Layout::Current);
        let states: Vec<&str> = texts(&states).into_iter().map(|row| row[2]).collect();
        assert_eq!(states, ["kDraining", "kScaledIn", "kUnreachable"]);
    }

    #[test]
    fn formats_running_and_finished_operations() {
        let op = |id, start_time, end_time, cur_task: &str, pid| pb::OpRow {
            id,
            r#type: "kReAddReplicaOP".into(),
            db: "db".into(),
            name: "flow".into(),
            pid,
            status: "kDoing".into(),
            start_time,
            end_time,
            cur_task: cur_task.into(),
            why: String::new(),
        };
        let ops = [
            op(1, 0, 0, "", None),
            op(2, 100, 0, "kLoadTable", Some(0)),
            op(3, 100, 7300, "", Some(1)),
        ];
        let table = op_table(&ops, Layout::Classic, 104);
        let output = texts(&table);
        assert_eq!(output[0][2..], ["flow", "", "kDoing", "", "", "", ""]);
        assert_eq!(
            (output[1][3], output[1][6], output[1][7], output[1][8]),
            ("0", "4s", "", "kLoadTable")
        );
        assert_eq!((output[2][6], output[2][8]), ("7200s", ""));
        // JSON also includes the reason why an operation is waiting.
        assert_eq!(table.columns[8..], ["cur_task", "why"]);
        let table = op_table(&ops, Layout::Current, 104);
        assert_eq!((table.columns[9].as_str(), texts(&table)[0][9]), ("for_replica_cluster", "no"));
    }
}

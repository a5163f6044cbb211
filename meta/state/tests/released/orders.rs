//! A sample of each order, and of the types that orders consist of.

use stela_meta_state::job::JobKind;
use stela_meta_state::op::OpStatus;
use stela_meta_state::order::{AdoptedReplicas, Alter, Candidate, Order, Row, TableRef, Which};
use stela_types::ids::{Epoch, JobId, OpId, TableId};
use stela_types::schema::{Column, ColumnType, Ttl, TtlKind};

use super::objects;

const A: &str = "10.0.0.1:9527";
const B: &str = "10.0.0.2:9527";

fn named() -> TableRef {
    TableRef::Name { db: "db1".into(), name: "t1".into() }
}

pub(super) fn tables() -> Vec<(&'static str, TableRef)> {
    vec![("", named()), ("", TableRef::Id(TableId(70_000)))]
}

pub(super) fn candidates() -> Vec<(&'static str, Candidate)> {
    vec![("", Candidate::IfNobodyLeads), ("", Candidate::Auto), ("", Candidate::Endpoint(A.into()))]
}

pub(super) fn which() -> Vec<(&'static str, Which)> {
    let ended = Which::Ended { status: OpStatus::Canceled, db: "db1".into() };
    vec![("", Which::Id(OpId(5))), ("", ended)]
}

pub(super) fn changes() -> Vec<(&'static str, Alter)> {
    let ttl = Ttl { kind: TtlKind::AbsOrLat, abs: 1440, lat: 10 };
    let column = Column { name: "c9".into(), kind: ColumnType::Date, not_null: false };
    let index = objects::table(1).indexes.remove(1);
    vec![
        ("", Alter::Ttl { ttl, index: "card".into() }),
        ("all", Alter::Ttl { ttl, index: String::new() }),
        ("", Alter::AddColumn(column.clone())),
        ("", Alter::AddIndex(index)),
        ("", Alter::DeleteIndex("card".into())),
        (
            "",
            Alter::AddColumns(
                vec![column.clone()],
                [(
                    column.name,
                    stela_types::schema::ColumnSource { name: "a b".into(), is_tag: true },
                )]
                .into(),
            ),
        ),
    ]
}

pub(super) fn orders(level: u32) -> Vec<(&'static str, Order)> {
    let (table, pids, endpoint) = (named, || vec![0, 300], || A.to_owned());
    let row = |endpoint: &str, leader| Row { endpoint: endpoint.into(), leader, alive: true };
    let mut orders = vec![
        ("", Order::AddReplica { table: table(), pids: pids(), endpoint: endpoint() }),
        ("", Order::DelReplica { table: table(), pids: pids(), endpoint: endpoint() }),
        ("", Order::Migrate { from: endpoint(), table: table(), pids: pids(), to: B.into() }),
        (
            "",
            Order::ChangeLeader {
                table: TableRef::Id(TableId(9)),
                pid: 3,
                candidate: Candidate::Endpoint(endpoint()),
                always: true,
            },
        ),
        ("", Order::OfflineEndpoint { endpoint: endpoint(), concurrency: 2 }),
        ("", Order::RecoverEndpoint { endpoint: endpoint(), need_restore: true, concurrency: 2 }),
        ("", Order::RecoverTable { table: table(), pid: 3, endpoint: endpoint() }),
        ("", Order::SetAlive { table: table(), pid: Some(3), endpoint: endpoint(), alive: true }),
        ("all", Order::SetAlive { table: table(), pid: None, endpoint: endpoint(), alive: false }),
        (
            "",
            Order::SetPartition { table: table(), pid: 3, rows: vec![row(A, true), row(B, false)] },
        ),
        ("", Order::MakeSnapshot { table: table(), pid: 3 }),
        ("", Order::SetSdkEndpoint { server: endpoint(), endpoint: "1.2.3.4:5".into() }),
        ("", Order::CancelOp(OpId(5))),
        ("", Order::DeleteOps(Which::Id(OpId(5)))),
        (
            "",
            Order::StartJob {
                kind: JobKind::PreUpgrade,
                endpoints: vec![endpoint(), B.into()],
                allow_single_replica: true,
            },
        ),
        ("", Order::CancelJob(JobId(2))),
        ("", Order::SplitTable { table: table(), partitions: 16 }),
        ("", Order::Forget { endpoint: endpoint() }),
        ("", Order::Undrop { table: table(), name: "t2".into() }),
        (
            "",
            Order::Adopt {
                table: objects::table(level),
                partitions: vec![
                    AdoptedReplicas { epoch: Epoch(4), endpoints: vec![endpoint(), B.into()] },
                    AdoptedReplicas { epoch: Epoch(0), endpoints: Vec::new() },
                ],
            },
        ),
    ];
    let alter = |(note, change)| (note, Order::Alter { table: table(), change });
    orders.extend(
        changes()
            .into_iter()
            .zip(["", "all", "column", "index", "delete"])
            .map(|((_, change), note)| alter((note, change))),
    );
    orders
}

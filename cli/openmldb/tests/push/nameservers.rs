//! Tests of the table metadata that nameservers and leaders report.

use stela_openmldb::PartitionId;
use stela_openmldb::push::call;
use stela_openmldb::push::nameserver::Nameservers;
use stela_openmldb::push::tables::{ColumnInfo, IndexInfo, PartitionInfo, ReplicaInfo, TableInfo};
use stela_openmldb::survey::DataType;
use stela_stand_in::{Nameserver, Tablet};

use crate::delivery::short_timeouts;

#[tokio::test]
async fn leading_nameserver_is_found() {
    let one = Nameserver::start().await.unwrap();
    let other = Nameserver::start().await.unwrap();
    let both = Nameservers::new(vec![one.address().into(), other.address().into()]);
    let error = both.tables().await.unwrap_err().to_string();
    assert_eq!(error.matches("is not the leading nameserver").count(), 2, "{error}");
    let table = TableInfo { name: "t".into(), tid: 5, ..TableInfo::default() };
    other.set_tables(vec![table.clone()]);
    assert_eq!(both.tables().await.unwrap(), [table]);
}

#[tokio::test]
async fn leader_reports_its_log_offsets() {
    let leader = Tablet::start(short_timeouts()).await.unwrap();
    leader.create(5, 0, 1);
    leader.put(5, 0, 1, &[(0, "k")], b"row");
    let tablet = call::Tablet::new(leader.address());

    let logs = tablet.log_states(&[PartitionId::new(5, 0), PartitionId::new(5, 1)]).await.unwrap();
    let log = logs[0].as_ref().unwrap();
    assert_eq!((log.offset, log.followers.len()), (1, 0));
    assert!(matches!(logs[1], Err(call::Error::NoTable)));

    let replica = stela_test_support::ClosedPort::reserve();
    tablet.add_replica(5, 0, &replica.endpoint).await.unwrap();
    let logs = tablet.log_states(&[PartitionId::new(5, 0)]).await.unwrap();
    assert_eq!(logs[0].as_ref().unwrap().followers[0].endpoint, replica.endpoint);
}

#[test]
fn table_info_converts_to_the_same_definition_as_table_files() {
    let column = |name: &str, kind| ColumnInfo { name: name.into(), kind, ..ColumnInfo::default() };
    let mut info = TableInfo {
        columns: vec![column("k", Some(14))],
        added_columns: vec![ColumnInfo { not_null: true, ..column("n", Some(4)) }],
        indexes: vec![IndexInfo::default()],
        ..TableInfo::default()
    };
    let table = info.table();
    assert_eq!((table.first_columns, &table.columns[1].kind), (1, &DataType::BigInt));
    assert_eq!(table.unsupported, None);
    assert!(!table.columns[1].not_null, "earlier rows have no value in an added column");
    info.added_columns[0].kind = Some(15);
    assert!(info.table().unsupported.unwrap().contains("column `n`"));
    assert!(info.is_user_table());
    info.base_table = 3;
    assert!(!info.is_user_table());
}

#[test]
fn dead_replica_is_not_reported_as_leader() {
    let replica = |endpoint: &str, is_leader, is_alive| ReplicaInfo {
        endpoint: endpoint.into(),
        is_leader,
        is_alive,
    };
    let replicas = vec![replica("a", true, Some(false)), replica("b", false, None)];
    let mut partition = PartitionInfo { replicas, ..PartitionInfo::default() };
    assert_eq!(partition.leader(), None);
    partition.replicas.push(replica("c", true, None));
    assert_eq!(partition.leader(), Some("c"));
}

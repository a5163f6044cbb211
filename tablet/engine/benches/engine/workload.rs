//! The shared workload: writes rows to partitions that share one log, as a busy tablet does.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use stela_engine::format::Format;
use stela_engine::store::Store;
use stela_proto::tablet as pb;
use stela_shard::dedup::Dedup;
use stela_storage::fs::Disk;
use stela_storage::log::{BatchRecord, Kind, Log, NewRecord, Options, Position, Recovery};
use stela_types::ids::{Epoch, Offset, PartitionKey, TableId};
use stela_types::level::Level;
use stela_types::put_rows::Rows;
use stela_types::route::partition_of;
use stela_types::row::{Value, encode};
use stela_types::schema::{Column, ColumnType, Index, Table};

pub(crate) const PARTITIONS: u32 = 8;
pub(crate) const ROW_BYTES: usize = 100;
/// The maximum delay of a sync, as in a table with `sync=interval`.
const MAX_SYNC_DELAY: Duration = Duration::from_millis(10);
/// The number of records per append that is typical of a busy tablet.
pub(crate) const BATCH_RECORDS: usize = 64;

pub(crate) fn partition_key(pid: u32) -> PartitionKey {
    PartitionKey::new(7, pid)
}

pub(crate) fn table() -> Arc<Table> {
    let column = |name: &str, kind| Column { name: name.into(), kind, not_null: true };
    let index = Index { ts: Some("ts".into()), ..Index::new("card", &["card"]) };
    Arc::new(Table {
        tid: TableId(7),
        db: "db".into(),
        columns: vec![
            column("card", ColumnType::Varchar),
            column("ts", ColumnType::Timestamp),
            column("text", ColumnType::Varchar),
        ],
        indexes: vec![index],
        created_index: 3,
        ..Table::new("t", PARTITIONS, 1)
    })
}

/// The size of the data set: the number of keys and of rows per key.
#[derive(Clone, Copy)]
pub(crate) struct Shape {
    pub(crate) keys: u64,
    pub(crate) per_key: u64,
}

impl Shape {
    pub(crate) fn rows(self) -> u64 {
        self.keys * self.per_key
    }

    /// Returns the `n`th row in timestamp order.
    pub(crate) fn row(self, table: &Table, n: u64) -> pb::Row {
        let key = format!("key-{:012}", n % self.keys);
        let ts = 1 + n / self.keys;
        let text = "v".repeat(ROW_BYTES - 40);
        #[allow(clippy::cast_possible_wrap)]
        let values =
            [Value::Varchar(key.clone()), Value::Timestamp(ts as i64), Value::Varchar(text)];
        let value = Bytes::from(encode(&table.columns, &values).unwrap());
        let dimensions = vec![pb::Dimension { index: 0, key: key.into() }];
        pb::Row { time: 0, dimensions, value }
    }
}

pub(crate) fn open(dir: &Path) -> (Log, Recovery) {
    let options = Options { segment_bytes: 64 << 20, spares: 1, mark_idle: false };
    Log::open(Disk::real(), dir, options, |e| panic!("{e}")).unwrap()
}

/// The total time spent in each phase of a put.
#[derive(Default)]
pub(crate) struct PutCosts {
    pub(crate) check: Duration,
    pub(crate) dedup: Duration,
    pub(crate) append: Duration,
    pub(crate) apply: Duration,
}

/// The state of the table's partitions, indexed by partition id.
pub(crate) struct Partitions {
    pub(crate) stores: Vec<Store>,
    pub(crate) dedups: Vec<Dedup>,
    /// The last offset of each partition.
    pub(crate) offsets: Vec<u64>,
}

impl Partitions {
    pub(crate) fn new() -> Self {
        let table = table();
        Self {
            stores: (0..PARTITIONS).map(|_| Store::new(table.clone())).collect(),
            dedups: (0..PARTITIONS).map(|_| Dedup::default()).collect(),
            offsets: vec![0; PARTITIONS as usize],
        }
    }

    /// Builds the next put request for the partition that owns `row`. Returns the partition id and the request.
    pub(crate) fn next_request(&mut self, row: pb::Row) -> (usize, pb::PutRequest) {
        let pid = partition_of(&row.dimensions[0].key, PARTITIONS).0;
        let seq = self.offsets[pid as usize] + 1;
        self.offsets[pid as usize] = seq;
        let target =
            Some(pb::Target { tid: 7, pid, epoch: 0, partition_num: 0, created: 0, signature: 0 });
        let packed_rows = Rows::new(&[row], &[]).pack();
        (
            pid as usize,
            pb::PutRequest { target, session: 9, seq, packed_rows, ..Default::default() },
        )
    }

    /// Processes `requests` as one batch and returns their positions in the log.
    pub(crate) fn put(
        &mut self,
        log: &Log,
        requests: &[(usize, pb::PutRequest)],
        costs: &mut PutCosts,
    ) -> Vec<Position> {
        let start = Instant::now();
        let bodies: Vec<Bytes> = requests
            .iter()
            .map(|(pid, request)| {
                self.stores[*pid]
                    .encode_put(request, None, Format::Summed, 0, Level::FIRST)
                    .unwrap()
            })
            .collect();
        costs.check += start.elapsed();

        let start = Instant::now();
        for (pid, request) in requests {
            std::hint::black_box(self.dedups[*pid].lookup(9, request.seq, false));
            self.dedups[*pid].appended(Offset(request.seq), 9, request.seq);
            self.dedups[*pid].committed(Offset(request.seq));
        }
        costs.dedup += start.elapsed();

        let start = Instant::now();
        let records: Vec<[&[u8]; 1]> = bodies.iter().map(|body| [&body[..]]).collect();
        let records: Vec<BatchRecord<'_>> = requests
            .iter()
            .zip(&records)
            .map(|((pid, request), body)| {
                BatchRecord::New(NewRecord {
                    kind: Kind::Entry,
                    partition: partition_key(u32::try_from(*pid).unwrap()),
                    offset: Offset(request.seq),
                    epoch: Epoch(1),
                    commit_lag: 0,
                    body,
                })
            })
            .collect();
        let positions: Vec<Position> =
            log.append_within(&records, MAX_SYNC_DELAY).unwrap().positions;
        costs.append += start.elapsed();

        let start = Instant::now();
        for (((pid, _), body), at) in requests.iter().zip(&bodies).zip(&positions) {
            self.stores[*pid].apply(log, *at, body).unwrap();
        }
        costs.apply += start.elapsed();
        positions
    }
}

/// Writes all rows of `shape` to new partitions in `log`.
pub(crate) fn fill(log: &Log, shape: Shape) -> (Vec<Store>, PutCosts) {
    let table = table();
    let mut partitions = Partitions::new();
    let mut costs = PutCosts::default();
    let mut n = 0;
    while n < shape.rows() {
        let to = shape.rows().min(n + BATCH_RECORDS as u64);
        let requests: Vec<_> =
            (n..to).map(|n| partitions.next_request(shape.row(&table, n))).collect();
        partitions.put(log, &requests, &mut costs);
        n = to;
    }
    (partitions.stores, costs)
}

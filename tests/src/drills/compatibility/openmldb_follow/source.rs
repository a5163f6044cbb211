//! The source of the migration: a stand-in OpenMLDB cluster with one table.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use stela_client::Value;
use stela_common::clock::wall_ms;
use stela_common::fs;
use stela_openmldb::push::tables::{
    ColumnInfo, IndexInfo, PartitionInfo, ReplicaInfo, TableInfo, Term, VersionInfo,
};
use stela_stand_in::{Nameserver, Options, Tablet, binlog};

use crate::cluster::Cluster;

const TID: u32 = 7;
const PARTITIONS: u32 = 4;
const KEYS: u32 = 500;
/// On average, one in this many changes is a delete.
const CHANGES_PER_DELETE: u32 = 40;

/// A stand-in OpenMLDB cluster, and the rows that its table is expected to contain.
pub(super) struct Source {
    name: &'static str,
    random: StdRng,
    nameservers: [Nameserver; 2],
    tablets: [Tablet; 2],
    /// The index of the tablet that leads all partitions.
    leader: usize,
    terms: Vec<Vec<Term>>,
    rows: BTreeMap<u32, Vec<i64>>,
    next_number: i64,
    /// Whether the column `note` and its index have been added.
    pub(super) has_note: bool,
}

#[derive(Debug)]
pub(super) struct RowComparison {
    pub(super) rows: usize,
    pub(super) missing: usize,
    pub(super) too_many: usize,
}

impl Source {
    /// Returns the comma-separated addresses of the nameservers.
    pub(super) fn addresses(&self) -> String {
        self.nameservers.each_ref().map(Nameserver::address).join(",")
    }

    /// Waits until every partition has a replica, and all replicas have acknowledged the entire log.
    pub(super) async fn caught_up(&self) {
        for pid in 0..PARTITIONS {
            self.tablets[self.leader].caught_up(TID, pid).await;
        }
    }

    pub(super) async fn start(name: &'static str, seed: u64) -> Result<Self> {
        let tablet = || {
            Tablet::start(Options { retry_delay: Duration::from_millis(200), ..Options::default() })
        };
        let first = Term { term: 1, first: 0 };
        let source = Self {
            name,
            random: StdRng::seed_from_u64(seed),
            // The first nameserver is not the leader.
            nameservers: [Nameserver::start().await?, Nameserver::start().await?],
            tablets: [tablet().await?, tablet().await?],
            leader: 0,
            terms: vec![vec![first]; PARTITIONS as usize],
            rows: BTreeMap::new(),
            next_number: 0,
            has_note: false,
        };

        for pid in 0..PARTITIONS {
            source.tablets[0].create(TID, pid, 1);
            source.tablets[0].set_table_meta(TID, pid, source.meta(pid));
        }
        source.publish_table();
        Ok(source)
    }

    fn publish_table(&self) {
        let column = |name: &str, kind| ColumnInfo {
            name: name.into(),
            kind: Some(kind),
            ..ColumnInfo::default()
        };
        let replica = |(index, tablet): (usize, &Tablet)| ReplicaInfo {
            endpoint: tablet.address().into(),
            is_leader: index == self.leader,
            is_alive: Some(true),
        };
        let partition = |(pid, terms): (u32, &Vec<Term>)| PartitionInfo {
            pid,
            replicas: self.tablets.iter().enumerate().map(replica).collect(),
            terms: terms.clone(),
        };

        let index = |name: &str, column: &str| IndexInfo {
            name: name.into(),
            columns: vec![column.into()],
            ..IndexInfo::default()
        };
        let mut indexes = vec![index("by_key", "key")];
        if self.has_note {
            indexes.push(index("by_note", "note"));
        }

        self.nameservers[1].set_tables(vec![TableInfo {
            name: self.name.into(),
            db: "plant".into(),
            tid: TID,
            replicas: 2,
            columns: vec![column("n", 4), column("key", 14)],
            added_columns: if self.has_note { vec![column("note", 4)] } else { vec![] },
            versions: if self.has_note { vec![VersionInfo { id: 2, columns: 3 }] } else { vec![] },
            indexes,
            partitions: (0..).zip(&self.terms).map(partition).collect(),
            ..TableInfo::default()
        }]);
    }

    /// Puts a row, or deletes all rows of a key.
    pub(super) fn change(&mut self) -> Result<()> {
        if !self.random.random_ratio(1, CHANGES_PER_DELETE) {
            return self.put();
        }

        let key = self.random.random_range(0..KEYS);
        self.tablets[self.leader].delete(TID, key % PARTITIONS, (0, &format!("key{key}")));
        self.rows.remove(&key);
        Ok(())
    }

    pub(super) fn put(&mut self) -> Result<()> {
        let key = self.random.random_range(0..KEYS);
        let text = format!("key{key}");
        let row = encode_row(self.next_number, &text, self.has_note)?;
        self.tablets[self.leader].put(TID, key % PARTITIONS, wall_ms(), &[(0, &text)], &row);
        self.rows.entry(key).or_default().push(self.next_number);
        self.next_number += 1;
        Ok(())
    }

    /// Returns the contents of a partition's `table_meta.txt`.
    fn meta(&self, pid: u32) -> String {
        let replica_meta = "partition_meta { endpoint: \"a:1\" is_leader: true }";
        let partitions =
            (0..PARTITIONS).map(|pid| format!("table_partition {{ pid: {pid} {replica_meta} }}\n"));
        let partitions: String = partitions.collect();
        format!(
            "tid: {TID}\npid: {pid}\ndb: \"plant\"\nname: \"{}\"\n\
            column_desc {{ name: \"n\" data_type: kBigInt }}\n\
            column_desc {{ name: \"key\" data_type: kString }}\n\
            column_key {{ index_name: \"by_key\" col_name: \"key\" }}\n{partitions}",
            self.name
        )
    }

    /// Makes the leader take snapshots and delete its binlogs.
    pub(super) fn trim(&self) {
        for pid in 0..PARTITIONS {
            self.tablets[self.leader].trim(TID, pid);
        }
    }

    /// Returns the number of partitions whose snapshots are paused for a transfer.
    pub(super) fn paused_partitions(&self) -> usize {
        let leader = &self.tablets[self.leader];
        (0..PARTITIONS).filter(|pid| leader.is_paused(TID, *pid)).count()
    }

    /// Copies the leader's data directories to `to`, and then makes the leader delete its binlogs.
    pub(super) fn copy(&self, to: &Path) -> Result<()> {
        for pid in 0..PARTITIONS {
            let dir = to.join(format!("{TID}_{pid}"));
            fs::create_dir_all(&fs::Disk::real(), dir.join("binlog"))?;
            let log = self.tablets[self.leader].log(TID, pid);
            fs::open_append(dir.join("table_meta.txt"))?.write_all(self.meta(pid).as_bytes())?;
            fs::open_append(dir.join("binlog/00000000.log"))?.write_all(&binlog(&log))?;
            self.tablets[self.leader].trim(TID, pid);
        }
        Ok(())
    }

    pub(super) fn change_leaders(&mut self, lost: usize) {
        let old = &self.tablets[self.leader];
        let new = &self.tablets[1 - self.leader];
        for (pid, terms) in (0..).zip(&mut self.terms) {
            let end = old.change_leader(new, TID, pid, lost);
            let term = terms.last().map_or(0, |term| term.term) + 1;
            terms.push(Term { term, first: end + 1 });
        }
        self.leader = 1 - self.leader;
        self.publish_table();
    }

    /// Returns the address to which the first partition is replicated, if any.
    pub(super) fn receiver(&self) -> Option<String> {
        self.tablets[self.leader].replicas(TID, 0).into_iter().next()
    }

    /// Returns the number of partitions that are being replicated to a receiver.
    pub(super) fn replicated_partitions(&self) -> usize {
        let leader = &self.tablets[self.leader];
        (0..PARTITIONS).filter(|pid| !leader.replicas(TID, *pid).is_empty()).count()
    }

    pub(super) async fn compare(&self, cluster: &Cluster) -> Result<RowComparison> {
        let client = cluster.client().await?;
        let table = client.table("plant", self.name).await?;
        let indexes = table.schema().live_indexes().count();
        ensure!(indexes == 1 + usize::from(self.has_note), "the table has {indexes} indexes");

        // Each expected row is marked when it is seen, so that a duplicate counts as unexpected.
        let mut expected: BTreeMap<i64, bool> =
            self.rows.values().flatten().map(|number| (*number, false)).collect();
        let mut comparison = RowComparison { rows: expected.len(), missing: 0, too_many: 0 };
        for pid in 0..PARTITIONS {
            let mut cursor = Bytes::new();
            loop {
                let page = client.traverse(&table, pid, table.first_index(), 1000, cursor).await?;
                for (_, _, value) in &page.rows {
                    let Some(Value::BigInt(number)) = table.decode(value)?.into_iter().next()
                    else {
                        bail!("a row without a number");
                    };
                    match expected.get_mut(&number) {
                        Some(seen) if !*seen => *seen = true,
                        _ => comparison.too_many += 1,
                    }
                }
                match page.next {
                    Some(next) => cursor = next,
                    None => break,
                }
            }
        }

        comparison.missing = expected.values().filter(|seen| !**seen).count();
        Ok(comparison)
    }
}

/// Encodes a row in OpenMLDB's format: a number, a short string and, if `has_note` is set, a note.
fn encode_row(number: i64, text: &str, has_note: bool) -> Result<Vec<u8>> {
    let (version, nulls, string_offset) =
        if has_note { (2, 0b1111_1000, 24) } else { (1, 0b1111_1100, 16) };
    let size =
        u8::try_from(text.len())?.checked_add(string_offset).context("the text is too long")?;

    let mut row = vec![1, version, size, 0, 0, 0, nulls];
    row.extend(number.to_le_bytes());
    if has_note {
        row.extend((-number).to_le_bytes());
    }
    row.push(string_offset);
    row.extend(text.as_bytes());
    Ok(row)
}

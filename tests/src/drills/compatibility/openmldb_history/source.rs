//! A stand-in for OpenMLDB with one table, and the events that can happen to it.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use rand::RngExt as _;
use rand::rngs::StdRng;
use stela_common::clock::wall_ms;
use stela_common::fs;
use stela_openmldb::push::tables::{
    ColumnInfo, IndexInfo, PartitionInfo, ReplicaInfo, TableInfo, Term,
};
use stela_stand_in::{Nameserver, Options, Tablet, binlog};

pub(super) const DB: &str = "plant";
pub(super) const LOGIN: (&str, &str) = ("mover", "password-of-the-source");
const PARTITIONS: u32 = 2;
const KEYS: u32 = 12;
const BACKLOG_ENTRIES: usize = 1000;
/// The byte offset of the number within an encoded row.
const NUMBER_OFFSET: usize = 7;

#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    Write,
    /// A leader restarts with a lower term and loses this many entries. It stays in the loading state until the next
    /// event that is not a restart.
    Restart(usize),
    /// The other tablet becomes the leader, and lacks this many entries.
    ChangeLeader(usize),
    Snapshot,
    /// The second index is built, or dropped if it exists.
    ToggleIndex,
    Truncate,
    DropTable,
}

pub(super) struct Source {
    pub(super) name: String,
    tid: u32,
    pub(super) nameserver: Nameserver,
    tablets: [Tablet; 2],
    /// The index of the leader tablet and the term history of each partition.
    partitions: Vec<(usize, Vec<Term>)>,
    indexes_built: u32,
    pub(super) has_second_index: bool,
    pub(super) is_dropped: bool,
    /// Whether an event may have removed rows or logs that the migration had received or still needed.
    pub(super) is_lossy: bool,
    next_number: i64,
}

impl Source {
    pub(super) async fn start(tid: u32, random: &mut StdRng) -> Result<Self> {
        let options = Options {
            retry_delay: Duration::from_millis(100),
            seek_delay: Duration::from_millis(random.random_range(0..400)),
            login: Some((LOGIN.0.into(), LOGIN.1.into())),
            counts_garbage: true,
            ..Options::default()
        };
        let source = Self {
            name: format!("t{tid}"),
            tid,
            nameserver: Nameserver::start().await?,
            tablets: [Tablet::start(options.clone()).await?, Tablet::start(options).await?],
            partitions: vec![(0, vec![Term { term: 1, first: 0 }]); PARTITIONS as usize],
            indexes_built: 0,
            has_second_index: false,
            is_dropped: false,
            is_lossy: false,
            next_number: 0,
        };

        for pid in 0..PARTITIONS {
            source.tablets[0].create(tid, pid, 1);
            source.tablets[0].set_table_meta(tid, pid, source.meta(pid));
        }
        source.publish();
        Ok(source)
    }

    fn leader(&self, pid: u32) -> &Tablet {
        &self.tablets[self.partitions[pid as usize].0]
    }

    fn meta(&self, pid: u32) -> String {
        let partitions: Vec<String> =
            (0..PARTITIONS).map(|pid| format!("table_partition {{ pid: {pid} }}")).collect();
        format!(
            "tid: {} pid: {pid} db: '{DB}' name: '{}' column_desc {{ name: 'n' data_type: kBigInt }} \
             column_desc {{ name: 'key' data_type: kString }} column_key {{ index_name: 'by_key' col_name: 'key' }} {}",
            self.tid, self.name, partitions.join(" ")
        ).replace('\'', "\"")
    }

    /// Makes the nameserver report the current state of the table. Dropped indexes are omitted.
    fn publish(&self) {
        let column = |name: &str, kind| ColumnInfo {
            name: name.into(),
            kind: Some(kind),
            ..ColumnInfo::default()
        };
        let index = |name: String, column: &str| IndexInfo {
            name,
            columns: vec![column.into()],
            ..IndexInfo::default()
        };
        let mut indexes = vec![index("by_key".into(), "key")];
        indexes.extend(
            self.has_second_index.then(|| index(format!("by_n{}", self.indexes_built), "n")),
        );

        let partition = |(pid, (leader, terms)): (u32, &(usize, Vec<Term>))| {
            let replica = |(index, tablet): (usize, &Tablet)| ReplicaInfo {
                endpoint: tablet.address().into(),
                is_leader: index == *leader,
                is_alive: Some(true),
            };
            PartitionInfo {
                pid,
                replicas: self.tablets.iter().enumerate().map(replica).collect(),
                terms: terms.clone(),
            }
        };

        let table = TableInfo {
            name: self.name.clone(),
            db: DB.into(),
            tid: self.tid,
            replicas: 1,
            columns: vec![column("n", 4), column("key", 14)],
            indexes,
            partitions: (0..).zip(&self.partitions).map(partition).collect(),
            ..TableInfo::default()
        };
        self.nameserver.set_tables(if self.is_dropped { Vec::new() } else { vec![table] });
    }

    pub(super) fn apply(&mut self, event: Event, random: &mut StdRng) {
        if self.is_dropped {
            return;
        }

        let tid = self.tid;
        let pid = random.random_range(0..PARTITIONS);
        if !matches!(event, Event::Restart(_)) {
            self.finish_loading();
        }

        match event {
            Event::Write => {
                for _ in 0..random.random_range(1..80) {
                    self.write(random);
                }
            }
            Event::Restart(lost) => self.is_lossy |= self.leader(pid).crash(tid, pid, lost) > 0,
            Event::ChangeLeader(lost) => {
                let (leader, terms) = &mut self.partitions[pid as usize];
                let old = &self.tablets[*leader];
                let new = &self.tablets[1 - *leader];
                let first = old.change_leader(new, tid, pid, lost) + 1;
                let term = terms.len() as u64 + 1;
                new.set_term(tid, pid, term);
                terms.push(Term { term, first });
                *leader = 1 - *leader;
                self.is_lossy |= lost > 0;
            }
            Event::Snapshot => {
                let leader = self.leader(pid);
                let is_unprotected = leader.replicas(tid, pid).is_empty();
                if !leader.is_paused(tid, pid) {
                    leader.trim(tid, pid);
                    self.is_lossy |= is_unprotected;
                }
            }
            Event::ToggleIndex => {
                self.has_second_index = !self.has_second_index;
                if self.has_second_index {
                    self.indexes_built += 1;
                    for pid in 0..PARTITIONS {
                        self.leader(pid).build_index(tid, pid, self.indexes_built);
                    }
                }
            }
            Event::Truncate => {
                for pid in 0..PARTITIONS {
                    self.leader(pid).truncate(tid, pid);
                }
                self.is_lossy = true;
            }
            Event::DropTable => {
                for tablet in &self.tablets {
                    for pid in 0..PARTITIONS {
                        tablet.drop_partition(tid, pid);
                    }
                }
                self.is_dropped = true;
                self.is_lossy = true;
            }
        }

        self.publish();
    }

    /// Writes many batches of entries. Returns the last log index of each partition before them.
    pub(super) fn write_backlog(&mut self, random: &mut StdRng) -> Vec<u64> {
        self.finish_loading();
        let log_end = |pid: u32| self.leader(pid).log(self.tid, pid).len() as u64;
        let ends = (0..PARTITIONS).map(log_end).collect();
        for _ in 0..BACKLOG_ENTRIES {
            self.write(random);
        }
        ends
    }

    /// Returns whether a replica has acknowledged an entry after `ends` in every partition.
    pub(super) fn is_acknowledged_beyond(&self, ends: &[u64]) -> bool {
        (0..).zip(ends).all(|(pid, end)| self.leader(pid).acknowledged(self.tid, pid) > *end)
    }

    /// Deletes the binlogs that the replicas have acknowledged.
    pub(super) fn trim_logs(&self) {
        for pid in 0..PARTITIONS {
            self.leader(pid).trim(self.tid, pid);
        }
    }

    /// Puts a row, or deletes all rows of a key.
    fn write(&mut self, random: &mut StdRng) {
        let key = random.random_range(0..KEYS);
        let pid = key % PARTITIONS;
        let text = format!("key{key}");
        if random.random_ratio(1, 15) {
            self.leader(pid).delete(self.tid, pid, (0, &text));
            return;
        }

        let header = [1, 1, 16 + text.len() as u8, 0, 0, 0, 0b1111_1100];
        let row = [&header[..], &self.next_number.to_le_bytes(), &[16], text.as_bytes()].concat();
        self.leader(pid).put(self.tid, pid, wall_ms(), &[(0, &text)], &row);
        self.next_number += 1;
    }

    pub(super) fn finish_loading(&self) {
        for pid in (0..PARTITIONS).filter(|_| !self.is_dropped) {
            self.leader(pid).finish_loading(self.tid, pid);
        }
    }

    pub(super) fn collect_garbage(&self) {
        for pid in (0..PARTITIONS).filter(|_| !self.is_dropped) {
            self.leader(pid).collect_garbage(self.tid, pid);
        }
    }

    /// Waits until the log of every partition has been acknowledged by a replica.
    pub(super) async fn caught_up(&self) {
        for pid in (0..PARTITIONS).filter(|_| !self.is_dropped) {
            self.leader(pid).caught_up(self.tid, pid).await;
        }
    }

    /// Writes a copy of the leaders' data directories to `to`.
    pub(super) fn copy(&self, to: &Path) -> Result<()> {
        for pid in 0..PARTITIONS {
            let dir = to.join(format!("{}_{pid}", self.tid));
            fs::create_dir_all(&fs::Disk::real(), dir.join("binlog"))?;
            fs::open_append(dir.join("table_meta.txt"))?.write_all(self.meta(pid).as_bytes())?;
            fs::open_append(dir.join("binlog/00000000.log"))?
                .write_all(&binlog(&self.leader(pid).log(self.tid, pid)))?;
        }
        Ok(())
    }

    /// Returns the numbers of the table's current rows.
    pub(super) fn rows(&self) -> BTreeSet<i64> {
        let puts = (0..PARTITIONS)
            .filter(|_| !self.is_dropped)
            .flat_map(|pid| self.leader(pid).rows(self.tid, pid));
        puts.filter_map(|put| {
            Some(i64::from_le_bytes(*put.value.get(NUMBER_OFFSET..)?.first_chunk()?))
        })
        .collect()
    }

    pub(super) fn keeps_logs(&self) -> bool {
        self.tablets.iter().any(Tablet::keeps_logs)
    }
}

//! A fake tablet server that keeps its partitions in memory. [`mod@push`] sends their logs to replicas.

pub(crate) mod push;

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use self::push::push;
use super::partition::{Partition, Replica};
use stela_openmldb::PartitionId;
use stela_openmldb::entry::{DELETE, Dimension, Entry};
use stela_openmldb::push::call::authentication;
use stela_openmldb::push::messages::{
    self, ADD_REPLICA, AppendEntries, DEL_REPLICA, Follower, Followers, GET_FOLLOWERS, GET_STATUS,
    StatusResponse, code,
};
use stela_openmldb::push::server::{self, Failure, Service};

/// The settings of a fake tablet.
#[derive(Clone, Debug)]
pub struct Options {
    /// The delay before unacknowledged entries are sent again.
    pub retry_delay: Duration,
    /// The time within which a replica must acknowledge entries.
    pub ack_timeout: Duration,
    /// The user name and password that callers must present. `None` disables authentication.
    pub login: Option<(String, String)>,
    /// The time that the tablet spends reading its binlog before it sends the first entry to a new replica.
    pub seek_delay: Duration,
    /// Whether deleted rows count until [`Tablet::collect_garbage`]. Each deletion then reads the whole log.
    pub counts_garbage: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            retry_delay: Duration::from_secs(1),
            ack_timeout: Duration::from_secs(20),
            login: None,
            seek_delay: Duration::ZERO,
            counts_garbage: false,
        }
    }
}

/// A tablet server on a free local port. It stops when it is dropped. Several tablets form a cluster.
///
/// # Panics
/// Every method panics if the tablet does not have the given partition. The methods that append to a partition or
/// change its leader also panic if the tablet is not the leader.
pub struct Tablet {
    address: String,
    pub(crate) shared: Arc<Shared>,
    server: JoinHandle<io::Result<()>>,
}

pub(crate) struct Shared {
    pub(crate) options: Options,
    pub(crate) partitions: Mutex<BTreeMap<PartitionId, Partition>>,
    /// Signals a change to a partition or a replica.
    pub(crate) changed: watch::Sender<()>,
}

impl Tablet {
    /// Starts a tablet without partitions.
    ///
    /// # Errors
    /// Fails if no port is free.
    pub async fn start(options: Options) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let shared = Arc::new(Shared {
            options,
            partitions: Mutex::default(),
            changed: watch::Sender::new(()),
        });
        let server = tokio::spawn(server::serve(listener, shared.clone(), pending()));
        Ok(Self { address, shared, server })
    }

    /// Returns the address as `host:port`.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Creates an empty partition, which this tablet leads.
    pub fn create(&self, tid: u32, pid: u32, term: u64) {
        let partition = Partition {
            term,
            meta_term: term,
            is_leader: true,
            counts_garbage: self.shared.options.counts_garbage,
            ..Partition::default()
        };
        self.shared.partitions.lock().insert(PartitionId { tid, pid }, partition);
    }

    /// Sets the `table_meta.txt` of a partition.
    pub fn set_table_meta(&self, tid: u32, pid: u32, meta: String) {
        self.shared.partition(PartitionId { tid, pid }, |partition| partition.meta = meta);
    }

    /// Returns whether the snapshots of a partition are paused, as they are while a receiver fetches the newest one.
    #[must_use]
    pub fn is_paused(&self, tid: u32, pid: u32) -> bool {
        self.shared.partition(PartitionId { tid, pid }, |partition| partition.paused)
    }

    /// Puts a row under the given (index, key) pairs. Returns its log index.
    pub fn put(&self, tid: u32, pid: u32, time: u64, keys: &[(u32, &str)], row: &[u8]) -> u64 {
        let value = Bytes::copy_from_slice(row);
        let entry = Entry {
            value,
            time: Some(time),
            dimensions: keys.iter().map(dimension).collect(),
            ..Entry::default()
        };
        self.append(tid, pid, entry)
    }

    /// Deletes all rows with the given key from an index. Returns the log index.
    pub fn delete(&self, tid: u32, pid: u32, key: (u32, &str)) -> u64 {
        let dimensions = vec![dimension(&key)];
        self.append(tid, pid, Entry { method: Some(DELETE), dimensions, ..Entry::default() })
    }

    /// Appends an arbitrary entry with the leader's term and the next log index. Returns that index.
    pub fn append(&self, tid: u32, pid: u32, entry: Entry) -> u64 {
        let index = self.shared.partition(PartitionId { tid, pid }, |partition| {
            assert!(partition.is_leader, "{} does not lead {tid}/{pid}", self.address);
            partition.append(entry)
        });
        self.shared.changed.send_replace(());
        index
    }

    /// Returns the entire log, including the entries that are no longer in the binlogs.
    #[must_use]
    pub fn log(&self, tid: u32, pid: u32) -> Vec<Entry> {
        self.shared.partition(PartitionId { tid, pid }, |partition| partition.log.clone())
    }

    /// Takes a snapshot and deletes the binlogs that no replica needs. Returns the log index of the first retained
    /// entry, or of the next entry if none is retained.
    pub fn trim(&self, tid: u32, pid: u32) -> u64 {
        self.shared.partition(PartitionId { tid, pid }, |partition| {
            partition.trim();
            partition.trimmed as u64 + 1
        })
    }

    /// Returns the addresses of the replicas that receive the log.
    #[must_use]
    pub fn replicas(&self, tid: u32, pid: u32) -> Vec<String> {
        self.shared.partition(PartitionId { tid, pid }, |partition| {
            partition.replicas.iter().map(|replica| replica.address.clone()).collect()
        })
    }

    /// Returns the highest log index that a replica has acknowledged, or 0.
    #[must_use]
    pub fn acknowledged(&self, tid: u32, pid: u32) -> u64 {
        self.shared.partition(PartitionId { tid, pid }, |partition| {
            let acked = partition.replicas.iter().filter_map(|replica| *replica.acked_index.lock());
            acked.max().unwrap_or(0)
        })
    }

    /// Waits until the partition has at least one replica, and every replica has acknowledged the entire log.
    pub async fn caught_up(&self, tid: u32, pid: u32) {
        let mut changed = self.shared.changed.subscribe();
        let is_lagging = || {
            self.shared.partition(PartitionId { tid, pid }, |partition| {
                let last_index = partition.log.len() as u64;
                let mut replicas = partition.replicas.iter();
                partition.replicas.is_empty()
                    || replicas.any(|replica| {
                        replica.acked_index.lock().is_none_or(|acked| acked < last_index)
                    })
            })
        };

        while is_lagging() {
            // This cannot fail, because the tablet owns the sender.
            let _ = changed.changed().await;
        }
    }

    /// Forgets all replicas that were added, as after a restart.
    pub fn restart(&self) {
        for partition in self.shared.partitions.lock().values_mut() {
            partition.replicas.clear();
        }
    }

    /// Makes another tablet the leader of a partition, in the next term. The new leader lacks the last `lost` entries.
    /// This tablet keeps them, but forgets its replicas. Returns the last log index before the new term.
    pub fn change_leader(&self, to: &Self, tid: u32, pid: u32, lost: usize) -> u64 {
        let mut partition = self.shared.partition(PartitionId { tid, pid }, |partition| {
            assert!(partition.is_leader, "{} does not lead {tid}/{pid}", self.address);
            partition.is_leader = false;
            partition.replicas.clear();

            Partition {
                term: partition.term + 1,
                is_leader: true,
                log: partition.log.clone(),
                trimmed: partition.trimmed,
                snapshot: partition.snapshot,
                truncated: partition.truncated,
                counts_garbage: partition.counts_garbage,
                meta: partition.meta.clone(),
                ..Partition::default()
            }
        });

        // No position may lie beyond the end of the shortened log.
        partition.log.truncate(partition.log.len().saturating_sub(lost));
        let end = partition.log.len();
        for count in [&mut partition.trimmed, &mut partition.snapshot, &mut partition.truncated] {
            *count = end.min(*count);
        }

        to.shared.partitions.lock().insert(PartitionId { tid, pid }, partition);
        end as u64
    }
}

impl Drop for Tablet {
    fn drop(&mut self) {
        self.server.abort();
        self.shared.partitions.lock().clear();
    }
}

fn dimension((index, key): &(u32, &str)) -> Dimension {
    Dimension { key: Bytes::copy_from_slice(key.as_bytes()), index: *index }
}

impl Shared {
    /// Returns the request with the entries after log index `acked`, if there are any.
    pub(crate) fn entries_after(
        &self,
        partition_id: PartitionId,
        acked: u64,
    ) -> Option<AppendEntries> {
        self.partitions.lock().get(&partition_id)?.entries_after(partition_id, acked)
    }

    pub(crate) fn partition<T>(
        &self,
        partition_id @ PartitionId { tid, pid }: PartitionId,
        action: impl FnOnce(&mut Partition) -> T,
    ) -> T {
        let mut partitions = self.partitions.lock();
        let Some(partition) = partitions.get_mut(&partition_id) else {
            drop(partitions);
            panic!("the tablet does not have {tid}/{pid}");
        };
        action(partition)
    }

    fn followers(&self, partition_id: PartitionId) -> Followers {
        let partitions = self.partitions.lock();
        let partition = partitions.get(&partition_id);
        let code = match partition {
            None => code::NO_TABLE,
            Some(partition) if !partition.is_leader => code::NOT_LEADER,
            Some(partition) if partition.replicas.is_empty() => code::NO_FOLLOWER,
            Some(_) => code::OK,
        };

        let follower = |replica: &Replica| Follower {
            endpoint: replica.address.clone(),
            offset: replica.acked_index.lock().unwrap_or(0),
        };
        let led_partition = partition.filter(|partition| partition.is_leader);
        Followers {
            code,
            msg: String::new(),
            offset: led_partition.map_or(0, Partition::offset),
            followers: led_partition
                .iter()
                .flat_map(|partition| partition.replicas.iter().map(follower))
                .collect(),
        }
    }

    /// Adds or removes a replica. Returns the status code and its message.
    fn change_replica(
        self: &Arc<Self>,
        adds: bool,
        request: messages::Replica,
    ) -> (i32, &'static str) {
        let messages::Replica { tid, pid, endpoint: address } = request;
        let mut partitions = self.partitions.lock();
        let Some(partition) = partitions.get_mut(&PartitionId { tid, pid }) else {
            return (code::NO_TABLE, "table does not exist");
        };
        if !partition.is_leader {
            return (code::NOT_LEADER, "table is follower");
        }

        let existing = partition.replicas.iter().position(|replica| replica.address == address);
        match (adds, existing) {
            (true, Some(_)) => return (code::ALREADY_ADDED, "replica endpoint already exists"),
            (true, None) => {
                let probe =
                    AppendEntries { tid, pid, term: partition.term, ..AppendEntries::default() };
                let acked_index = Arc::default();
                let push = push(
                    self.clone(),
                    PartitionId { tid, pid },
                    probe,
                    address.clone(),
                    Arc::clone(&acked_index),
                );
                let task = tokio::spawn(push).abort_handle();
                partition.replicas.push(Replica { address, acked_index, task });
            }
            (false, Some(existing)) => drop(partition.replicas.remove(existing)),
            (false, None) => return (code::OK, "replica does not exist"),
        }
        (code::OK, "ok")
    }
}

impl Service for Shared {
    fn authenticates(&self, credentials: Option<&[u8]>) -> bool {
        let Some((user, password)) = &self.options.login else { return true };
        credentials.is_some_and(|credentials| credentials == authentication(user, password))
    }

    fn call(
        self: Arc<Self>,
        method: String,
        request: Bytes,
        _: Bytes,
    ) -> impl Future<Output = Result<Vec<u8>, Failure>> + Send + 'static {
        let snapshot_response = self.handle_snapshot_call(&method, &request);
        let decoded = messages::Replica::decode(request).map_err(|e| Failure::bad_request(&e));
        let response = decoded.and_then(|decoded| match method.as_str() {
            GET_STATUS => Ok(self.statuses().encode_to_vec()),
            ADD_REPLICA | DEL_REPLICA => {
                let (code, msg) = self.change_replica(method == ADD_REPLICA, decoded);
                Ok(StatusResponse { code, msg: msg.to_owned() }.encode_to_vec())
            }
            GET_FOLLOWERS => {
                Ok(self.followers(PartitionId::new(decoded.tid, decoded.pid)).encode_to_vec())
            }
            _ => Err(Failure::no_method(&method)),
        });
        async move { snapshot_response.unwrap_or(response) }
    }
}

//! A tablet server that has its partitions in memory.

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

use super::partition::{Partition, Replica};
use super::push::push;
use stela_openmldb::PartitionId;
use stela_openmldb::entry::{DELETE, Dimension, Entry};
use stela_openmldb::push::call::authentication;
use stela_openmldb::push::messages::{
    self, ADD_REPLICA, AppendEntries, DEL_REPLICA, Done, Follower, Followers, GET_FOLLOWERS,
    GET_STATUS, code,
};
use stela_openmldb::push::server::{self, Failure, Service};

/// How a tablet behaves.
#[derive(Clone, Debug)]
pub struct Options {
    /// The pause before entries that were not acknowledged are sent again.
    pub again: Duration,
    /// How long a replica may take to acknowledge them.
    pub patience: Duration,
    /// The only user who may call it, and the password; `None`: it accepts everybody.
    pub login: Option<(String, String)>,
    /// How long it reads its binlog before it sends the first entry to a new replica.
    pub seek: Duration,
    /// Whether deleted rows count until [`Tablet::collect_garbage`]. Each deletion then reads the whole log.
    pub counts_garbage: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            again: Duration::from_secs(1),
            patience: Duration::from_secs(20),
            login: None,
            seek: Duration::ZERO,
            counts_garbage: false,
        }
    }
}

/// A tablet server on a free port of this machine. It ends when it is dropped. Several of them are a cluster.
///
/// # Panics
/// So do all methods when the tablet does not have the partition that they name, and those that change it when the tablet
/// does not lead it.
pub struct Tablet {
    address: String,
    pub(crate) shared: Arc<Shared>,
    server: JoinHandle<io::Result<()>>,
}

pub(crate) struct Shared {
    pub(crate) options: Options,
    pub(crate) partitions: Mutex<BTreeMap<PartitionId, Partition>>,
    /// Something about a partition or a replica is new.
    pub(crate) changed: watch::Sender<()>,
}

impl Tablet {
    /// Starts a tablet without partitions.
    ///
    /// # Errors
    /// There is no free port.
    pub async fn start(options: Options) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let (partitions, changed) = (Mutex::default(), watch::Sender::new(()));
        let shared = Arc::new(Shared { options, partitions, changed });
        let server = tokio::spawn(server::serve(listener, shared.clone(), pending()));
        Ok(Self { address, shared, server })
    }

    /// `host:port`.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Creates an empty partition, which this tablet leads.
    pub fn create(&self, tid: u32, pid: u32, term: u64) {
        let partition = Partition {
            term,
            meta_term: term,
            leads: true,
            counts_garbage: self.shared.options.counts_garbage,
            ..Partition::default()
        };
        self.shared.partitions.lock().insert(PartitionId { tid, pid }, partition);
    }

    /// Sets the `table_meta.txt` of a partition.
    pub fn describe(&self, tid: u32, pid: u32, meta: String) {
        self.shared.partition(PartitionId { tid, pid }, |partition| partition.meta = meta);
    }

    /// Whether it makes no snapshots of a partition, since somebody gets the last one.
    #[must_use]
    pub fn is_paused(&self, tid: u32, pid: u32) -> bool {
        self.shared.partition(PartitionId { tid, pid }, |partition| partition.paused)
    }

    /// Puts a row, with a key for each of some indexes. Returns its log index.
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

    /// Deletes all rows with a key of an index. Returns the log index.
    pub fn delete(&self, tid: u32, pid: u32, key: (u32, &str)) -> u64 {
        let dimensions = vec![dimension(&key)];
        self.append(tid, pid, Entry { method: Some(DELETE), dimensions, ..Entry::default() })
    }

    /// Appends any entry, with the term of the leader and the next log index. Returns that.
    pub fn append(&self, tid: u32, pid: u32, entry: Entry) -> u64 {
        let index = self.shared.partition(PartitionId { tid, pid }, |partition| {
            assert!(partition.leads, "{} does not lead {tid}/{pid}", self.address);
            partition.append(entry)
        });
        self.shared.changed.send_replace(());
        index
    }

    /// The whole log, also what is not in the binlogs any more.
    #[must_use]
    pub fn log(&self, tid: u32, pid: u32) -> Vec<Entry> {
        self.shared.partition(PartitionId { tid, pid }, |partition| partition.log.clone())
    }

    /// Makes a snapshot and deletes the binlogs that no replica needs. Returns the log index of the first entry that is
    /// kept, or would be.
    pub fn trim(&self, tid: u32, pid: u32) -> u64 {
        self.shared.partition(PartitionId { tid, pid }, |partition| {
            partition.trim();
            partition.trimmed as u64 + 1
        })
    }

    /// The addresses of the replicas to which the log goes.
    #[must_use]
    pub fn replicas(&self, tid: u32, pid: u32) -> Vec<String> {
        self.shared.partition(PartitionId { tid, pid }, |partition| {
            partition.replicas.iter().map(|replica| replica.address.clone()).collect()
        })
    }

    /// Waits until every replica has acknowledged the whole log. There must be one.
    pub async fn caught_up(&self, tid: u32, pid: u32) {
        let mut changed = self.shared.changed.subscribe();
        let is_behind = || {
            self.shared.partition(PartitionId { tid, pid }, |partition| {
                let all = partition.log.len() as u64;
                let mut replicas = partition.replicas.iter();
                partition.replicas.is_empty()
                    || replicas.any(|r| r.has.lock().is_none_or(|has| has < all))
            })
        };
        while is_behind() {
            // The sender is this tablet's own.
            let _ = changed.changed().await;
        }
    }

    /// Forgets all replicas that were added, as after a restart.
    pub fn restart(&self) {
        self.shared.partitions.lock().values_mut().for_each(|partition| partition.replicas.clear());
    }

    /// Makes another tablet the leader of a partition, in the next term. It did not get the last `lost` entries. This tablet
    /// keeps them, but forgets its replicas. Returns the last log index before the new term.
    pub fn change_leader(&self, to: &Self, tid: u32, pid: u32, lost: usize) -> u64 {
        let mut partition = self.shared.partition(PartitionId { tid, pid }, |partition| {
            assert!(partition.leads, "{} does not lead {tid}/{pid}", self.address);
            partition.leads = false;
            partition.replicas.clear();
            let (log, term) = (partition.log.clone(), partition.term + 1);
            let (trimmed, meta) = (partition.trimmed, partition.meta.clone());
            let Partition { snapshot, emptied, counts_garbage, .. } = *partition;
            Partition {
                term,
                leads: true,
                log,
                trimmed,
                snapshot,
                emptied,
                counts_garbage,
                meta,
                ..Partition::default()
            }
        });
        partition.log.truncate(partition.log.len().saturating_sub(lost));
        let end = partition.log.len();
        for count in [&mut partition.trimmed, &mut partition.snapshot, &mut partition.emptied] {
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
    /// The entries to send to a replica that has those up to `has`, if there are any.
    pub(crate) fn behind(&self, place: PartitionId, has: u64) -> Option<AppendEntries> {
        self.partitions.lock().get(&place)?.behind(place, has)
    }

    pub(crate) fn partition<T>(
        &self,
        place @ PartitionId { tid, pid }: PartitionId,
        use_it: impl FnOnce(&mut Partition) -> T,
    ) -> T {
        let mut partitions = self.partitions.lock();
        let Some(partition) = partitions.get_mut(&place) else {
            drop(partitions);
            panic!("the tablet does not have {tid}/{pid}");
        };
        use_it(partition)
    }

    fn followers(&self, place: PartitionId) -> Followers {
        let partitions = self.partitions.lock();
        let partition = partitions.get(&place);
        let code = match partition {
            None => code::NO_TABLE,
            Some(partition) if !partition.leads => code::NOT_LEADER,
            Some(partition) if partition.replicas.is_empty() => code::NO_FOLLOWER,
            Some(_) => code::OK,
        };
        let follower = |replica: &Replica| Follower {
            endpoint: replica.address.clone(),
            offset: replica.has.lock().unwrap_or(0),
        };
        let leads = partition.filter(|partition| partition.leads);
        Followers {
            code,
            msg: String::new(),
            offset: leads.map_or(0, Partition::offset),
            followers: leads.iter().flat_map(|p| p.replicas.iter().map(follower)).collect(),
        }
    }

    /// Adds or removes a replica. Returns a code, and the same in words.
    fn change(self: &Arc<Self>, adds: bool, request: messages::Replica) -> (i32, &'static str) {
        let messages::Replica { tid, pid, endpoint: address } = request;
        let mut partitions = self.partitions.lock();
        let Some(partition) = partitions.get_mut(&PartitionId { tid, pid }) else {
            return (code::NO_TABLE, "table does not exist");
        };
        if !partition.leads {
            return (code::NOT_LEADER, "table is follower");
        }
        let known = partition.replicas.iter().position(|replica| replica.address == address);
        match (adds, known) {
            (true, Some(_)) => return (code::ALREADY_ADDED, "replica endpoint already exists"),
            (true, None) => {
                let question =
                    AppendEntries { tid, pid, term: partition.term, ..AppendEntries::default() };
                let has = Arc::default();
                let push = push(
                    self.clone(),
                    PartitionId { tid, pid },
                    question,
                    address.clone(),
                    Arc::clone(&has),
                );
                let task = tokio::spawn(push).abort_handle();
                partition.replicas.push(Replica { address, has, task });
            }
            (false, Some(known)) => drop(partition.replicas.remove(known)),
            (false, None) => return (code::OK, "replica does not exist"),
        }
        (code::OK, "ok")
    }
}

impl Service for Shared {
    fn admits(&self, by: Option<&[u8]>) -> bool {
        let Some((user, password)) = &self.options.login else { return true };
        by.is_some_and(|by| by == authentication(user, password))
    }

    fn call(
        self: Arc<Self>,
        method: String,
        request: Bytes,
        _: Bytes,
    ) -> impl Future<Output = Result<Vec<u8>, Failure>> + Send + 'static {
        let of_snapshot = self.snapshot(&method, &request);
        let asked = messages::Replica::decode(request).map_err(|e| Failure::bad_request(&e));
        let answer = asked.and_then(|asked| match method.as_str() {
            GET_STATUS => Ok(self.statuses().encode_to_vec()),
            ADD_REPLICA | DEL_REPLICA => {
                let (code, msg) = self.change(method == ADD_REPLICA, asked);
                Ok(Done { code, msg: msg.to_owned() }.encode_to_vec())
            }
            GET_FOLLOWERS => {
                Ok(self.followers(PartitionId::new(asked.tid, asked.pid)).encode_to_vec())
            }
            _ => Err(Failure::no_method(&method)),
        });
        async move { of_snapshot.unwrap_or(answer) }
    }
}

//! The tablet server: it stores partitions, serves their reads and writes, and replicates them.
//!
//! The decisions that must be right are made in [`stela_replica`] (replication of one partition) and by the meta group, and
//! [`stela_shard`] carries them out. This crate does the input and output around them: the log, the indexes, the streams and
//! the clock.
//!
//! * **State**: [`node`] is everything that a tablet holds, in shards with a lock each; no lock is held across an
//!   `await`. [`replica`] is one replica with its store.
//! * **Writes**: [`mod@write`] has the tasks that handle all writes that have arrived. [`callers`] wait for their
//!   replies.
//! * **Storage**: [`store`] has the indexes, and the checkpoint of them after a clean stop. [`snapshot`] is the live
//!   rows of a partition in one file. [`lost`] is log tails that were set aside, [`disk`] the other files of the
//!   directory.
//! * **Other tablets**: [`replicate`] has the streams between them.
//!   [`rebuild`] moves snapshots to replicas that the leader's log cannot bring up to date, [`transfer`] tracks these
//!   transfers.
//! * **Nameserver**: [`heartbeat`] is the stream to the leading one. [`told`] validates its messages, `decisions`
//!   carries them out in order, [`assignments`] what they say of replicas, `removal` deletes single copies, [`report`] describes the replicas to it.
//! * **Service**: [`service`] is gRPC, [`http`] JSON on the same port. `metrics`: its figures.
//!   [`maintenance`] has the periodic tasks, [`reaper`] frees memory in the background, [`expiry`] removes expired
//!   rows, [`time`] is the clock by which they expire.

pub mod assignments;
mod backup;
pub mod batch_queue;
pub mod callers;
pub mod checksummed_file;
pub mod config;
mod decisions;
pub mod disk;
pub mod error;
pub mod expiry;
mod first_contact;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod heartbeat;
pub mod http;
pub mod inspect;
mod leaderless;
pub mod level;
pub mod lost;
pub mod maintenance;
mod metrics;
pub mod node;
pub mod pins;
mod read_latency;
pub mod reaper;
pub mod rebuild;
#[cfg(test)]
mod released;
mod removal;
pub mod replica;
pub mod replicate;
pub mod report;
pub mod resource_limits;
pub mod scrub;
pub mod service;
pub mod snapshot;
pub mod start;
pub mod store;
pub mod time;
pub mod told;
pub mod transfer;
mod workers;
pub mod write;

pub use config::Config;
pub use error::StartError;
pub use start::{run, run_on};

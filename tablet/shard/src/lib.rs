//! Drives the replication state machines ([`stela_replica`]) of a tablet and executes their outputs. The tablet runs
//! this code with its real log, store, clock and network, and the simulation with simulated ones.
//!
//! A *core* is the state machine of one replica. A *shard* is a subset of the tablet's partitions that share a lock,
//! and a *critical section* is the work that is done while that lock is held once.
//!
//! * [`shard`](mod@shard), [`replica`], [`health`] and [`dedup`] hold the state, and [`partition_map`] finds it.
//!   [`host`] is the interface that the tablet and the simulation implement.
//! * [`step`](mod@step) runs critical sections, [`batch`] writes their records, and [`outputs`] executes the outputs of
//!   the cores.
//! * [`writes`] accepts writes, [`waiting`] tracks the callers that wait for them, and [`restart`] suspends and resumes
//!   replicas.
//! * [`streams`] handles connections to other tablets. [`outbox`] queues messages, [`wire`] converts them, and
//!   [`frame`] frames them. [`backlog`] decides which entries of a lagging follower are throttled.
//! * [`split`] decides how a partition splits on this tablet.

pub mod backlog;
pub mod core;
#[expect(clippy::disallowed_types, reason = "nothing depends on the order of its maps")]
pub mod dedup;
pub mod frame;
pub mod health;
pub mod host;
mod missed_leads;
pub mod outbox;
#[expect(clippy::disallowed_types, reason = "nothing depends on the order of its hash table")]
pub mod partition_map;
mod record;
pub mod replica;
pub mod shard;
pub mod split;
pub mod step;
pub mod streams;
pub mod verdicts;
pub mod waiting;
pub mod wire;
pub mod writes;

pub use self::step::{batch, outputs, restart};

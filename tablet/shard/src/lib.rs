//! What a tablet does with the decisions of its replicas ([`stela_replica`]). The tablet runs it with its log, its rows, its
//! clock and its network, and the simulation with simulated ones.
//!
//! * [`shard`](mod@shard), [`replica`], [`health`], [`dedup`]: the state. [`host`]: what the tablet and the simulation provide.
//! * [`step`](mod@step): critical sections. [`batch`]: what one writes. [`outputs`]: carrying out what the cores decide.
//! * [`writes`]: the admission of writes. [`waiting`]: the callers that wait for them.
//!   [`restart`]: suspending and resuming replicas.
//! * [`streams`]: connections to other tablets. [`outbox`], [`wire`]: the messages. [`frame`]: how they are sent.

pub mod batch;
pub mod core;
#[expect(clippy::disallowed_types, reason = "nothing depends on the order of its maps")]
pub mod dedup;
pub mod frame;
pub mod health;
pub mod host;
pub mod outbox;
pub mod outputs;
pub mod replica;
pub mod restart;
pub mod shard;
pub mod step;
pub mod streams;
pub mod waiting;
pub mod wire;
pub mod writes;

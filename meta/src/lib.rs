//! The nameserver: a member of the single Raft group that stores all metadata. The Raft leader also runs the control
//! loops that act on the metadata.
//!
//! The modules form layers. Each module imports only modules that are listed before it.
//!
//! 1. **Foundations.** [`error`]: startup errors. [`hold`]: the operator's hold on the format level. [`config`]:
//!    settings. [`identity`]: the identity of the data directory. [`probe`]: the handshake with a tablet's port.
//!    [`host`]: what a simulation replaces. `disk_probe`: the test write of a readiness check. `padding`: the bytes
//!    that make a request large.
//! 2. **Consensus.** [`raft`]: the Raft group (log, state machine, network, proposals, reads). No other module uses
//!    openraft or sled. [`group`]: the interface of the Raft group for the layers above. `connectivity`: the probes
//!    of the links. [`readiness`]: whether the group can rely on this member.
//! 3. **Cluster formation.** [`bootstrap`]: how an empty directory becomes a member. [`initial_access`]: commits the
//!    access policy with which a new cluster starts.
//! 4. **Control.** [`control`]: failure detection, elections and other decisions about tablets.
//! 5. **Interfaces.** [`service`]: the gRPC services for clients and tablets. [`console`]: the web console for
//!    operators. [`metrics`]: the Prometheus metrics. [`http`]: the JSON API. [`preload`]: keeps the HTTP API for rows
//!    working without a quorum.
//! 6. **Process.** [`run`](mod@run): starts and stops the server.

pub mod bootstrap;
pub mod config;
mod connectivity;
pub mod console;
pub mod control;
mod disk_probe;
pub mod error;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod group;
pub mod hold;
pub mod host;
pub mod http;
pub mod identity;
pub mod initial_access;
mod metrics;
mod padding;
mod preload;
pub mod probe;
pub mod raft;
pub mod readiness;
#[cfg(test)]
mod released;
pub mod run;
pub mod service;

pub use config::{Config, LONGEST_ROUND_TRIP_MS, RaftConfig};
pub use error::StartError;
pub use group::{Committed, Group, Leadership, NotLeading, ProposeError};
pub use run::run;
pub use stela_meta_state::plan::MAX_DROPPED_PARTITIONS;

//! The nameserver: a member of the single Raft group that stores all metadata. The Raft leader also runs the control
//! loops that act on the metadata.
//!
//! * [`config`], [`error`], [`identity`], [`hold`]: settings, startup errors, the identity of the data directory, and
//!   the operator's hold on the format level.
//! * [`raft`]: the Raft group (log, state machine, network, proposals, reads). No other module uses openraft or sled.
//! * [`bootstrap`]: how an empty directory becomes a member. [`run`](mod@run): starts and stops the server.
//! * [`initial_access`]: the access policy with which a new cluster starts.
//! * [`group`]: the interface of the Raft group for all other modules.
//! * [`probe`]: the handshake with a tablet's port. [`control`]: failure detection, elections and other decisions about
//!   tablets.
//! * [`service`]: the gRPC services for clients and tablets. [`http`]: the JSON API. [`console`]: the web console for
//!   operators.

pub mod bootstrap;
pub mod config;
pub mod console;
pub mod control;
pub mod diagnosis;
pub mod error;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod group;
pub mod hold;
pub mod http;
pub mod identity;
pub mod initial_access;
mod metrics;
mod preload;
pub mod probe;
pub mod raft;
#[cfg(test)]
mod released;
pub mod run;
pub mod service;

pub use config::{Config, LONGEST_ROUND_TRIP_MS, RaftConfig};
pub use error::StartError;
pub use group::{Committed, Group, Leadership, NotLeading, ProposeError};
pub use run::run;

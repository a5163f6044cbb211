//! The status of the nameservers, which is stored so that the timeline can record its changes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stela_types::ids::NodeId;

/// The setting that holds the [`Roster`] as JSON.
pub(crate) const ROSTER: &str = "nameserver_roster";

/// The nameservers as the timeline last described them. A new leader records only what has changed since.
pub type Roster = BTreeMap<NodeId, NameserverStatus>;

/// The status of a nameserver, as the leading one sees it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NameserverStatus {
    /// The address.
    pub endpoint: String,
    /// Whether the nameserver votes.
    pub is_voter: bool,
    /// Whether the nameserver responds to the leader.
    pub is_online: bool,
}

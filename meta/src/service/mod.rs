//! The gRPC services of a nameserver, except those of the Raft group.
//!
//! * `access`: users and their rights. `nameserver`: requests of clients, which any nameserver answers. `manual`:
//!   decisions of operators. `members`: the nameservers. `orders`: operators' commands, `copies`: those that take copies
//!   away. `show`: the rows of `showtable`. `forward`: requests that another nameserver must answer.
//! * `registry`: requests of tablets to the active controller.

mod access;
mod copies;
mod forward;
mod manual;
mod members;
mod nameserver;
mod orders;
mod registry;
mod show;

use std::sync::Arc;

use stela_proto::heartbeat::registry_server::RegistryServer;
use stela_proto::nameserver::nameserver_server::NameserverServer;
use stela_types::schema::limits;

pub(crate) use self::access::{ANSWER, others_are_open, teach};
pub use self::nameserver::NameserverService;
pub use self::registry::RegistryService;
use crate::control::Control;
use crate::group::Group;

/// The longest message of a client. A table's definition is much shorter.
const FROM_CLIENTS: usize = limits::REQUEST;
/// The longest message of a tablet: an inventory of more than a hundred thousand replicas.
const FROM_TABLETS: usize = 64 << 20;

/// The service that clients use.
#[must_use]
pub fn nameserver(service: Arc<NameserverService>) -> NameserverServer<NameserverService> {
    NameserverServer::from_arc(service).max_decoding_message_size(FROM_CLIENTS)
}

/// The service that tablets use.
#[must_use]
pub fn registry(group: Group, control: Arc<Control>) -> RegistryServer<RegistryService> {
    RegistryServer::new(RegistryService::new(group, control))
        .max_decoding_message_size(FROM_TABLETS)
}

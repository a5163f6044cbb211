//! The gRPC services of a nameserver, except those of the Raft group.
//!
//! * [`mod@nameserver`]: client requests, which any nameserver accepts. [`forward`]: forwarding to the active
//!   controller.
//! * [`create`], [`defaults`]: new tables. [`table_changes`]: changes that the tablets must apply before the reply.
//! * [`orders`]: operator commands. [`replicas`]: those that remove or hold a replica. [`manual`]: manual elections and
//!   table options. [`members`]: Raft membership. [`access`]: users and their roles. [`split`]: partition splits.
//! * [`listings`], [`show`], [`placement`], [`quotas`], [`timeline`]: reports. [`metadata`]: exporting the metadata.
//! * [`standby_admin`]: operator commands for standbys. [`mod@standby_peers`]: requests from other clusters.
//! * [`mod@registry`]: requests from tablets to the active controller.

mod access;
mod create;
mod defaults;
mod forward;
mod listings;
mod longer_ttl;
mod manual;
mod members;
mod metadata;
mod nameserver;
mod orders;
mod placement;
mod quotas;
mod registry;
mod replicas;
mod show;
mod split;
mod standby_admin;
mod standby_peers;
mod stopping;
mod table_changes;
mod timeline;

use std::sync::Arc;

use stela_proto::heartbeat::registry_server::RegistryServer;
use stela_proto::nameserver::nameserver_server::NameserverServer;
use stela_proto::standby::sites_server::SitesServer;
use stela_types::schema::limits;

pub(crate) use self::access::{AUTH_PROBE_TIMEOUT, peers_have_auth_disabled, sync_access_policy};
pub use self::nameserver::NameserverService;
pub use self::registry::RegistryService;
pub use self::standby_peers::StandbyPeerService;
use crate::control::Control;
use crate::group::Group;

/// The size limit of a client message. A table definition is much smaller.
const MAX_CLIENT_MESSAGE_BYTES: usize = limits::REQUEST;
/// The size limit of a tablet message. It fits an inventory of more than 100,000 replicas.
const MAX_TABLET_MESSAGE_BYTES: usize = 64 << 20;

/// Returns the gRPC server for client requests.
#[must_use]
pub fn nameserver(service: Arc<NameserverService>) -> NameserverServer<NameserverService> {
    NameserverServer::from_arc(service).max_decoding_message_size(MAX_CLIENT_MESSAGE_BYTES)
}

/// Returns the gRPC server for the requests of other clusters.
pub fn standby_peers(service: Arc<NameserverService>) -> SitesServer<StandbyPeerService> {
    SitesServer::new(StandbyPeerService(service))
        .max_decoding_message_size(crate::control::standby::MAX_MESSAGE_BYTES)
}

/// Returns the gRPC server for tablet requests.
#[must_use]
pub fn registry(group: Group, control: Arc<Control>) -> RegistryServer<RegistryService> {
    RegistryServer::new(RegistryService::new(group, control))
        .max_decoding_message_size(MAX_TABLET_MESSAGE_BYTES)
}

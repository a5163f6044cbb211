//! Registers a tablet's incarnation with the nameserver leader, which assigns the tablet's ID (R14).

use std::sync::Arc;

use stela_client::secure;
use stela_common::log::Position;
use stela_proto::heartbeat as pb;
use stela_types::code::Code;
use stela_types::ids::{Incarnation, TabletId};
use stela_types::level::Level;
use stela_types::wire;
use tonic::Status;

use super::{LeaderClient, SILENCE_TIMEOUT};
use crate::nameserver::decisions::set_fences;
use crate::nameserver::error::{HeartbeatEnd, JoinError};
use crate::nameserver::{Applier, report};
use crate::node::Node;

/// The first format level at which the fences can record orders from an earlier cluster.
const FOREIGN_FENCE_LEVEL: Level = Level(3);

/// Generates a random, nonzero ID that distinguishes this process from all other incarnations (R14).
#[must_use]
pub fn generate_incarnation() -> Incarnation {
    Incarnation(rand::random::<u64>().max(1))
}

/// Registers this incarnation (R14). The list of incarnations is synced before it is sent. Afterwards it is reduced to
/// the current one and synced again before anything is served.
pub(super) async fn register(
    applier: &Arc<Applier>,
    client: &mut LeaderClient,
) -> Result<(), HeartbeatEnd> {
    let node = &applier.node;
    let disk_error = |e: std::io::Error| {
        HeartbeatEnd::Rejected(JoinError::Refused(format!(
            "cannot write the directory's fences: {e}"
        )))
    };

    set_fences(applier, |fences| {
        if fences.starts.last() != Some(&node.cluster.incarnation) {
            fences.starts.push(node.cluster.incarnation);
        }
    })
    .map_err(disk_error)?;

    let (request, last_decision) = build_request(node);

    let call = client.registry.register(request);
    let outcome =
        secure::timeout(&client.endpoint, SILENCE_TIMEOUT * 2, call).await.map_err(Status::from)?;
    let reply = outcome?.into_inner();
    check_reply(&reply)?;

    // The Raft group recorded this registration at `reply.index`. If the tablet knows a later index, that decision came
    // from an earlier cluster. The term is learned again from the next message.
    let is_foreign =
        reply.index != 0 && reply.index < last_decision && node.level() >= FOREIGN_FENCE_LEVEL;
    node.control().known_term = 0;
    set_fences(applier, |fences| {
        if is_foreign {
            fences.foreign = Some(last_decision);
        }
        fences.starts = vec![node.cluster.incarnation];
        fences.unclean = false;
        fences.log_end = Position::default();
    })
    .map_err(disk_error)?;

    adopt_tablet_id(node, TabletId(reply.tablet))?;
    tracing::info!(tablet = reply.tablet, incarnation = node.cluster.incarnation.0, "registered");
    Ok(())
}

/// Returns the registration request, and the Raft index of the last decision that this tablet knows.
fn build_request(node: &Node) -> (pb::RegisterRequest, u64) {
    let identity = node.files.identity().ok().flatten();

    let control = node.control();
    let fences = control.fences.clone();
    let last_decision = control.last_decision();
    let known_term = control.known_term;
    drop(control);

    let inventory = report::inventory(node);
    // An incarnation that registers again has lost nothing, so it reports the synced end of its log.
    let log_end = if fences.log_end.is_start() { node.log.synced() } else { fences.log_end };

    let request = pb::RegisterRequest {
        cluster: node.config.cluster.clone(),
        endpoint: node.config.endpoint.clone(),
        starts: fences.starts.iter().map(|incarnation| incarnation.0).collect(),
        dir_uuid: identity.map(|identity| identity.dir_uuid).unwrap_or_default(),
        boot_id: stela_common::clock::boot_id(),
        clean: !fences.unclean,
        inventory,
        level: Level::KNOWN.0,
        log_end: log_end.0,
        known_index: if fences.is_foreign(last_decision) { 0 } else { last_decision },
        cluster_id: fences.cluster_id.clone(),
        known_term,
        locality: Some((&node.config.locality).into()),
    };
    (request, last_decision)
}

/// Checks that the registration was accepted, and separates permanent rejections from retryable ones.
fn check_reply(reply: &pb::RegisterReply) -> Result<(), HeartbeatEnd> {
    wire::outcome(reply.status.as_ref()).map_err(|refusal| match refusal.code {
        Code::WrongCluster => HeartbeatEnd::Rejected(JoinError::WrongCluster(refusal.text)),
        // A stale registration means that a newer incarnation has replaced this one, which must not rejoin (R14).
        Code::InvalidParameter | Code::StaleEpoch => {
            HeartbeatEnd::Rejected(JoinError::Refused(refusal.text))
        }
        _ => HeartbeatEnd::Reconnect(reply.leader.clone()),
    })
}

/// Takes the ID from the first registration, and checks that later ones return the same.
fn adopt_tablet_id(node: &Node, new_id: TabletId) -> Result<(), HeartbeatEnd> {
    let current_id = node.tablet();
    if current_id == TabletId(0) {
        node.set_tablet_id(new_id);
    } else if current_id != new_id {
        // The replicas have acted under the old ID, so only a new incarnation can adopt a different one.
        let text =
            format!("the tablet ID changed from {current_id} to {new_id}: restart the tablet");
        return Err(HeartbeatEnd::Rejected(JoinError::Refused(text)));
    }
    Ok(())
}

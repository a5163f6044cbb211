//! An impostor who knows the peer secret replays a server's stale messages, or sends messages under a forged identity.

use anyhow::{Context as _, Result};
use stela_client::Client;
use stela_client::secure::Security;
use stela_proto::raft::raft_client::RaftClient;
use stela_proto::replication::replication_client::ReplicationClient;
use stela_proto::tablet::IdentityRequest;
use stela_proto::tablet::tablet_client::TabletClient;
use stela_proto::{raft, replication};

use super::{TABLE, channel};
use crate::cluster::{Cluster, Role};
use crate::workload::DB;

/// Sends forged messages to a nameserver and a tablet, and describes each one that was not rejected.
pub(super) async fn send_forged_messages(
    cluster: &Cluster,
    client: &Client,
    peer: &Security,
) -> Result<Vec<String>> {
    let mut accepted = impersonate_nameserver(cluster, peer).await?;
    accepted.extend(impersonate_tablet(cluster, client, peer).await?);
    Ok(accepted)
}

/// Sends Raft append requests with a stale term and with forged identities. Describes each one that was not rejected.
async fn impersonate_nameserver(cluster: &Cluster, peer: &Security) -> Result<Vec<String>> {
    let mut members = Vec::new();
    for server in cluster.servers_with_role(Role::Nameserver) {
        let mut peer_client =
            RaftClient::new(channel(&cluster.servers[server].endpoint, peer).await?);
        let request = raft::IntroduceRequest::default();
        members.push((peer_client.introduce(request).await?.into_inner(), peer_client));
    }

    let sender = members.remove(0).0;
    let mut receiver = members.remove(0);
    let genuine = raft::Identity {
        cluster: sender.cluster,
        node: sender.node,
        dir_uuid: sender.dir_uuid,
        to: receiver.0.node,
        to_dir_uuid: receiver.0.dir_uuid,
    };

    let mut accepted = Vec::new();
    let other = || "other".to_owned();
    for (description, from) in [
        ("an earlier term", genuine.clone()),
        ("another cluster", raft::Identity { cluster: other(), ..genuine.clone() }),
        (
            "a member with another directory",
            raft::Identity { dir_uuid: other(), ..genuine.clone() },
        ),
        (
            "a request addressed to another directory",
            raft::Identity { to_dir_uuid: other(), ..genuine.clone() },
        ),
        (
            "a request addressed to another member",
            raft::Identity { to: genuine.to + 100, ..genuine.clone() },
        ),
    ] {
        let vote = raft::Vote { term: 0, node: genuine.node, committed: true };
        let append = raft::AppendRequest {
            from: Some(from.clone()),
            vote: Some(vote),
            ..Default::default()
        };

        // The genuine identity must fail because of its term, and each forged one because of the identity.
        let is_rejected = match receiver.1.append_entries(append).await {
            Ok(reply) => {
                from == genuine
                    && matches!(
                        reply.into_inner().outcome,
                        Some(raft::append_reply::Outcome::HigherVote(vote)) if vote.term > 0
                    )
            }
            Err(status) => from != genuine && status.code() == tonic::Code::PermissionDenied,
        };
        if !is_rejected {
            accepted.push(format!("a nameserver did not reject {description}"));
        }
    }
    Ok(accepted)
}

/// Opens replication streams as the leader of a stale epoch and with forged identities. Describes each one that was not
/// rejected.
async fn impersonate_tablet(
    cluster: &Cluster,
    client: &Client,
    peer: &Security,
) -> Result<Vec<String>> {
    let mut tablets = Vec::new();
    for server in cluster.servers_with_role(Role::Tablet) {
        let endpoint = &cluster.servers[server].endpoint;
        let mut peer_client = TabletClient::new(channel(endpoint, peer).await?);
        tablets
            .push((peer_client.identity(IdentityRequest::default()).await?.into_inner(), endpoint));
    }

    let (sender, _) = &tablets[0];
    let (receiver, endpoint) = &tablets[1];
    let listing = client.admin().show_table(DB, TABLE, false).await?;
    let row = listing.tables.first().context("the table is gone")?;
    let table = row.table.clone().context("no table")?;
    let partition = &row.partitions[0];
    let genuine = replication::Open {
        cluster: sender.cluster.clone(),
        tablet: sender.tablet,
        incarnation: sender.incarnation,
        to_tablet: receiver.tablet,
        to_incarnation: receiver.incarnation,
    };

    let mut accepted = Vec::new();
    for (description, open) in [
        ("an earlier epoch", genuine.clone()),
        ("another cluster", replication::Open { cluster: "other".into(), ..genuine.clone() }),
        (
            "a stream addressed to another incarnation",
            replication::Open { to_incarnation: genuine.to_incarnation ^ 1, ..genuine.clone() },
        ),
    ] {
        let lead = replication::Lead {
            tid: table.tid,
            pid: partition.pid,
            epoch: partition.epoch - 1,
            created_index: table.created_index,
        };
        let first = replication::ToFollower {
            open: Some(open.clone()),
            leads: vec![lead],
            ..Default::default()
        };

        let mut peer_client = ReplicationClient::new(channel(endpoint, peer).await?);
        // Keep the stream open until the response has arrived.
        let requests =
            tokio_stream::StreamExt::chain(tokio_stream::once(first), tokio_stream::pending());
        let is_rejected = match peer_client.stream(requests).await {
            Err(status) => open != genuine && status.code() != tonic::Code::Unavailable,
            Ok(answers) => {
                open == genuine
                    && declines_stale_leader(answers.into_inner(), partition.epoch).await?
            }
        };
        if !is_rejected {
            accepted.push(format!("a tablet did not reject {description}"));
        }
    }
    Ok(accepted)
}

/// Returns whether the follower declines to follow and reports `epoch` as its current epoch.
async fn declines_stale_leader(
    mut answers: tonic::Streaming<replication::ToLeader>,
    epoch: u64,
) -> Result<bool> {
    loop {
        let answer = answers.message().await?.context("the stream ended without an answer")?;
        if !answer.hellos.is_empty() {
            return Ok(false);
        }
        if let Some(departure) = answer.lefts.first() {
            return Ok(departure.epoch == epoch);
        }
    }
}

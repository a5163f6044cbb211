//! Somebody has the secret of the servers and repeats what one of them has said, or says it in the name of another.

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

/// Returns what servers believed.
pub(super) async fn believed(
    cluster: &Cluster,
    client: &Client,
    peer: &Security,
) -> Result<Vec<String>> {
    let mut believed = nameserver(cluster, peer).await?;
    believed.extend(tablet(cluster, client, peer).await?);
    Ok(believed)
}

/// An append of an earlier term, and of others than the members.
async fn nameserver(cluster: &Cluster, peer: &Security) -> Result<Vec<String>> {
    let mut known = Vec::new();
    for at in cluster.of(Role::Nameserver) {
        let mut there = RaftClient::new(channel(&cluster.servers[at].endpoint, peer).await?);
        let ask = raft::IntroduceRequest::default();
        known.push((there.introduce(ask).await?.into_inner(), there));
    }
    let (sender, mut receiver) = (known.remove(0).0, known.remove(0));
    let right = raft::Identity {
        cluster: sender.cluster,
        node: sender.node,
        dir_uuid: sender.dir_uuid,
        to: receiver.0.node,
        to_dir_uuid: receiver.0.dir_uuid,
    };
    let mut believed = Vec::new();
    let other = || "other".to_owned();
    for (what, from) in [
        ("an earlier term", right.clone()),
        ("another cluster", raft::Identity { cluster: other(), ..right.clone() }),
        ("a member with another directory", raft::Identity { dir_uuid: other(), ..right.clone() }),
        (
            "one who means another directory",
            raft::Identity { to_dir_uuid: other(), ..right.clone() },
        ),
        ("one who means another member", raft::Identity { to: right.to + 100, ..right.clone() }),
    ] {
        let vote = raft::Vote { term: 0, node: right.node, committed: true };
        let append = raft::AppendRequest {
            from: Some(from.clone()),
            vote: Some(vote),
            ..Default::default()
        };
        let refused = match receiver.1.append_entries(append).await {
            Ok(reply) => {
                from == right
                    && matches!(
                        reply.into_inner().outcome,
                        Some(raft::append_reply::Outcome::HigherVote(vote)) if vote.term > 0
                    )
            }
            Err(status) => from != right && status.code() == tonic::Code::PermissionDenied,
        };
        if !refused {
            believed.push(format!("a nameserver believes {what}"));
        }
    }
    Ok(believed)
}

/// The leader of an earlier epoch, and others than the tablets.
async fn tablet(cluster: &Cluster, client: &Client, peer: &Security) -> Result<Vec<String>> {
    let mut known = Vec::new();
    for at in cluster.of(Role::Tablet) {
        let endpoint = &cluster.servers[at].endpoint;
        let mut there = TabletClient::new(channel(endpoint, peer).await?);
        known.push((there.identity(IdentityRequest {}).await?.into_inner(), endpoint));
    }
    let ((sender, _), (receiver, endpoint)) = (&known[0], &known[1]);
    let shown = client.admin().show_table(DB, TABLE, false).await?;
    let row = shown.tables.first().context("the table is gone")?;
    let (table, partition) = (row.table.clone().context("no table")?, &row.partitions[0]);
    let right = replication::Open {
        cluster: sender.cluster.clone(),
        tablet: sender.tablet,
        incarnation: sender.incarnation,
        to_tablet: receiver.tablet,
        to_incarnation: receiver.incarnation,
    };
    let mut believed = Vec::new();
    for (what, open) in [
        ("an earlier epoch", right.clone()),
        ("another cluster", replication::Open { cluster: "other".into(), ..right.clone() }),
        (
            "one who means an earlier run",
            replication::Open { to_incarnation: right.to_incarnation ^ 1, ..right.clone() },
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
        let mut there = ReplicationClient::new(channel(endpoint, peer).await?);
        // The stream stays open until the answer is here.
        let sent =
            tokio_stream::StreamExt::chain(tokio_stream::once(first), tokio_stream::pending());
        let refused = match there.stream(sent).await {
            Err(status) => open != right && status.code() != tonic::Code::Unavailable,
            Ok(answers) => open == right && leaves(answers.into_inner(), partition.epoch).await?,
        };
        if !refused {
            believed.push(format!("a tablet believes {what}"));
        }
    }
    Ok(believed)
}

/// Whether a follower answers that it knows this epoch, instead of following.
async fn leaves(mut answers: tonic::Streaming<replication::ToLeader>, epoch: u64) -> Result<bool> {
    loop {
        let answer = answers.message().await?.context("the stream ended without an answer")?;
        if !answer.hellos.is_empty() {
            return Ok(false);
        }
        if let Some(left) = answer.lefts.first() {
            return Ok(left.epoch == epoch);
        }
    }
}

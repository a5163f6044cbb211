//! Propagates the operator's hold on the format level between nameservers.
//!
//! **Invariants**
//! * A decision is persisted locally before it is reported to another nameserver or acknowledged to the operator.
//! * The operator gets a reply once every reachable nameserver has stored the decision. An unreachable one learns of it
//!   when it returns. From then on the decision survives the loss of any one disk, unless all other nameservers are
//!   unreachable or too old.
//! * A starting nameserver queries the others before it reports readiness. An operator who replaces nameservers one by
//!   one therefore never removes the only one that has the decision.
//! * The level is never raised after the leader has stored a hold ([`RaftNode::lock_if_not_held`]).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use stela_common::clock::wall_ms;
use stela_proto::raft as pb;
use tokio::sync::MutexGuard;
use tokio::time::{sleep, timeout};

use crate::error::StartError;
use crate::hold::Hold;
use crate::host;
use crate::raft::network::channels::Lane;
use crate::raft::node::RaftNode;

/// How long another nameserver may take to store a decision.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval at which the newest decision is resent to nameservers that lack it.
const RESEND_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of attempts at an operator's decision, which is retried if another nameserver turns out to have a
/// later one.
const MAX_ATTEMPTS: usize = 3;

/// The reason why a decision to hold or release the format level was not stored.
#[derive(Debug, thiserror::Error)]
pub enum HoldError {
    /// The identity file cannot be written.
    #[error(transparent)]
    Storage(#[from] StartError),
    /// The task that writes the file panicked or was cancelled.
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    /// A concurrent, opposite decision took precedence.
    #[error("another operator has decided otherwise at the same time; try again")]
    Conflict,
}

impl From<Hold> for pb::Held {
    fn from(Hold { decided, holds }: Hold) -> Self {
        Self { decided, holds }
    }
}

impl From<pb::Held> for Hold {
    fn from(pb::Held { decided, holds }: pb::Held) -> Self {
        Self { decided, holds }
    }
}

/// Exchanges decisions with the other nameservers, then spawns a task that propagates changes until the node stops.
pub(crate) async fn start_propagation(node: &Arc<RaftNode>) {
    let peer_holds = node.exchange_holds(node.peers()).await;
    tokio::spawn(run(Arc::downgrade(node), peer_holds));
}

/// Resends the newest decision to members that lack it. `peer_holds` has the last known decision of each member.
async fn run(node: Weak<RaftNode>, mut peer_holds: BTreeMap<u64, Hold>) {
    loop {
        sleep(RESEND_INTERVAL).await;
        let Some(node) = node.upgrade().filter(|node| !node.is_stopping()) else { return };
        node.adopt_legacy_hold().await;

        let local_hold = node.hold();
        let mut others = node.peers();
        others.retain(|(_, identity)| peer_holds.get(&identity.to) != Some(&local_hold));
        peer_holds.extend(node.exchange_holds(others).await);
    }
}

impl RaftNode {
    /// Returns the newest decision that this nameserver has stored.
    pub(crate) fn hold(&self) -> Hold {
        self.owner().get().hold
    }

    /// Holds the format level back (`true`) or releases it, at an operator's request. Returns once every reachable
    /// nameserver that supports holds has stored the decision.
    ///
    /// # Errors
    /// Fails if the decision cannot be stored, or a concurrent opposite decision took precedence.
    pub async fn hold_level(&self, holds: bool) -> Result<(), HoldError> {
        for _ in 0..MAX_ATTEMPTS {
            self.store_hold(move |local_hold| local_hold.followed_by(holds, wall_ms())).await?;
            self.exchange_holds(self.peers()).await;
            if self.hold().holds == holds {
                return Ok(());
            }
        }
        Err(HoldError::Conflict)
    }

    /// Merges a decision received from another nameserver, and returns the newest one after storing it.
    ///
    /// # Errors
    /// Fails if the decision cannot be stored.
    pub(in crate::raft) async fn merge_hold(&self, received: Hold) -> Result<Hold, HoldError> {
        if received > self.hold() {
            tracing::info!(
                holds = received.holds,
                "received a newer hold decision for the format level"
            );
            self.store_hold(move |local_hold| local_hold.max(received)).await?;
        }
        Ok(self.hold())
    }

    /// Returns a guard that prevents this nameserver from storing a hold until it is dropped, or `None` if the level is
    /// already held.
    pub async fn lock_if_not_held(&self) -> Option<MutexGuard<'_, ()>> {
        let deciding = self.level_change_lock.lock().await;
        (!self.hold().holds).then_some(deciding)
    }

    async fn store_hold(
        &self,
        change: impl FnOnce(Hold) -> Hold + Send + 'static,
    ) -> Result<(), HoldError> {
        let _deciding = self.level_change_lock.lock().await;
        let owner = self.owner().clone();
        let change = move || owner.change(|identity| identity.hold = change(identity.hold));
        Ok(host::blocking(change).await??)
    }

    /// Sends the local decision to these nameservers and merges theirs. Returns the decision of each one that
    /// responded.
    async fn exchange_holds(&self, others: Vec<(String, pb::Identity)>) -> BTreeMap<u64, Hold> {
        let local_hold = self.hold();
        let send_request = |(endpoint, identity): (String, pb::Identity)| async move {
            let to = identity.to;
            let mut client = self.channels().client(&endpoint, Lane::Control).ok()?;
            let request = pb::HoldRequest { from: Some(identity), held: Some(local_hold.into()) };
            let reply = timeout(EXCHANGE_TIMEOUT, client.hold(request)).await.ok()?.ok()?;
            Some((to, Hold::from(reply.into_inner().held?)))
        };

        let answers: BTreeMap<u64, Hold> =
            join_all(others.into_iter().map(send_request)).await.into_iter().flatten().collect();

        if let Some(newest) = answers.values().max()
            && let Err(error) = self.merge_hold(*newest).await
        {
            tracing::warn!(
                error = error.to_string(),
                "cannot store whether the format level is held back"
            );
        }
        answers
    }

    /// Adopts a hold from a nameserver of an older version, which reports its hold only to the leader.
    async fn adopt_legacy_hold(&self) {
        let any_member_holds = || {
            self.levels()
                .iter()
                .any(|(_, reported)| reported.is_some_and(|reported| reported.holds))
        };

        if Hold::UNDATED > self.hold()
            && any_member_holds()
            && let Err(error) = self.merge_hold(Hold::UNDATED).await
        {
            tracing::warn!(
                error = error.to_string(),
                "cannot store that the format level is held back"
            );
        }
    }
}

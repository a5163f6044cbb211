//! Tells the other nameservers whether operators hold the format level back, and hears it from them.
//!
//! **Invariants**
//! * A decision is on disk here before another nameserver or an operator is told that it is known here.
//! * An operator gets the answer when every nameserver that answers has stored the decision. One that is away hears of
//!   it when it returns. From then on no loss of one disk loses it, unless all other nameservers are away or too old.
//! * A nameserver that starts asks the others before it reports that it is ready. So an operator who replaces one after
//!   the other never replaces the only one that knows.
//! * The level is never raised after a hold is stored on the nameserver that leads ([`RaftNode::no_hold`]).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use stela_common::clock::wall_ms;
use stela_proto::raft as pb;
use tokio::sync::MutexGuard;
use tokio::time::{sleep, timeout};

use super::channels::Lane;
use super::node::RaftNode;
use crate::error::StartError;
use crate::hold::Hold;

/// How long another nameserver may take to store a decision.
const ANSWER: Duration = Duration::from_secs(1);
/// The pause before nameservers that do not know the newest decision are told again.
const AGAIN: Duration = Duration::from_secs(1);
/// An operator's decision is repeated if it turns out that another nameserver knows a later one.
const ATTEMPTS: usize = 3;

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

/// Hears from the others what they know, and from then on tells them each change, until the member ends.
pub(crate) async fn begin(node: &Arc<RaftNode>) {
    let told = node.exchange(node.others()).await;
    tokio::spawn(run(Arc::downgrade(node), told));
}

/// `told` is the decision that each member has stored, as far as it is known.
async fn run(node: Weak<RaftNode>, mut told: BTreeMap<u64, Hold>) {
    loop {
        sleep(AGAIN).await;
        let Some(node) = node.upgrade().filter(|node| !node.is_stopping()) else { return };
        node.hear_older_versions().await;
        let known = node.hold();
        let mut others = node.others();
        others.retain(|(_, identity)| told.get(&identity.to) != Some(&known));
        told.extend(node.exchange(others).await);
    }
}

impl RaftNode {
    /// The newest decision that is known here.
    pub(crate) fn hold(&self) -> Hold {
        self.owner().get().hold
    }

    /// An operator holds the format level back (`true`), or releases it. Returns when every nameserver that answers has
    /// stored that, unless its version is too old.
    ///
    /// # Errors
    /// The disk refused, or another operator has decided otherwise meanwhile.
    pub async fn hold_level(&self, holds: bool) -> Result<(), HoldError> {
        for _ in 0..ATTEMPTS {
            self.store_hold(move |known| known.followed_by(holds, wall_ms())).await?;
            self.exchange(self.others()).await;
            if self.hold().holds == holds {
                return Ok(());
            }
        }
        Err(HoldError::Conflict)
    }

    /// Another nameserver knows this decision. Returns the newest one, which is stored here.
    ///
    /// # Errors
    /// The disk refused.
    pub(super) async fn merge_hold(&self, heard: Hold) -> Result<Hold, HoldError> {
        if heard > self.hold() {
            tracing::info!(holds = heard.holds, "hearing whether the format level is held back");
            self.store_hold(move |known| known.max(heard)).await?;
        }
        Ok(self.hold())
    }

    /// Until the guard is dropped, this nameserver stores no hold of the format level. `None`: there is one.
    pub async fn no_hold(&self) -> Option<MutexGuard<'_, ()>> {
        let deciding = self.deciding.lock().await;
        (!self.hold().holds).then_some(deciding)
    }

    async fn store_hold(
        &self,
        change: impl FnOnce(Hold) -> Hold + Send + 'static,
    ) -> Result<(), HoldError> {
        let _deciding = self.deciding.lock().await;
        let owner = self.owner().clone();
        let change = move || owner.change(|identity| identity.hold = change(identity.hold));
        Ok(tokio::task::spawn_blocking(change).await??)
    }

    /// Tells these nameservers what is known here, and stores what they know. Returns that of each one that answers.
    async fn exchange(&self, others: Vec<(String, pb::Identity)>) -> BTreeMap<u64, Hold> {
        let known = self.hold();
        let ask = |(endpoint, identity): (String, pb::Identity)| async move {
            let to = identity.to;
            let mut client = self.channels().client(&endpoint, Lane::Talk).ok()?;
            let request = pb::HoldRequest { from: Some(identity), held: Some(known.into()) };
            let reply = timeout(ANSWER, client.hold(request)).await.ok()?.ok()?;
            Some((to, Hold::from(reply.into_inner().held?)))
        };
        let answers: BTreeMap<u64, Hold> =
            join_all(others.into_iter().map(ask)).await.into_iter().flatten().collect();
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

    /// A nameserver of an older version that holds the level back only says so to the one that leads.
    async fn hear_older_versions(&self) {
        let holds = || self.levels().iter().any(|(_, said)| said.is_some_and(|said| said.holds));
        if Hold::UNDATED > self.hold()
            && holds()
            && let Err(error) = self.merge_hold(Hold::UNDATED).await
        {
            tracing::warn!(
                error = error.to_string(),
                "cannot store that the format level is held back"
            );
        }
    }
}

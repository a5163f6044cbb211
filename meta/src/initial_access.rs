//! Bootstraps a cluster with authentication enabled (`--admin_password_file`).
//!
//! **Invariants**
//! * A cluster is new until its first controller takes over. The initial policy is committed before that, in one entry,
//!   and never afterwards. A restart therefore cannot undo a change to the policy.
//! * No server applies the open policy of a new cluster. Tablets receive the policy only from a controller, and a
//!   nameserver with an initial policy does not confirm it earlier.
//! * Any member may become the first controller, so all must have the same initial policy. Each stores it before its
//!   node ID, and keeps it while the cluster is new, so that a restart without the flags cannot lose it.

use std::time::Duration;

use crate::group::Group;

const COMMIT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Commits the initial policy if the cluster is new, and retries until it is applied. The leading nameserver calls this
/// before it takes over as controller, and cancels it when it is deposed.
pub(crate) async fn commit(group: &Group) {
    let Some(initial) = &group.config().initial_access else { return };
    let missing_commands = || group.store().read(|state| initial.commands(state));

    while !missing_commands().is_empty() {
        // The local state may lack committed entries until the leadership is confirmed.
        if group.confirm().await.is_ok() {
            let commands = missing_commands();
            if commands.is_empty() {
                return;
            }

            match group.propose_batch(commands).await {
                Ok(_) if missing_commands().is_empty() => {
                    tracing::info!(
                        target: "audit",
                        admin = initial.admin,
                        tls = initial.requires_tls(),
                        "bootstrapped the cluster with authentication"
                    );
                    return;
                }
                Ok(committed) => {
                    tracing::error!(replies = ?committed.reply, "the initial access policy was rejected");
                }
                Err(error) => tracing::warn!(%error, "cannot commit the initial access policy yet"),
            }
        }

        tokio::time::sleep(COMMIT_RETRY_DELAY).await;
    }
}

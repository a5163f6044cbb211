//! Notices when the cluster no longer accepts the login of an open session, or has been replaced.
//!
//! The tablets check every read, but a session also has cursors, cached tables and a connection slot. It would pass a
//! pool's health check, and its retries with an old password would delay the user's new logins.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::cluster::{Identity, Secret, Site, Verifier};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Is cancelled once a login is no longer valid. The checks end when all of its sessions have dropped it.
pub type Revocation = Arc<CancellationToken>;

/// The logins in use. Sessions with the same secret and cluster share one check.
pub struct Revocations {
    /// The server's runtime, which outlives those of the connections.
    runtime: Handle,
    by_secret: Mutex<HashMap<(Secret, Site), Weak<CancellationToken>>>,
}

impl Revocations {
    pub fn new() -> Self {
        Self { runtime: Handle::current(), by_secret: Mutex::default() }
    }

    /// Checks periodically that a secret keeps the identity that it has now.
    pub fn watch(
        &self,
        secret: &Secret,
        identity: Identity,
        site: Site,
        verifier: Verifier,
    ) -> Revocation {
        let key = (secret.clone(), site.clone());
        let mut by_secret = self.by_secret.lock();
        by_secret.retain(|_, token| token.upgrade().is_some_and(|token| !token.is_cancelled()));
        if let Some(shared) = by_secret.get(&key).and_then(Weak::upgrade) {
            return shared;
        }

        let revocation = Revocation::default();
        by_secret.insert(key, Arc::downgrade(&revocation));
        self.runtime.spawn(check_periodically(
            Arc::downgrade(&revocation),
            identity,
            site,
            verifier,
        ));
        revocation
    }
}

async fn check_periodically(
    revocation: Weak<CancellationToken>,
    identity: Identity,
    mut site: Site,
    mut verifier: Verifier,
) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(revocation) = revocation.upgrade() else { return };

        // Sessions continue while the nameservers are down.
        let Ok((current_identity, current_site)) = verifier.identify().await else { continue };
        if current_identity != identity || !site.follow(current_site) {
            return revocation.cancel();
        }
    }
}

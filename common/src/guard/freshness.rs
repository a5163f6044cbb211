//! Tracks whether, and when, a server's copy of the access policy was last confirmed.
//!
//! A nameserver confirms the policy with its Raft group, and a tablet with the nameservers. A server that is
//! partitioned from them keeps using its last policy for as long as `--access_policy_max_age` allows.
//!
//! **Invariants**
//! * After a nameserver restarts, its stored policy applies immediately if it restricts access. A policy that leaves
//!   the cluster open may be stale, and applies only once the Raft group has confirmed it.
//! * Until then, an unauthenticated peer message is accepted only if most of the other nameservers report that the
//!   cluster is open, and never while this nameserver bootstraps a cluster with authentication.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use tokio::sync::Mutex;

use super::{Access, Guard};
use crate::clock::Millis;

/// A nameserver that has not heard from its Raft group for this long stops forwarding row requests, because it may have
/// been removed. It continues while the tablets report the same policy as its own.
const GROUP_CONTACT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the other nameservers' answer is cached.
const OPEN_PROBE_CACHE_TTL: Duration = Duration::from_secs(1);
/// The policy age at which the first warning is logged.
const STALE_WARNING_AGE_MS: u64 = 60_000;

type OpenProbe = Box<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>;

/// The freshness of a server's copy of the access policy.
pub struct PolicyFreshness {
    confirmed: AtomicBool,
    expects_authentication: AtomicBool,
    /// When the policy was last confirmed.
    confirmed_at_ms: AtomicU64,
    /// When most tablets last reported that they have no newer policy than this nameserver.
    outage_confirmed_at_ms: AtomicU64,
    /// The age up to which the policy is trusted, or 0 for no limit.
    max_age_ms: AtomicU64,
    /// The policy's age at the last warning, or 0 if there was none since it was confirmed.
    warned_age_ms: AtomicU64,
    /// Asks the other nameservers whether the cluster is open. It is set only on nameservers.
    open_probe: OnceLock<OpenProbe>,
    /// When the other nameservers last answered, and whether they reported an open cluster.
    last_probe: Arc<Mutex<Option<(Instant, bool)>>>,
}

impl Default for PolicyFreshness {
    fn default() -> Self {
        Self {
            confirmed: AtomicBool::new(true),
            expects_authentication: AtomicBool::new(false),
            confirmed_at_ms: AtomicU64::new(Millis::now().0),
            outage_confirmed_at_ms: AtomicU64::new(0),
            max_age_ms: AtomicU64::new(0),
            warned_age_ms: AtomicU64::new(0),
            open_probe: OnceLock::new(),
            last_probe: Arc::default(),
        }
    }
}

impl PolicyFreshness {
    /// Marks the policy as possibly stale.
    pub fn mark_unconfirmed(&self) {
        self.confirmed.store(false, Ordering::Release);
    }

    /// Sets whether peers must authenticate before the policy is confirmed, whatever the other nameservers report.
    pub fn set_expects_authentication(&self, expects: bool) {
        self.expects_authentication.store(expects, Ordering::Relaxed);
    }

    /// Records that this server's policy is current.
    pub fn confirm(&self) {
        self.confirmed_at_ms.store(Millis::now().0, Ordering::Relaxed);
        self.warned_age_ms.store(0, Ordering::Relaxed);
        self.confirmed.store(true, Ordering::Release);
    }

    /// Records that most tablets have no newer policy than this nameserver. The policy's age is unaffected.
    pub fn confirm_outage(&self) {
        self.outage_confirmed_at_ms.store(Millis::now().0, Ordering::Relaxed);
    }

    /// Returns whether the policy has been confirmed in this process.
    #[must_use]
    pub fn is_confirmed(&self) -> bool {
        self.confirmed.load(Ordering::Acquire)
    }

    /// Returns the time since the policy was last confirmed.
    #[must_use]
    pub fn age(&self) -> Duration {
        Millis::now().since(Millis(self.confirmed_at_ms.load(Ordering::Relaxed)))
    }

    /// Sets the age up to which the policy is trusted. `None` means no limit.
    pub fn set_max_age(&self, age: Option<Duration>) {
        let ms = age.map_or(0, |age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX).max(1));
        self.max_age_ms.store(ms, Ordering::Relaxed);
    }

    /// Sets how this nameserver finds out whether the cluster is open until its Raft group confirms the policy.
    pub fn set_open_probe(
        &self,
        probe: impl Fn() -> BoxFuture<'static, bool> + Send + Sync + 'static,
    ) {
        // The probe is set once, before any request is served.
        let _ = self.open_probe.set(Box::new(probe));
    }

    /// Returns the reason for rejecting users if the policy has exceeded its maximum age. Also logs a warning each time
    /// the age doubles.
    pub(super) fn expiry_reason(&self) -> Option<String> {
        let age = self.age();
        let max_age_ms = self.max_age_ms.load(Ordering::Relaxed);
        let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);

        if age_ms >= STALE_WARNING_AGE_MS
            && age_ms >= 2 * self.warned_age_ms.load(Ordering::Relaxed)
        {
            self.warned_age_ms.store(age_ms, Ordering::Relaxed);
            let seconds = age.as_secs();
            tracing::warn!(
                seconds,
                "the nameservers have not confirmed the access policy; user changes may not apply on this server"
            );
        }

        (max_age_ms > 0 && age_ms > max_age_ms).then(|| {
            format!(
                "this server has not heard from the nameservers for {} s, longer than --access_policy_max_age",
                age.as_secs()
            )
        })
    }

    /// Returns the reason for not forwarding row requests if this nameserver has lost contact with its Raft group.
    pub(super) fn isolation_reason(&self) -> Option<String> {
        let is_nameserver = self.open_probe.get().is_some();
        let outage_confirmed_at = Millis(self.outage_confirmed_at_ms.load(Ordering::Relaxed));
        let silence = self.age().min(Millis::now().since(outage_confirmed_at));
        let is_isolated = !self.is_confirmed() || silence > GROUP_CONTACT_TIMEOUT;
        (is_nameserver && is_isolated).then(|| {
            "this nameserver has no connection to its group: ask another server".to_owned()
        })
    }

    /// Returns whether the other nameservers report an open cluster. Their answer is cached briefly.
    async fn peers_report_open(&self) -> bool {
        let Some(probe) = self.open_probe.get() else { return false };
        let answer = probe();
        let last_probe = self.last_probe.clone();

        // Spawn a task, so that the result is cached even if the caller stops waiting.
        let task = tokio::spawn(async move {
            let mut last_probe = last_probe.lock().await;
            match *last_probe {
                Some((probed_at, is_open)) if probed_at.elapsed() < OPEN_PROBE_CACHE_TTL => is_open,
                _ => {
                    let is_open = answer.await;
                    *last_probe = Some((Instant::now(), is_open));
                    is_open
                }
            }
        });
        task.await.unwrap_or(false)
    }
}

impl Guard {
    /// Applies the policy from this nameserver's local metadata, which may be stale. Returns whether the policy
    /// changed.
    pub fn apply_local_policy(&self, access: &Access) -> bool {
        let may_be_stale = !self.policy_freshness.is_confirmed() && self.has_peer_credentials();
        if may_be_stale && !access.on && !access.tls && self.access().is_none() {
            return false;
        }
        self.update_policy(access)
    }

    /// Returns whether unauthenticated peer messages are accepted while the policy is still unconfirmed.
    pub(super) async fn accepts_unauthenticated_peers(&self) -> bool {
        if self.policy_freshness.is_confirmed()
            || self.policy_freshness.expects_authentication.load(Ordering::Relaxed)
        {
            return false;
        }

        // A server without peer credentials has no permissions elsewhere that an attacker could abuse.
        let is_open = self.access().is_some_and(|policy| policy.is_open());
        (is_open && !self.has_peer_credentials()) || self.policy_freshness.peers_report_open().await
    }
}

//! Tracks whether, and when, a server's copy of the access policy was last confirmed.
//!
//! A nameserver confirms the policy with its Raft group, and a tablet with the nameservers. A server that is
//! partitioned from them keeps using its last policy for as long as `--access_policy_max_age` allows.
//!
//! **Invariants**
//! * After a nameserver restarts, its stored policy applies immediately if it restricts access. A policy that leaves
//!   the cluster open may be stale, and applies only once the Raft group has confirmed it.
//! * Until then, an unauthenticated peer message is accepted only if most of the other nameservers report that the
//!   cluster is open.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use tokio::sync::Mutex;

use super::{Access, Guard};
use crate::clock::Millis;

/// A nameserver that has not heard from its Raft group for this long stops forwarding row requests, because it may have
/// been removed.
const OUT_OF_TOUCH: Duration = Duration::from_secs(10);
/// How long the other nameservers' answer is cached.
const ASKED: Duration = Duration::from_secs(1);
/// The policy age at which the first warning is logged.
const OLD: u64 = 60_000;

type Ask = Box<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>;

/// The freshness of a server's copy of the access policy.
pub struct Rules {
    confirmed: AtomicBool,
    /// When the policy was last confirmed.
    at: AtomicU64,
    /// The age up to which the policy is trusted, or 0 for no limit.
    max_age: AtomicU64,
    told: AtomicU64,
    /// Asks the other nameservers whether the cluster is open. It is set only on nameservers.
    ask: OnceLock<Ask>,
    asked: Arc<Mutex<Option<(Instant, bool)>>>,
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            confirmed: AtomicBool::new(true),
            at: AtomicU64::new(Millis::now().0),
            max_age: AtomicU64::new(0),
            told: AtomicU64::new(0),
            ask: OnceLock::new(),
            asked: Arc::default(),
        }
    }
}

impl Rules {
    /// Marks the policy as possibly stale.
    pub fn forget(&self) {
        self.confirmed.store(false, Ordering::Release);
    }

    /// Records that this server's policy is current.
    pub fn confirm(&self) {
        self.at.store(Millis::now().0, Ordering::Relaxed);
        self.told.store(0, Ordering::Relaxed);
        self.confirmed.store(true, Ordering::Release);
    }

    /// Returns whether the policy has been confirmed in this process.
    #[must_use]
    pub fn is_confirmed(&self) -> bool {
        self.confirmed.load(Ordering::Acquire)
    }

    /// Returns the time since the policy was last confirmed.
    #[must_use]
    pub fn age(&self) -> Duration {
        Millis::now().since(Millis(self.at.load(Ordering::Relaxed)))
    }

    /// Sets the age up to which the policy is trusted. `None` means no limit.
    pub fn hold_for(&self, age: Option<Duration>) {
        let ms = age.map_or(0, |age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX).max(1));
        self.max_age.store(ms, Ordering::Relaxed);
    }

    /// Sets how this nameserver finds out whether the cluster is open until its Raft group confirms the policy.
    pub fn ask_with(&self, probe: impl Fn() -> BoxFuture<'static, bool> + Send + Sync + 'static) {
        // The probe is set once, before any request is served.
        let _ = self.ask.set(Box::new(probe));
    }

    /// Returns the reason for rejecting users if the policy has exceeded its maximum age. Also logs a warning each time
    /// the age doubles.
    pub(super) fn too_old(&self) -> Option<String> {
        let (age, max_age_ms) = (self.age(), self.max_age.load(Ordering::Relaxed));
        let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        if age_ms >= OLD && age_ms >= 2 * self.told.load(Ordering::Relaxed) {
            self.told.store(age_ms, Ordering::Relaxed);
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
    pub(super) fn out_of_touch(&self) -> Option<String> {
        let is_nameserver = self.ask.get().is_some();
        let silent = !self.is_confirmed() || self.age() > OUT_OF_TOUCH;
        (is_nameserver && silent).then(|| {
            "this nameserver has no connection to its group: ask another server".to_owned()
        })
    }

    async fn others_say_open(&self) -> bool {
        let Some(probe) = self.ask.get() else { return false };
        let (answer, last_probe) = (probe(), self.asked.clone());
        // Spawn a task, so that the result is cached even if the caller stops waiting.
        let task = tokio::spawn(async move {
            let mut last_probe = last_probe.lock().await;
            match *last_probe {
                Some((at, open)) if at.elapsed() < ASKED => open,
                _ => {
                    let open = answer.await;
                    *last_probe = Some((Instant::now(), open));
                    open
                }
            }
        });
        task.await.unwrap_or(false)
    }
}

impl Guard {
    /// Applies the policy from this nameserver's local metadata, which may be stale. Returns whether the policy
    /// changed.
    pub fn recall(&self, access: &Access) -> bool {
        let may_be_old = !self.rules.is_confirmed() && self.proves_itself();
        if may_be_old && !access.on && !access.tls && self.access().is_none() {
            return false;
        }
        self.learn(access)
    }

    /// Returns whether unauthenticated peer messages are accepted while the policy is still unconfirmed.
    pub(super) async fn takes_unproven(&self) -> bool {
        if self.rules.is_confirmed() {
            return false;
        }
        // A server without peer credentials has no permissions elsewhere that an attacker could abuse.
        let open = self.access().is_some_and(|known| !known.on && !known.tls);
        (open && !self.proves_itself()) || self.rules.others_say_open().await
    }
}

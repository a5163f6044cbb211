//! How sure a server is of the rules: who has confirmed them, and when.
//!
//! A nameserver asks its group, and a tablet hears its nameservers. One that is cut off from them goes on with the rules
//! that it knows, for as long as `--access_policy_max_age` allows.
//!
//! **Invariants**
//! * The stored rules of a nameserver that was away are in force at once if they close the cluster. If they leave it open,
//!   they may be old, and count only when the group has confirmed them.
//! * Until then a message between servers is taken without a proof only if most of the other nameservers say that the
//!   cluster is open.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use tokio::sync::Mutex;

use super::{Access, Guard};
use crate::clock::Millis;

/// A nameserver that has not heard its group for this long passes no requests for rows on: it may have been removed.
const OUT_OF_TOUCH: Duration = Duration::from_secs(10);
/// How long the answers of others hold.
const ASKED: Duration = Duration::from_secs(1);
/// The log says how old the rules are, first after this, ms.
const OLD: u64 = 60_000;

type Ask = Box<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>;

/// See the module.
pub struct Rules {
    confirmed: AtomicBool,
    /// When they were confirmed last.
    at: AtomicU64,
    /// The age up to which they hold, ms; 0: any.
    max_age: AtomicU64,
    told: AtomicU64,
    /// Asks the other nameservers whether the cluster is open.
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
    /// What this server knows may be old.
    pub fn forget(&self) {
        self.confirmed.store(false, Ordering::Release);
    }

    /// The rules that this server knows are those of the cluster now.
    pub fn confirm(&self) {
        self.at.store(Millis::now().0, Ordering::Relaxed);
        self.told.store(0, Ordering::Relaxed);
        self.confirmed.store(true, Ordering::Release);
    }

    /// Whether that was ever the case in this process.
    #[must_use]
    pub fn is_confirmed(&self) -> bool {
        self.confirmed.load(Ordering::Acquire)
    }

    /// How old they are.
    #[must_use]
    pub fn age(&self) -> Duration {
        Millis::now().since(Millis(self.at.load(Ordering::Relaxed)))
    }

    /// Sets the age up to which they hold. `None`: any.
    pub fn hold_for(&self, age: Option<Duration>) {
        let ms = age.map_or(0, |age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX).max(1));
        self.max_age.store(ms, Ordering::Relaxed);
    }

    /// Sets how this nameserver finds out whether the cluster is open, as long as its group does not tell.
    pub fn ask_with(&self, ask: impl Fn() -> BoxFuture<'static, bool> + Send + Sync + 'static) {
        // It is set once, before anybody is served.
        let _ = self.ask.set(Box::new(ask));
    }

    /// Why users are refused, because nobody has confirmed the rules for too long.
    pub(super) fn too_old(&self) -> Option<String> {
        let (age, most) = (self.age(), self.max_age.load(Ordering::Relaxed));
        let passed = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        if passed >= OLD && passed >= 2 * self.told.load(Ordering::Relaxed) {
            self.told.store(passed, Ordering::Relaxed);
            let seconds = age.as_secs();
            tracing::warn!(
                seconds,
                "the nameservers have not confirmed who may do what: changes of users are not known here"
            );
        }
        (most > 0 && passed > most).then(|| {
            format!(
                "this server has not heard from the nameservers for {} s, longer than --access_policy_max_age",
                age.as_secs()
            )
        })
    }

    /// Why this nameserver passes no requests for rows on.
    pub(super) fn out_of_touch(&self) -> Option<String> {
        let is_nameserver = self.ask.get().is_some();
        let silent = !self.is_confirmed() || self.age() > OUT_OF_TOUCH;
        (is_nameserver && silent).then(|| {
            "this nameserver has no connection to its group: ask another server".to_owned()
        })
    }

    async fn others_say_open(&self) -> bool {
        let Some(ask) = self.ask.get() else { return false };
        let (answer, asked) = (ask(), self.asked.clone());
        // Whoever waits for it may give up earlier.
        let asking = tokio::spawn(async move {
            let mut asked = asked.lock().await;
            match *asked {
                Some((at, open)) if at.elapsed() < ASKED => open,
                _ => {
                    let open = answer.await;
                    *asked = Some((Instant::now(), open));
                    open
                }
            }
        });
        asking.await.unwrap_or(false)
    }
}

impl Guard {
    /// The metadata of this nameserver says that, as far as it goes. Returns whether that is new.
    pub fn recall(&self, access: &Access) -> bool {
        let may_be_old = !self.rules.is_confirmed() && self.proves_itself();
        if may_be_old && !access.on && !access.tls && self.access().is_none() {
            return false;
        }
        self.learn(access)
    }

    /// Whether messages of servers that prove nothing are taken, although the group has not confirmed the rules yet.
    pub(super) async fn takes_unproven(&self) -> bool {
        if self.rules.is_confirmed() {
            return false;
        }
        // If it can prove nothing, it has no rights elsewhere that somebody could use.
        let open = self.access().is_some_and(|known| !known.on && !known.tls);
        (open && !self.proves_itself()) || self.rules.others_say_open().await
    }
}

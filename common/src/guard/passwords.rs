//! Hashes and verifies passwords.
//!
//! Passwords are hashed with Argon2id, which takes tens of milliseconds and 19 MB. Verified passwords are therefore
//! cached, as an HMAC under a key that exists only in this process. All others wait in a [fair queue](LoginQueue).

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use argon2::Argon2;
use argon2::password_hash::{PasswordHasher as _, PasswordVerifier as _};
use aws_lc_rs::{digest, hmac};
use parking_lot::Mutex;

use super::login_queue::{LoginQueue, LoginSource};

const MAX_CACHED_PASSWORDS: usize = 10_000;
/// The minimum response time for a wrong password.
const FAILED_LOGIN_DELAY: Duration = Duration::from_millis(300);
const MAX_PASSWORD_BYTES: usize = 1024;

/// The reason why a password cannot be hashed.
#[derive(Debug, thiserror::Error)]
pub enum PasswordError {
    /// The password is empty or too long.
    #[error("a password must have 1 to {MAX_PASSWORD_BYTES} bytes")]
    InvalidLength,
    /// Argon2 failed.
    #[error("{0}")]
    Hashing(argon2::password_hash::Error),
}

/// Hashes a password with Argon2id.
///
/// # Errors
/// Fails if the password is empty or too long.
pub fn hash_password(password: &str) -> Result<String, PasswordError> {
    if password.is_empty() || password.len() > MAX_PASSWORD_BYTES {
        return Err(PasswordError::InvalidLength);
    }
    let hash = Argon2::default().hash_password(password.as_bytes());
    hash.map(|hash| hash.to_string()).map_err(PasswordError::Hashing)
}

/// Returns a value by which servers compare a password without sending it. It is as slow to guess as a stored hash, but
/// its salt is derived from `context`.
///
/// # Errors
/// Fails if Argon2 does.
pub fn password_fingerprint(password: &str, context: &str) -> Result<[u8; 32], PasswordError> {
    let salt = digest::digest(&digest::SHA256, context.as_bytes());
    let mut fingerprint = [0; 32];
    Argon2::default()
        .hash_password_into(password.as_bytes(), salt.as_ref(), &mut fingerprint)
        .map_err(|error| PasswordError::Hashing(error.into()))?;
    Ok(fingerprint)
}

/// Compares a password with its stored hash, which blocks the thread. An empty hash matches nothing.
fn matches_hash(password: &str, hash: &str) -> bool {
    if hash.is_empty() || password.len() > MAX_PASSWORD_BYTES {
        // Hash anyway, so that timing does not reveal whether the user exists.
        let _ = hash_password("nobody");
        return false;
    }
    Argon2::default().verify_password(password.as_bytes(), hash).is_ok()
}

/// Verifies passwords and caches the successful results.
pub(super) struct PasswordChecker {
    key: hmac::Key,
    verified: Arc<Mutex<HashSet<Vec<u8>>>>,
    queue: LoginQueue,
}

impl Default for PasswordChecker {
    fn default() -> Self {
        Self {
            key: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
            verified: Arc::default(),
            queue: LoginQueue::default(),
        }
    }
}

impl PasswordChecker {
    /// Returns whether `password` matches `hash`, or `None` if the queue is full. An empty hash matches nothing.
    pub(super) async fn verify(
        &self,
        source: LoginSource,
        password: &str,
        hash: &str,
    ) -> Option<bool> {
        // The key covers the stored hash, so changing a password invalidates its cache entry.
        let mut cache_key = hmac::Context::with_key(&self.key);
        cache_key.update(hash.as_bytes());
        cache_key.update(&[0]);
        cache_key.update(password.as_bytes());
        let cache_key = cache_key.sign().as_ref().to_vec();
        if self.verified.lock().contains(&cache_key) {
            return Some(true);
        }

        let mut permit = self.queue.acquire(source).await?;
        // The same client may have logged in on another connection in the meantime.
        if self.verified.lock().contains(&cache_key) {
            return Some(true);
        }

        let password = password.to_owned();
        let hash = hash.to_owned();
        let verified = self.verified.clone();
        // Even if the request is cancelled, the task holds the permit while it hashes, and caches a match for the retry.
        let verification = tokio::spawn(async move {
            let hashing = tokio::task::spawn_blocking(move || matches_hash(&password, &hash));
            let is_match = hashing.await.unwrap_or(false);

            // Release the slot first, so that the delay holds up only this source's queue.
            permit.release_slot();
            if is_match {
                let mut cache = verified.lock();
                if cache.len() >= MAX_CACHED_PASSWORDS {
                    cache.clear();
                }
                cache.insert(cache_key);
            } else {
                tokio::time::sleep(FAILED_LOGIN_DELAY).await;
            }
            is_match
        });
        Some(verification.await.unwrap_or(false))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::super::login_queue::MAX_QUEUE_LEN;
    use super::*;

    #[tokio::test]
    async fn only_the_correct_password_is_accepted() {
        let hash = hash_password("secret").unwrap();
        assert!(hash.starts_with("$argon2id$"), "{hash}");

        let passwords = PasswordChecker::default();
        let verify =
            |password, hash| passwords.verify(LoginSource::new(None, "ann"), password, hash);
        for _ in 0..2 {
            assert_eq!(verify("secret", &hash).await, Some(true));
        }
        assert_eq!(verify("Secret", &hash).await, Some(false));
        assert_eq!(verify("", "").await, Some(false));
        assert_eq!(verify("nobody", "").await, Some(false));

        // A full queue is not reported as a wrong password.
        let _turn = passwords.queue.acquire(LoginSource::new(None, "ann")).await;
        let mut others: Vec<_> =
            (0..MAX_QUEUE_LEN).map(|_| Box::pin(verify("Secret", &hash))).collect();
        assert!(others.iter_mut().all(|other| other.now_or_never().is_none()));
        assert_eq!(verify("Secret", &hash).await, None);
        assert_eq!(verify("secret", &hash).await, Some(true));

        assert!(
            hash_password("").is_err()
                && hash_password(&"x".repeat(MAX_PASSWORD_BYTES + 1)).is_err()
        );
    }

    #[tokio::test]
    async fn a_cancelled_verification_is_cached() {
        let hash = hash_password("secret").unwrap();
        let passwords = PasswordChecker::default();
        let source = || LoginSource::new(None, "ann");
        assert_eq!(passwords.verify(source(), "secret", &hash).now_or_never(), None);

        let _turn = passwords.queue.acquire(source()).await;
        assert_eq!(passwords.verify(source(), "secret", &hash).now_or_never(), Some(Some(true)));
    }
}

//! Passwords and tokens.
//!
//! A password is hashed with Argon2id, which takes tens of milliseconds and 19 MB. So those that were right are
//! remembered, by a hash with a key that exists only in this process, and the others are verified [in turn](Turns).

use std::collections::HashSet;
use std::time::Duration;

use argon2::Argon2;
use argon2::password_hash::{PasswordHasher as _, PasswordVerifier as _};
use aws_lc_rs::{digest, hmac};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use parking_lot::Mutex;

use super::turns::{Asker, Turns};

/// The most passwords that are remembered.
const KNOWN: usize = 10_000;
/// An answer to a wrong password takes at least this long.
const PAUSE: Duration = Duration::from_millis(300);
/// The longest password, in bytes.
const LONGEST: usize = 1024;

/// The reason why a password cannot be hashed.
#[derive(Debug, thiserror::Error)]
pub enum PasswordError {
    /// The password is empty or too long.
    #[error("a password has 1 to {LONGEST} bytes")]
    InvalidLength,
    /// Argon2 failed.
    #[error("{0}")]
    Hashing(argon2::password_hash::Error),
}

/// The hash of a password.
///
/// # Errors
/// It is empty or too long.
pub fn hashed(password: &str) -> Result<String, PasswordError> {
    if password.is_empty() || password.len() > LONGEST {
        return Err(PasswordError::InvalidLength);
    }
    let hash = Argon2::default().hash_password(password.as_bytes());
    hash.map(|hash| hash.to_string()).map_err(PasswordError::Hashing)
}

/// Every token begins with this.
pub(super) const TOKEN_PREFIX: &str = "stela_";

/// A new token.
#[must_use]
pub fn new_token() -> String {
    format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>()))
}

/// The hash by which a token is known. As tokens are random, they need no slow one.
#[must_use]
pub fn token_hash(token: &str) -> String {
    let hash = digest::digest(&digest::SHA256, token.as_bytes());
    hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Verifies passwords.
pub(super) struct Passwords {
    key: hmac::Key,
    known: Mutex<HashSet<Vec<u8>>>,
    turns: Turns,
}

impl Default for Passwords {
    fn default() -> Self {
        Self {
            key: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
            known: Mutex::default(),
            turns: Turns::default(),
        }
    }
}

impl Passwords {
    /// Whether that is the password with this hash. An empty hash has none. `None`: too many wait for an answer.
    pub(super) async fn fits(&self, asker: Asker, password: &str, hash: &str) -> Option<bool> {
        let mut both = hmac::Context::with_key(&self.key);
        both.update(hash.as_bytes());
        both.update(&[0]);
        both.update(password.as_bytes());
        let both = both.sign().as_ref().to_vec();
        if self.known.lock().contains(&both) {
            return Some(true);
        }
        let mut turn = self.turns.take(asker).await?;
        // The same program may have logged in on another connection meanwhile.
        if self.known.lock().contains(&both) {
            return Some(true);
        }
        let (password, hash) = (password.to_owned(), hash.to_owned());
        // It goes on if the request is given up: the turn must not end before the work.
        let verified = tokio::spawn(async move {
            let fits = tokio::task::spawn_blocking(move || {
                if hash.is_empty() || password.len() > LONGEST {
                    // It takes as long as for a user who exists.
                    let _ = hashed("nobody");
                    return false;
                }
                Argon2::default().verify_password(password.as_bytes(), hash.as_str()).is_ok()
            });
            let fits = fits.await.unwrap_or(false);
            // Others do not wait for the pause.
            turn.is_done();
            if !fits {
                tokio::time::sleep(PAUSE).await;
            }
            fits
        });
        let fits = verified.await.unwrap_or(false);
        if fits {
            let mut known = self.known.lock();
            if known.len() >= KNOWN {
                known.clear();
            }
            known.insert(both);
        }
        Some(fits)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::super::turns::IN_LINE;
    use super::*;

    #[tokio::test]
    async fn only_the_password_fits() {
        let hash = hashed("secret").unwrap();
        assert!(hash.starts_with("$argon2id$"), "{hash}");
        let passwords = Passwords::default();
        let fits = |password, hash| passwords.fits(Asker::new(None, "ann"), password, hash);
        for _ in 0..2 {
            assert_eq!(fits("secret", &hash).await, Some(true));
        }
        assert_eq!(fits("Secret", &hash).await, Some(false));
        assert_eq!(fits("", "").await, Some(false));
        assert_eq!(fits("nobody", "").await, Some(false));
        // Whoever has to wait too long is not told that the password is wrong.
        let _turn = passwords.turns.take(Asker::new(None, "ann")).await;
        let mut others: Vec<_> = (0..IN_LINE).map(|_| Box::pin(fits("Secret", &hash))).collect();
        assert!(others.iter_mut().all(|other| other.now_or_never().is_none()));
        assert_eq!(fits("Secret", &hash).await, None);
        assert_eq!(fits("secret", &hash).await, Some(true));
        assert!(hashed("").is_err() && hashed(&"x".repeat(LONGEST + 1)).is_err());
    }

    #[test]
    fn tokens_are_long_and_different() {
        let (one, other) = (new_token(), new_token());
        assert!(one.len() > 40 && one != other);
        assert_eq!(token_hash("abc").len(), 64);
        assert!(token_hash("abc").starts_with("ba7816bf"));
    }
}

//! Bearer tokens. Servers store only their hashes.

use aws_lc_rs::digest;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

/// The prefix of every token.
pub const TOKEN_PREFIX: &str = "stela_";

/// Generates a random token.
#[must_use]
pub fn new_token() -> String {
    format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>()))
}

/// Returns the hash under which a token is stored. Tokens are random, so a fast hash is sufficient.
#[must_use]
pub fn token_hash(token: &str) -> String {
    let hash = digest::digest(&digest::SHA256, token.as_bytes());
    hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_long_and_different() {
        let one = new_token();
        let other = new_token();
        assert!(one.len() > 40 && one != other);
        assert_eq!(token_hash("abc").len(), 64);
        assert!(token_hash("abc").starts_with("ba7816bf"));
    }
}

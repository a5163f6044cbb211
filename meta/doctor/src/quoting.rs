//! Shell quoting for the commands that `stela doctor` suggests.

/// Quotes a word for the shell if necessary. Table names and server addresses are untrusted input.
#[must_use]
pub fn quoted(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._:/,@-".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', "'\\''"))
    }
}

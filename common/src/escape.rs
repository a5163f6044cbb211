//! Escapes control characters in user data, using the syntax that the shells accept in double quotes.

use std::borrow::Cow;
use std::fmt::Write as _;

/// The maximum number of characters of user data that a message quotes.
pub const MAX_QUOTED_CHARS: usize = 200;

/// Returns whether a terminal would interpret the character, or reorder the text around it.
fn needs_escaping(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Returns the text with its control characters escaped: `\n`, `\x1b`, `\u{202e}`.
pub fn escaped(text: &str) -> Cow<'_, str> {
    if !text.contains(needs_escaping) {
        return text.into();
    }

    let mut output = String::with_capacity(text.len() + 8);
    for c in text.chars() {
        // Writing to a string cannot fail.
        let _ = match c {
            '\n' => output.write_str(r"\n"),
            '\r' => output.write_str(r"\r"),
            '\t' => output.write_str(r"\t"),
            c if needs_escaping(c) && u32::from(c) < 0x80 => {
                write!(output, r"\x{:02x}", u32::from(c))
            }
            c if needs_escaping(c) => write!(output, r"\u{{{:x}}}", u32::from(c)),
            c => output.write_char(c),
        };
    }
    output.into()
}

/// Prepares text for a message: truncates it to `max_chars` characters and escapes it.
pub fn quoted(text: &str, max_chars: usize) -> String {
    match text.char_indices().nth(max_chars) {
        None => escaped(text).into_owned(),
        Some((end, _)) => format!("{}...", escaped(&text[..end])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_control_characters() {
        assert_eq!(escaped("Zürich \\ 5\" pipe"), "Zürich \\ 5\" pipe");
        assert_eq!(escaped("\u{1b}[2J\u{7}a\nb\r\t\0"), r"\x1b[2J\x07a\nb\r\t\x00");
        assert_eq!(escaped("\u{9b}31m\u{202e}abc"), r"\u{9b}31m\u{202e}abc");
        assert_eq!(quoted("abcdef\n", 3), "abc...");
        assert_eq!(quoted("äöü", 3), "äöü");
    }
}

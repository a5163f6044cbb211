//! Splits valid Rust source into words, literals, punctuation and groups.
//!
//! `proc-macro2` could do this, but as a dependency of this test it changes how Cargo builds every procedural macro.
//! `cargo test --doc` would then compile most of the workspace's dependencies a second time.

/// A token, or a group of tokens in delimiters.
pub struct Token {
    /// The source text, or only the opening delimiter of a group.
    pub text: String,
    /// The contents of a group.
    pub inner: Vec<Token>,
}

/// Returns the tokens of a file, without its comments.
pub fn tokenize(mut source: &str) -> Vec<Token> {
    read_group(&mut source, "")
}

/// Consumes the tokens up to the delimiter `closing`, which is empty for the end of the file.
fn read_group(source: &mut &str, closing: &str) -> Vec<Token> {
    let mut tokens = Vec::new();
    loop {
        let trimmed = source.trim_start();
        let (text, rest) = trimmed.split_at(token_length(trimmed));
        *source = rest;

        let inner = match text {
            "(" => read_group(source, ")"),
            "[" => read_group(source, "]"),
            "{" => read_group(source, "}"),
            ")" | "]" | "}" | "" => {
                assert_eq!(text, closing, "unbalanced delimiters before {rest:.80}");
                return tokens;
            }
            _ if text.starts_with("//") || text.starts_with("/*") => continue,
            _ => Vec::new(),
        };
        tokens.push(Token { text: text.to_owned(), inner });
    }
}

/// Returns the length in bytes of the token or comment at the start of `source`.
fn token_length(source: &str) -> usize {
    let is_in_word = |character: char| character.is_alphanumeric() || character == '_';
    let mut characters = source.chars();
    match [characters.next(), characters.next(), characters.next()] {
        [None, ..] => 0,
        [Some('/'), Some('/'), _] => source.find('\n').unwrap_or(source.len()),
        [Some('/'), Some('*'), _] => block_comment_length(source),
        // Any other apostrophe begins a lifetime.
        [Some('"'), ..] | [Some('\''), Some('\\'), _] | [Some('\''), _, Some('\'')] => {
            quoted_length(source)
        }
        [Some(first), ..] if is_in_word(first) => raw_string_length(source)
            .unwrap_or_else(|| source.len() - source.trim_start_matches(is_in_word).len()),
        [Some(punctuation), ..] => punctuation.len_utf8(),
    }
}

fn block_comment_length(source: &str) -> usize {
    let mut length = 2;
    loop {
        match &source.as_bytes()[length..length + 2] {
            b"*/" => return length + 2,
            b"/*" => length += block_comment_length(&source[length..]),
            _ => length += 1,
        }
    }
}

/// Returns the length of a string or character literal, which may contain escapes.
fn quoted_length(source: &str) -> usize {
    let bytes = source.as_bytes();
    let mut length = 1;
    while bytes[length] != bytes[0] {
        length += if bytes[length] == b'\\' { 2 } else { 1 };
    }
    length + 1
}

fn raw_string_length(source: &str) -> Option<usize> {
    let after_prefix = source.strip_prefix(['b', 'c']).unwrap_or(source).strip_prefix('r')?;
    let quoted = after_prefix.trim_start_matches('#');
    let contents = quoted.strip_prefix('"')?;

    let hashes = &after_prefix[..after_prefix.len() - quoted.len()];
    let (_, rest) = contents.split_once(&format!("\"{hashes}"))?;
    Some(source.len() - rest.len())
}

#[test]
fn delimiters_in_literals_and_comments_open_no_group() {
    let source = r##"'(' '\'' "\"{" br#""["# /* /* ( */ { */ &'a (x) // )"##;
    let texts: Vec<String> = tokenize(source).into_iter().map(|token| token.text).collect();
    assert_eq!(texts, ["'('", r"'\''", r#""\"{""#, r##"br#""["#"##, "&", "'", "a", "("]);
}

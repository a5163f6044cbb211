//! Recognizes paths and test-only code in Rust tokens. Unlike a syntax tree, tokens also cover the contents of macros.

use super::tokens::Token;

/// The keywords that precede the name of a new item.
pub const ITEM_KEYWORDS: [&str; 7] = ["const", "enum", "fn", "static", "struct", "trait", "type"];

/// A path as written in an expression or in one leaf of a `use` tree.
pub struct SourcePath {
    pub segments: Vec<String>,
    /// The name that an import of this path introduces, or `*`.
    pub binding: String,
}

/// Returns the texts of the first `N` tokens, padded with empty strings.
pub fn peek<const N: usize>(tokens: &[Token]) -> [&str; N] {
    std::array::from_fn(|index| tokens.get(index).map_or("", |token| token.text.as_str()))
}

/// Returns the comma-separated elements of a group.
fn elements(group: &Token) -> impl Iterator<Item = &[Token]> {
    group.inner.split(|token| token.text == ",").filter(|element| !element.is_empty())
}

/// Returns whether an attribute, or a predicate of `cfg`, restricts code to tests and fuzz targets.
pub fn is_test_only(condition: &[Token]) -> bool {
    match peek::<3>(condition) {
        ["cfg" | "all", "(", ""] => elements(&condition[1]).any(is_test_only),
        ["any", "(", ""] => elements(&condition[1]).all(is_test_only),
        ["test" | "doctest", "", ""] | ["feature", "=", "\"fuzz\""] => true,
        _ => false,
    }
}

/// Returns the number of tokens in the item, statement, field or match arm at the start of `tokens`.
pub fn item_length(tokens: &[Token]) -> usize {
    // A comma ends a field or an arm, but in an item it separates generic parameters.
    let mut is_item = false;
    for (index, token) in tokens.iter().enumerate() {
        match token.text.as_str() {
            "{" if matches!(peek(&tokens[index + 1..]), ["else" | "=" | "."]) => {}
            ";" | "{" => return index + 1,
            "," if !is_item => return index + 1,
            "impl" | "let" => is_item = true,
            word => is_item |= ITEM_KEYWORDS.contains(&word),
        }
    }
    tokens.len()
}

/// Appends the leaves of the path or `use` tree at the start of `tokens` to `paths`. Returns its length in tokens.
pub fn parse_paths(
    tokens: &[Token],
    mut segments: Vec<String>,
    paths: &mut Vec<SourcePath>,
) -> usize {
    match peek::<3>(tokens) {
        ["", ..] => 0,
        ["{", ..] => {
            for element in elements(&tokens[0]) {
                parse_paths(element, segments.clone(), paths);
            }
            1
        }
        [segment, ":", ":"] => {
            segments.push(segment.to_owned());
            3 + parse_paths(&tokens[3..], segments, paths)
        }
        [segment, next, alias] => {
            if segment != "self" {
                segments.push(segment.to_owned());
            }
            let binding = match next {
                "as" => alias.to_owned(),
                _ => segments.last().cloned().unwrap_or_default(),
            };
            paths.push(SourcePath { segments, binding });
            1
        }
    }
}

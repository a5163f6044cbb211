//! Translates PostgreSQL's regular expressions and their flags into the syntax of the crate `regex`.

use datafusion::common::{Result, not_impl_err};

/// A translated pattern.
pub(super) struct Pattern {
    pub(super) text: String,
    /// Whether PostgreSQL finds the longest match, or else the shortest. The first quantifier decides for the whole
    /// pattern, unless that has several branches.
    pub(super) is_greedy: bool,
}

/// Translates a pattern. The flag `g` has no effect here.
pub(super) fn translate(pattern: &str, flags: &str) -> Result<Pattern> {
    let (embedded_flags, mut rest) = split_flags(pattern);
    let mut has_lines = false;
    let mut text = String::new();
    for flag in flags.chars().chain(embedded_flags.chars()) {
        match flag {
            'i' => text += "(?i)",
            'c' => text += "(?-i)",
            'm' | 'n' | 's' => has_lines = flag != 's',
            'x' => text += "(?x)",
            'g' => {}
            _ => {
                return not_impl_err!(
                    "the flag '{flag}' is not supported; use c, g, i, m, n, s or x"
                );
            }
        }
    }
    text += if has_lines { "(?m)" } else { "(?s)" };

    // DataFusion simplifies a pattern to LIKE or ILIKE, unless it has this group. It would not escape a backslash, and
    // would ignore the flag `c`.
    if embedded_flags.contains('c')
        || [r"\\", r"\x", r"\u", r"\U"].iter().any(|escape| pattern.contains(escape))
    {
        text += "(?:|)";
    }

    let mut is_greedy = None;
    let mut depth = 0;
    while let Some(first) = rest.chars().next() {
        rest = &rest[first.len_utf8()..];
        match first {
            '\\' => rest = translate_escape(rest, &mut text)?,
            '[' => rest = translate_brackets(rest, has_lines, &mut text)?,
            '(' if rest.starts_with('?') => {
                text += "(?";
                rest = &rest[1..];
            }
            _ => text.push(first),
        }

        match first {
            '(' => depth += 1,
            ')' => depth -= 1,
            '|' if depth == 0 || is_greedy.is_none() => is_greedy = Some(true),
            '*' | '+' | '?' | '}' if is_greedy.is_none() => {
                is_greedy = Some(!rest.starts_with('?'))
            }
            _ => {}
        }
    }
    Ok(Pattern { text, is_greedy: is_greedy.unwrap_or(true) })
}

/// Separates leading flags such as `(?i)` from the rest of a pattern.
fn split_flags(pattern: &str) -> (&str, &str) {
    let parts = pattern.strip_prefix("(?").and_then(|rest| rest.split_once(')'));
    parts
        .filter(|(flags, _)| flags.chars().all(|flag| "cimnsx".contains(flag)))
        .unwrap_or(("", pattern))
}

/// Translates what follows a backslash, and returns the rest of the pattern.
fn translate_escape<'a>(escape: &'a str, text: &mut String) -> Result<&'a str> {
    let mut characters = escape.chars();
    match characters.next() {
        Some('b' | 'B') => {
            return not_impl_err!(
                r"\b and \B are not supported, because they are no word boundaries in PostgreSQL; write \y or \Y"
            );
        }
        Some('y') => *text += r"\b",
        Some('Y') => *text += r"\B",
        Some('m') => *text += r"\b{start}",
        Some('M') => *text += r"\b{end}",
        Some('Z') => *text += r"\z",
        Some('d') => *text += "[0-9]",
        Some('D') => *text += "[^0-9]",
        Some(literal) if matches!(literal, '<' | '>') || !literal.is_ascii() => text.push(literal),
        other => text.extend(['\\'].into_iter().chain(other)),
    }
    Ok(characters.as_str())
}

/// Translates what follows an opening bracket, and returns the rest of the pattern.
fn translate_brackets<'a>(
    mut rest: &'a str,
    has_lines: bool,
    text: &mut String,
) -> Result<&'a str> {
    let is_negated = rest.starts_with('^');
    rest = &rest[usize::from(is_negated)..];
    *text += if is_negated { "[^[" } else { "[[" };

    let start = rest.len();
    while let Some(first) = rest.chars().next() {
        if rest.starts_with("[:")
            && let Some(end) = rest.find(":]")
        {
            let (class, after) = rest.split_at(end + ":]".len());
            *text += class;
            rest = after;
            continue;
        }

        let is_first = rest.len() == start;
        rest = &rest[first.len_utf8()..];
        match first {
            ']' if !is_first => {
                *text += if is_negated && has_lines { r"]\n]" } else { "]]" };
                break;
            }
            '\\' => rest = translate_escape(rest, text)?,
            // The crate has operators on sets, and with the flag `x` it ignores spaces and comments here too.
            '[' | ']' | '&' | '~' | '#' | ' ' | '^' | ':' => text.extend(['\\', first]),
            '-' if rest.starts_with('-') || text.ends_with('-') => {
                return not_impl_err!(r"-- is not supported in brackets; write a hyphen as \-");
            }
            _ => text.push(first),
        }
    }
    Ok(rest)
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom as _;
    use rand::{RngExt as _, SeedableRng as _};
    use regex_automata::meta::Regex;

    use super::*;

    #[test]
    fn brackets_match_exactly_their_members() {
        let members = ['[', '&', '~', '#', ' ', '^', 'é', 'a', '|', '*'];
        let mut random = StdRng::seed_from_u64(0);

        for _ in 0..500 {
            let chosen: String = (0..random.random_range(0..5))
                .map(|_| *members.choose(&mut random).unwrap())
                .collect();
            let regex = Regex::new(&translate(&format!("[]{chosen}]"), "x").unwrap().text).unwrap();
            for member in members {
                assert_eq!(
                    regex.is_match(&member.to_string()),
                    chosen.contains(member),
                    "{member} in {chosen}"
                );
            }
        }
    }

    #[test]
    fn no_pattern_panics() {
        let parts = ["[", "]", "[:", ":]", "alpha", "\\", "é", "^", "(?", "i", ")", "-", "?", "*"];
        let mut random = StdRng::seed_from_u64(0);
        let patterns = (0..20_000).map(|_| {
            (0..random.random_range(0..7))
                .map(|_| *parts.choose(&mut random).unwrap())
                .collect::<String>()
        });
        assert!(patterns.filter(|pattern| translate(pattern, "").is_ok()).count() > 15_000);
    }
}

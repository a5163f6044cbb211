//! Completion: first a command, then the words that the client offers for its arguments.

use std::borrow::Cow;

use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::Validator;
use rustyline::{Context, Helper};

use super::Words;

/// A source of completions and hints for a command line.
pub(crate) trait CompletionSource {
    /// Returns all words that may follow `words`. If `words` is empty, these are the commands.
    fn next_words(&self, words: &[&str]) -> Vec<String>;

    /// Returns a usage hint for the arguments that follow `words`.
    fn hint(&self, _words: &[&str]) -> Option<String> {
        None
    }
}

/// Completes the last word of a line.
pub(super) struct Completer {
    names: Box<dyn CompletionSource>,
}

impl Completer {
    pub(super) fn new(names: Box<dyn CompletionSource>) -> Self {
        Self { names }
    }

    /// Returns the start of the word at the cursor, and its completions.
    fn candidates(&self, line: &str, pos: usize) -> (usize, Vec<String>) {
        let before = &line[..pos];
        let start = before.rfind(' ').map_or(0, |space| space + 1);
        let words: Vec<&str> = before[..start].split(' ').filter(|word| !word.is_empty()).collect();

        let mut candidates = self.names.next_words(&words);
        candidates.retain(|name| name.starts_with(&before[start..]));
        candidates.sort_unstable();
        candidates.dedup();

        // A word that ends with a separator still needs its value.
        if let [only] = &mut candidates[..]
            && !only.ends_with(['=', ':'])
        {
            only.push(' ');
        }
        (start, candidates)
    }
}

impl rustyline::completion::Completer for Completer {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        pos: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        Ok(self.candidates(line, pos))
    }
}

impl Hinter for Completer {
    type Hint = String;

    /// Shows a hint for the remaining arguments once the last word is followed by a space.
    fn hint(&self, line: &str, pos: usize, _: &Context<'_>) -> Option<String> {
        if pos < line.len() || !line.ends_with(' ') {
            return None;
        }
        let words = Words::new(line);
        let words: Vec<&str> = std::iter::once(words.command()).chain(words.args()).collect();
        self.names.hint(&words)
    }
}

impl Highlighter for Completer {
    fn highlight_hint<'h>(&self, hint: &'h str) -> Cow<'h, str> {
        // These ANSI sequences dim the hint, and then reset the style.
        format!("\x1b[2m{hint}\x1b[m").into()
    }
}

impl Validator for Completer {}
impl Helper for Completer {}

#[cfg(test)]
mod tests {
    use super::*;

    struct Fixed;

    impl CompletionSource for Fixed {
        fn next_words(&self, words: &[&str]) -> Vec<String> {
            let names: &[&str] = match words {
                [] => &["showtable", "showtablet", "use"],
                ["use"] => &["db1", "db2", "other"],
                _ => &[],
            };
            names.iter().map(|n| (*n).to_owned()).collect()
        }

        fn hint(&self, words: &[&str]) -> Option<String> {
            Some(words.join("+"))
        }
    }

    #[test]
    fn hint_appears_after_a_complete_word() {
        let completer = Completer::new(Box::new(Fixed));
        let history = rustyline::history::MemHistory::new();
        let hint = |line: &str, pos| Hinter::hint(&completer, line, pos, &Context::new(&history));
        assert_eq!(hint("get \"a b\" ", 10).as_deref(), Some("get+a b"));
        assert_eq!((hint("get", 3), hint("get t ", 4)), (None, None));
    }

    #[test]
    fn the_word_at_the_cursor_is_completed() {
        let completer = Completer::new(Box::new(Fixed));
        let at_end = |line: &str| completer.candidates(line, line.len());
        assert_eq!(at_end("show"), (0, vec!["showtable".into(), "showtablet".into()]));
        assert_eq!(at_end("u"), (0, vec!["use ".into()]));
        assert_eq!(at_end("use db"), (4, vec!["db1".into(), "db2".into()]));
        assert_eq!(at_end("use  o"), (5, vec!["other ".into()]));
        assert_eq!(at_end("use db1 "), (8, vec![]));
        assert_eq!(completer.candidates("use db", 2), (0, vec!["use ".into()]));
    }
}

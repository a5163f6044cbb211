//! Splits a line into words like OpenMLDB's `ns_client`, with added support for quoting.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::str::FromStr;

use anyhow::{Result, anyhow};

/// The names of arguments whose value may be quoted: `key="New York"`.
const QUOTABLE_ARGS: [&str; 8] =
    ["table_name", "key", "index_name", "ts", "st", "et", "limit", "filter_expired_data"];

/// Returns the further arguments whose value may be quoted, given the words `before` on the line. The list depends on
/// the command: for `put`, a word such as `where="x"` is data and must keep its quotes.
fn extra_quotable_args(before: &[Cow<'_, str>]) -> &'static [&'static str] {
    let by_name = before.get(1).is_some_and(|word| word.starts_with("table_name="));
    match before.first().map_or("", AsRef::as_ref) {
        "agg" => &["where", "--where", "param", "--param", "fill", "--fill", "origin", "--origin"],
        "scan" | "count" if by_name => &["where", "--where"],
        "scan" | "count" | "get" => &["--where"],
        _ => &[],
    }
}

/// The maximum number of hex digits in a Unicode escape.
const MAX_ESCAPE_DIGITS: usize = 8;

/// A command and its arguments, separated by spaces. A tab is not a separator.
///
/// A quoted word may contain spaces. In double quotes, `\"`, `\\`, `\n`, `\r`, `\t`, `\x1b` and `\u{1f600}` are
/// escapes. Outside of quotes, a backslash escapes a space. A quote is special only if it starts a word and a matching
/// one ends it, so `{"a":1}` and `5"` are taken literally.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Words<'a> {
    line: &'a str,
    words: Vec<Cow<'a, str>>,
}

impl<'a> Words<'a> {
    /// Splits a line into words.
    pub(crate) fn new(line: &'a str) -> Self {
        let mut words = Vec::<Cow<'a, str>>::new();
        let mut rest = line.trim_start_matches(' ');
        let mut unclosed = UnclosedQuotes::new();

        while !rest.is_empty() {
            let names = extra_quotable_args(&words);
            let (word, end) = word(rest, names, &mut unclosed);
            words.push(word);
            rest = rest[end..].trim_start_matches(' ');
        }
        Self { line, words }
    }

    /// Returns the unsplit line, for shells with their own parser.
    pub(crate) fn line(&self) -> &str {
        self.line
    }

    /// Returns the first word.
    pub(crate) fn command(&self) -> &str {
        self.words.first().map_or("", AsRef::as_ref)
    }

    /// Returns a copy in which one of the [`args`](Self::args) is replaced.
    pub(crate) fn with_arg(&self, position: usize, word: String) -> Self {
        let mut copy = self.clone();
        copy.words[1 + position] = word.into();
        copy
    }

    /// Returns the words after the command.
    pub(crate) fn args(&self) -> Vec<&str> {
        self.words.iter().skip(1).map(AsRef::as_ref).collect()
    }
}

/// The quote characters that have no closing quote in the rest of the line. Remembering them keeps parsing linear,
/// however many there are.
type UnclosedQuotes = Vec<char>;

/// Returns the first word of `text` and the offset of its end.
fn word<'a>(text: &'a str, names: &[&str], unclosed: &mut UnclosedQuotes) -> (Cow<'a, str>, usize) {
    if let Some((word, end)) = quoted(text, unclosed) {
        return (word.into(), end);
    }

    // In a named argument, the quotes may enclose only the value.
    let named = |name: &&str| Some((name.len(), text.strip_prefix(name)?.strip_prefix('=')?));
    if let Some((name_len, value)) = QUOTABLE_ARGS.iter().chain(names).find_map(named)
        && let Some((value, end)) = quoted(value, unclosed)
    {
        let name = &text[..name_len];
        return (format!("{name}={value}").into(), name.len() + 1 + end);
    }

    // An unquoted word ends at the first space that no backslash precedes.
    let mut spaces = text.match_indices(' ').map(|(offset, _)| offset);
    let end = spaces.find(|&offset| !text[..offset].ends_with('\\')).unwrap_or(text.len());

    let word = &text[..end];
    (if word.contains("\\ ") { word.replace("\\ ", " ").into() } else { word.into() }, end)
}

/// Parses a quoted word at the start of `text`, and returns its content and the offset of its end. The closing quote
/// must be followed by a space or the end of the text.
fn quoted(text: &str, unclosed: &mut UnclosedQuotes) -> Option<(String, usize)> {
    let quote = text.chars().next().filter(|c| matches!(c, '"' | '\'') && !unclosed.contains(c))?;
    let mut content = String::new();
    let mut offset = 1;

    loop {
        let rest = &text[offset..];
        let Some(c) = rest.chars().next() else {
            unclosed.push(quote);
            return None;
        };
        if c == quote && rest[1..].chars().next().is_none_or(|next| next == ' ') {
            return Some((content, offset + 1));
        }

        let (c, length) = match escape(rest).filter(|_| quote == '"') {
            Some(escape) => escape,
            None => (c, c.len_utf8()),
        };
        content.push(c);
        offset += length;
    }
}

/// Parses an escape at the start of `text`, and returns its character and its length.
fn escape(text: &str) -> Option<(char, usize)> {
    let rest = text.strip_prefix('\\')?;
    let code = |digits: &str, length| {
        let number = u32::from_str_radix(digits, 16).ok()?;
        Some((char::from_u32(number)?, length))
    };

    match rest.chars().next()? {
        c @ ('"' | '\\') => Some((c, 2)),
        'n' => Some(('\n', 2)),
        'r' => Some(('\r', 2)),
        't' => Some(('\t', 2)),
        'x' => code(rest.get(1..3)?, 4),
        'u' => {
            let digits = rest.get(1..)?.strip_prefix('{')?;
            let end = digits.bytes().take(MAX_ESCAPE_DIGITS + 1).position(|c| c == b'}')?;
            code(&digits[..end], r"\u{".len() + end + "}".len())
        }
        _ => None,
    }
}

/// Arguments of the form `key=value`, in any order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Pairs<'a>(Vec<(&'a str, &'a str)>);

impl<'a> Pairs<'a> {
    /// Parses the arguments if the first one has the key `lead`. Returns `None` if the arguments are positional, and
    /// `Some(Err(()))` if an argument has no value.
    pub(crate) fn read(args: &[&'a str], lead: &str) -> Option<Result<Self, ()>> {
        let pair = |word: &'a str| {
            let (name, value) = word.split_once('=')?;
            (!name.is_empty() && !value.is_empty()).then_some((name, value))
        };
        let first = args.first()?;
        let (first_key, _) = pair(first)?;
        if first_key != lead {
            return None;
        }
        Some(args.iter().map(|word| pair(word).ok_or(())).collect::<Result<_, _>>().map(Self))
    }

    /// Fails if a key is not among `known`, or has two values. Either would be ignored.
    pub(crate) fn check_keys(&self, command: &str, known: &[&str]) -> Result<()> {
        for (key, value) in &self.0 {
            if !known.contains(key) {
                return Err(anyhow!(
                    "{command} format error: no argument {key}: there are {}",
                    known.join(", ")
                ));
            }
            if self.get(key) != Some(value) {
                return Err(anyhow!("{command} format error: give {key} only once"));
            }
        }
        Ok(())
    }

    /// Returns the value of a key. If the key is repeated, the first value is used.
    pub(crate) fn get(&self, key: &str) -> Option<&'a str> {
        self.0.iter().find(|(name, _)| *name == key).map(|(_, value)| *value)
    }
}

/// Parses a number without a sign. OpenMLDB accepts `12abc` as 12; this does not.
pub(crate) fn unsigned<N: FromStr>(text: &str) -> Option<N> {
    if text.is_empty() || !text.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

/// Parses partitions: `3`, `1-5` (inclusive) or `1,2,3`. The result is sorted, without duplicates.
pub(crate) fn pid_group(text: &str) -> Result<Vec<u32>> {
    let invalid = || anyhow!("pid group[{text}] format error");
    let number = |text: &str| -> Result<u32> {
        let digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
        match text.parse() {
            Ok(number) if digits => Ok(number),
            _ if digits => Err(anyhow!("Invalid args. pid should be uint32_t\n{}", invalid())),
            _ => Err(invalid()),
        }
    };

    let pids: BTreeSet<u32> = if let Some((from, to)) = text.split_once('-') {
        let from = number(from)?;
        let to = number(to)?;
        // No table has that many partitions, and expanding an arbitrary range could exhaust the memory.
        if to.saturating_sub(from) >= stela_types::schema::limits::PARTITIONS {
            return Err(invalid());
        }
        (from..=to).collect()
    } else {
        text.split(',').map(number).collect::<Result<_, _>>()?
    };

    if pids.is_empty() { Err(anyhow!("has not valid pid")) } else { Ok(pids.into_iter().collect()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spaces_separate_words() {
        let words = Words::new(" showopstatus   t\t1  2 ");
        assert_eq!((words.command(), words.args()), ("showopstatus", vec!["t\t1", "2"]));
        assert_eq!(Words::new("").command(), "");
        assert!(Words::new("  ").args().is_empty());
    }

    #[test]
    fn quotes_and_escapes() {
        for (line, words) in [
            (r#"get "New York" 0"#, &["New York", "0"][..]),
            ("get 'New York' 0", &["New York", "0"]),
            (r"get New\ York\ City 0", &["New York City", "0"]),
            (r#"get key="New York" ts=0"#, &["key=New York", "ts=0"]),
            (r#"agg t param="New York" fill='n a'"#, &["t", "param=New York", "fill=n a"]),
            (r#"put "" 'a\n' "a\n\t\"\\\x1b\u{e9}\q""#, &["", r"a\n", "a\n\t\"\\\u{1b}\u{e9}\\q"]),
            (r#"put 'it's' "say "hi"""#, &["it's", "say \"hi\""]),
            // These words contain quotes but are not quoted.
            (r#"put {"a":1,"b":"c"} 5" a="b""#, &[r#"{"a":1,"b":"c"}"#, "5\"", "a=\"b\""]),
            (r#"put "open word"#, &["\"open", "word"]),
            (r"put C:\temp \\server\x \", &[r"C:\temp", r"\\server\x", r"\"]),
        ] {
            assert_eq!(Words::new(line).args(), words, "{line}");
        }
    }

    /// Searching to the end of the line for each unclosed quote would take quadratic time.
    #[test]
    fn unclosed_quotes_parse_in_linear_time() {
        for word in ["\"a ", "'a ", "key=\"a ", "\"\\u{ "] {
            assert_eq!(Words::new(&word.repeat(100_000)).args().len(), 99_999, "{word}");
        }
    }

    #[test]
    fn escaped_output_round_trips_in_quotes() {
        let text = "a b\n\u{1b}[2J\u{9b}\u{202e}\0é";
        let line = format!("get \"{}\"", crate::print::escaped(text));
        assert_eq!(Words::new(&line).args(), [text]);
    }

    #[test]
    fn pairs_are_chosen_by_the_first_word() {
        let read = |line: &'static str| {
            Pairs::read(&line.split(' ').skip(1).collect::<Vec<_>>(), "table_name")
        };
        assert_eq!(read("get t k 1"), None);
        assert_eq!(read("get"), None);
        assert_eq!(read("get table_name= k 1"), None);
        assert_eq!(read("get key=k table_name=t"), None);
        let pairs = read("get table_name=t ts=5 key=a=b== key=l").unwrap().unwrap();
        assert_eq!(
            (pairs.get("table_name"), pairs.get("ts"), pairs.get("key")),
            (Some("t"), Some("5"), Some("a=b=="))
        );
        assert_eq!(pairs.get("index_name"), None);
        assert_eq!(read("get table_name=t key="), Some(Err(())));
        assert_eq!(read("get table_name=t key"), Some(Err(())));
    }

    #[test]
    fn numbers() {
        assert_eq!(unsigned::<u32>("12"), Some(12));
        for bad in ["", "-1", "+1", "12abc", " 1", "4294967296"] {
            assert_eq!(unsigned::<u32>(bad), None, "{bad}");
        }
    }

    #[test]
    fn pid_groups() {
        let pid_group = |text: &str| pid_group(text).map_err(|e| e.to_string());
        assert_eq!(pid_group("3"), Ok(vec![3]));
        assert_eq!(pid_group("1-3"), Ok(vec![1, 2, 3]));
        assert_eq!(pid_group("3,1,3"), Ok(vec![1, 3]));
        assert_eq!(pid_group("5-1"), Err("has not valid pid".into()));
        for bad in ["", "1-3,5", "a", "1,", "-1", "1-2-3", "0-4294967295"] {
            assert_eq!(pid_group(bad), Err(format!("pid group[{bad}] format error")));
        }
        let far = "4294967296";
        assert_eq!(
            pid_group(far),
            Err(format!("Invalid args. pid should be uint32_t\npid group[{far}] format error"))
        );
    }
}

//! Compares the output of commands with the output on a page, ignoring only what varies between runs.

/// The phrases that vary between runs. `#` stands for a number or an IP address, and `%` for hexadecimal digits.
const VARIABLE_PHRASES: [&str; 12] = [
    // The demo's timings, its choice of tablet, and its row count.
    "# s killed tablet # at #:# (process #): it led # of",
    "# s every partition",
    "acknowledged row: # s",
    "# acknowledged rows",
    // The figures of a drill.
    "servers # s # s # s # #",
    "# rows acknowledged",
    "the writer # ms",
    // The time that the server assigns to a row.
    "\"time\":#",
    // The port of the leading nameserver.
    "ns leader: #:#",
    // The speed of an import.
    "# s, # rows/s",
    // The name, time and compressed size of a backup.
    "#T#Z-% openmldb all #-#-#T#:#:#Z the beginning 1 #",
    "#-#-#T#:#:#Z #T#Z-%",
];

/// A line on a page that stands for any number of omitted lines.
const ELLIPSIS: &str = "...";

/// Returns whether the actual output is the one that a page shows.
pub fn matches(expected: &str, actual: &str) -> bool {
    lines_match(&normalize(expected), &normalize(actual))
}

fn lines_match(expected: &[String], actual: &[String]) -> bool {
    match expected.split_first() {
        None => actual.is_empty(),
        Some((line, rest)) if line == ELLIPSIS => {
            (0..=actual.len()).any(|omitted| lines_match(rest, &actual[omitted..]))
        }
        Some((line, rest)) => actual.first() == Some(line) && lines_match(rest, &actual[1..]),
    }
}

/// Drops empty lines and masks variable phrases. Also removes the padding of tables, which depends on their values.
fn normalize(output: &str) -> Vec<String> {
    let lines = output.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
    lines
        .filter(|line| !line.is_empty())
        .map(|line| if line.bytes().all(|byte| byte == b'-') { "-".into() } else { mask(&line) })
        .collect()
}

/// Replaces each variable phrase in a line with its pattern.
fn mask(line: &str) -> String {
    let (mut masked, mut rest) = (String::new(), line);
    while let Some(next) = rest.chars().next() {
        let phrase_match =
            VARIABLE_PHRASES.iter().find_map(|phrase| Some((phrase, strip_phrase(rest, phrase)?)));
        if let Some((phrase, after)) = phrase_match {
            masked.push_str(phrase);
            rest = after;
        } else {
            masked.push(next);
            rest = &rest[next.len_utf8()..];
        }
    }
    masked
}

/// Returns the rest of the text if it starts with the phrase.
fn strip_phrase<'a>(text: &'a str, phrase: &str) -> Option<&'a str> {
    phrase.chars().try_fold(text, |text, symbol| {
        let is_part: fn(char) -> bool = match symbol {
            '#' => |c| c.is_ascii_digit() || c == '.' || c == ',',
            '%' => |c| c.is_ascii_hexdigit(),
            literal => return text.strip_prefix(literal),
        };
        let starts_with_digit = text.starts_with(|c: char| c.is_ascii_hexdigit() && is_part(c));
        starts_with_digit.then(|| text.trim_start_matches(is_part))
    })
}

#[test]
fn only_variable_phrases_and_padding_are_ignored() {
    let page = "5 rows stored, 0.007 s, 700 rows/s\n------\n  hall  3\n";
    assert!(matches(page, "5 rows stored, 12.500 s, 1,400 rows/s\n---\n hall 3  \n\n"));
    assert!(!matches(page, "4 rows stored, 0.007 s, 700 rows/s\n------\n  hall  3\n"));
    assert!(!matches(page, "5 rows stored, 0.007 s, 700 rows/s\n------\n  hall  2\n"));
    assert!(!matches("9 acknowledged rows, 0 rows lost", "9 acknowledged rows, 1 rows lost"));
}

#[test]
fn lines_may_be_omitted_only_at_an_ellipsis() {
    assert!(matches("...\nb\n...\nd\n", "a\nb\nd\n"));
    assert!(!matches("...\nb\n", "a\nb\nc\n"));
    assert!(!matches("...\nb\n...\na\n...\n", "a\nb\n"));
    assert!(!matches("", "a\n") && !matches("a\n", ""));
}

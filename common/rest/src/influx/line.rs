//! Parses InfluxDB's line protocol: `measurement,tag=value field=1.5,other="text" 1766200000000000000`.
//!
//! **Invariant**: parsing takes time linear in the input, and an invalid line does not affect the following ones.

use std::borrow::Cow;

use super::error::{Excerpt, SyntaxError};

/// The limit for the tags and fields of one line together.
pub(super) const MAX_COLUMNS: usize = 4096;

/// The value of a field.
#[derive(Clone, PartialEq, Debug)]
pub(super) enum FieldValue<'a> {
    Float(f64),
    /// A signed or an unsigned integer.
    Integer(i64),
    Bool(bool),
    String(Cow<'a, str>),
}

/// The point that a line describes. The parser reuses its buffers for the next line.
#[derive(Clone, PartialEq, Debug, Default)]
pub(super) struct Point<'a> {
    pub(super) measurement: Cow<'a, str>,
    /// The tags, sorted by name.
    pub(super) tags: Vec<(Cow<'a, str>, Cow<'a, str>)>,
    pub(super) fields: Vec<(Cow<'a, str>, FieldValue<'a>)>,
    /// The timestamp in the precision of the request.
    pub(super) time: Option<i64>,
    /// The start of the line, if it equals the series key, as it does with most collectors.
    verbatim_series: Option<&'a str>,
}

impl Point<'_> {
    /// Appends the series key, which is the measurement and the sorted tags in line protocol.
    pub(super) fn write_series(&self, key: &mut String) {
        if let Some(series) = self.verbatim_series {
            return key.push_str(series);
        }

        push_escaped(key, &self.measurement);
        for (name, value) in &self.tags {
            key.push(',');
            push_escaped(key, name);
            key.push('=');
            push_escaped(key, value);
        }
    }
}

fn push_escaped(key: &mut String, text: &str) {
    if !text.bytes().any(|byte| matches!(byte, b',' | b'=' | b' ' | b'\\')) {
        return key.push_str(text);
    }

    for character in text.chars() {
        if matches!(character, ',' | '=' | ' ' | '\\') {
            key.push('\\');
        }
        key.push(character);
    }
}

/// The position of a line in its body, which has at most 16 MiB.
#[derive(Clone, Copy, Debug)]
pub(super) struct LineStart {
    offset: u32,
    number: u32,
}

impl LineStart {
    pub(super) fn number(self) -> usize {
        self.number as usize
    }
}

/// The lines of a body.
#[derive(Clone)]
pub(super) struct Lines<'a> {
    body: &'a [u8],
    rest: &'a [u8],
    /// The whole body, if it is valid UTF-8. Otherwise, each name and value is validated separately.
    text: Option<&'a str>,
    /// The number of the line at which `rest` starts.
    number: usize,
    /// Whether the current line has a name or a tag value with a character that a series key escapes.
    has_special_character: bool,
}

type Parsed<T> = Result<T, SyntaxError>;

impl<'a> Lines<'a> {
    pub(super) fn new(body: &'a [u8]) -> Self {
        Self {
            body,
            rest: body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body),
            text: str::from_utf8(body).ok(),
            number: 1,
            has_special_character: false,
        }
    }

    /// Returns the lines from an earlier or later one on.
    pub(super) fn starting_at(&self, start: LineStart) -> Self {
        Self { rest: &self.body[start.offset as usize..], number: start.number(), ..*self }
    }

    /// Parses the next line into `point`, and returns its start with the outcome. Empty lines and comments are skipped.
    pub(super) fn next_into(&mut self, point: &mut Point<'a>) -> Option<(LineStart, Parsed<()>)> {
        loop {
            self.skip_whitespace();
            match self.rest.first()? {
                b'#' | b'\n' => self.skip_line(),
                _ => break,
            }
        }

        let start = LineStart {
            offset: (self.body.len() - self.rest.len()) as u32,
            number: self.number as u32,
        };
        let parsed = self.parse_point(point);
        if parsed.is_err() {
            *self = self.starting_at(start);
            self.skip_strings_of_invalid_line();
        }
        self.skip_line();
        Some((start, parsed))
    }

    /// Advances to the end of an invalid line, so that no text in its strings is mistaken for further lines.
    fn skip_strings_of_invalid_line(&mut self) {
        let mut is_in_fields = false;
        loop {
            let length = match self.rest {
                [] | [b'\n', ..] => return,
                [b'\\', b',' | b' ' | b'=', ..] => 2,
                [b'=', b'"', string @ ..] if is_in_fields => 2 + string_length(string).unwrap_or(0),
                [byte, ..] => {
                    is_in_fields |= *byte == b' ';
                    1
                }
            };
            self.number += memchr::memchr_iter(b'\n', &self.rest[..length]).count();
            self.rest = &self.rest[length..];
        }
    }

    fn skip_whitespace(&mut self) {
        while let [b' ' | b'\t' | b'\r', rest @ ..] = self.rest {
            self.rest = rest;
        }
    }

    fn skip_line(&mut self) {
        self.rest = memchr::memchr(b'\n', self.rest).map_or(&[], |end| &self.rest[end + 1..]);
        self.number += 1;
    }

    /// Consumes `byte` if it comes next, and returns whether it did.
    fn accept(&mut self, byte: u8) -> bool {
        let Some(rest) = self.rest.strip_prefix(&[byte]) else { return false };
        self.rest = rest;
        true
    }

    fn parse_point(&mut self, point: &mut Point<'a>) -> Parsed<()> {
        point.tags.clear();
        point.fields.clear();
        self.parse_series(point)?;

        self.skip_whitespace();
        if matches!(self.rest, [] | [b'\n', ..]) {
            return Err(SyntaxError::NoField);
        }
        while point.fields.is_empty() || self.accept(b',') {
            let name = self.parse_key("field", point)?;
            let value = self.parse_value(&name)?;
            point.fields.push((name, value));
        }

        self.skip_whitespace();
        let time = self.take_word()?;
        let invalid_time = |_| SyntaxError::InvalidTime(Excerpt::of(time));
        point.time = if time.is_empty() { None } else { Some(time.parse().map_err(invalid_time)?) };
        self.skip_whitespace();
        if matches!(self.rest, [] | [b'\n', ..]) { Ok(()) } else { Err(SyntaxError::TrailingText) }
    }

    /// Parses the measurement and the tags, and sorts the tags.
    #[inline]
    fn parse_series(&mut self, point: &mut Point<'a>) -> Parsed<()> {
        let start = self.rest;
        self.has_special_character = false;
        point.measurement = self.parse_name("the measurement", false)?;
        while self.accept(b',') {
            let name = self.parse_key("tag", point)?;
            let value = self.parse_name("a tag value", true)?;
            if self.accept(b'=') {
                return Err(SyntaxError::EqualsInTagValue(Excerpt::of(&name)));
            }
            point.tags.push((name, value));
        }

        // Text that is already canonical serves as the series key. Strictly ascending tags have no duplicates.
        let is_sorted = point.tags.is_sorted_by(|a, b| a.0 < b.0);
        let is_verbatim = is_sorted && !self.has_special_character;
        point.verbatim_series = if is_verbatim { Some(self.text_since(start)?) } else { None };
        if !is_sorted {
            point.tags.sort();
            if let Some(pair) = point.tags.windows(2).find(|pair| pair[0].0 == pair[1].0) {
                return Err(SyntaxError::DuplicateTag(Excerpt::of(&pair[0].0)));
            }
        }
        Ok(())
    }

    /// Parses the name of a tag or a field, and the `=` after it.
    #[inline]
    fn parse_key(&mut self, kind: &'static str, point: &Point<'_>) -> Parsed<Cow<'a, str>> {
        if point.tags.len() + point.fields.len() >= MAX_COLUMNS {
            return Err(SyntaxError::TooManyColumns(MAX_COLUMNS));
        }

        let name = self.parse_name("the name of a tag or a field", true)?;
        if self.accept(b'=') {
            Ok(name)
        } else {
            Err(SyntaxError::NoValue { kind, name: Excerpt::of(&name) })
        }
    }

    /// Parses text up to an unescaped comma or space, or with `ends_at_equals` an equals sign.
    #[inline]
    fn parse_name(&mut self, what: &'static str, ends_at_equals: bool) -> Parsed<Cow<'a, str>> {
        let mut end = 0;
        let mut is_escaped = false;
        loop {
            end += length_before(&self.rest[end..], &NAME_DELIMITERS);
            match self.rest[end..] {
                [b'\\', b',' | b' ' | b'=', ..] => {
                    end += 2;
                    is_escaped = true;
                }
                [] | [b',' | b' ' | b'\n', ..] => break,
                [b'=', ..] if ends_at_equals => break,
                _ => end += 1,
            }
            self.has_special_character = true;
        }

        let text = self.take(end)?;
        if text.is_empty() {
            return Err(SyntaxError::Empty(what));
        }
        Ok(if is_escaped { unescape(text, &[',', ' ', '=']).into() } else { text.into() })
    }

    /// Parses the value of the field `name`.
    fn parse_value(&mut self, name: &str) -> Parsed<FieldValue<'a>> {
        if self.accept(b'"') {
            return self.parse_string(name).map(FieldValue::String);
        }

        let text = self.take_word()?;
        let value = match (text, text.strip_suffix(['i', 'u'])) {
            ("t" | "T" | "true" | "True" | "TRUE", _) => Some(FieldValue::Bool(true)),
            ("f" | "F" | "false" | "False" | "FALSE", _) => Some(FieldValue::Bool(false)),
            // The suffix `i` marks a signed integer, and `u` an unsigned one, which must not be negative.
            (_, Some(digits)) => digits
                .parse()
                .ok()
                .filter(|n| *n >= 0 || text.ends_with('i'))
                .map(FieldValue::Integer),
            (_, None) => {
                text.parse().ok().filter(|number: &f64| number.is_finite()).map(FieldValue::Float)
            }
        };
        value.ok_or_else(|| SyntaxError::InvalidValue {
            name: Excerpt::of(name),
            value: Excerpt::of(text),
        })
    }

    /// Parses a string after its opening quote. It may contain line breaks.
    fn parse_string(&mut self, name: &str) -> Parsed<Cow<'a, str>> {
        let length = string_length(self.rest)
            .ok_or_else(|| SyntaxError::UnclosedString(Excerpt::of(name)))?;
        let text = self.take(length)?;
        self.number += memchr::memchr_iter(b'\n', text.as_bytes()).count();
        self.accept(b'"');
        Ok(if text.contains('\\') { unescape(text, &['"', '\\']).into() } else { text.into() })
    }

    #[inline]
    fn take_word(&mut self) -> Parsed<&'a str> {
        self.take(length_before(self.rest, &WORD_DELIMITERS))
    }

    #[inline]
    fn take(&mut self, bytes: usize) -> Parsed<&'a str> {
        let start = self.rest;
        self.rest = &start[bytes..];
        self.text_since(start)
    }

    /// Returns the text that was consumed since `rest` had the value `start`.
    #[inline]
    fn text_since(&self, start: &'a [u8]) -> Parsed<&'a str> {
        let text = match self.text {
            Some(body) => body.get(body.len() - start.len()..body.len() - self.rest.len()),
            None => str::from_utf8(&start[..start.len() - self.rest.len()]).ok(),
        };
        text.ok_or(SyntaxError::NotUtf8)
    }
}

/// Returns the number of bytes before the closing quote of a string, or `None` if the string has none.
fn string_length(bytes: &[u8]) -> Option<usize> {
    let mut length = 0;
    loop {
        length += memchr::memchr2(b'"', b'\\', bytes.get(length..)?)?;
        if bytes[length] == b'"' {
            break;
        }
        length += 2;
    }

    // A quote on a later line that other text follows is the opening quote of that line's own string.
    let ends_value = bytes.get(length + 1).is_none_or(|next| WORD_DELIMITERS[usize::from(*next)]);
    let is_opening =
        !ends_value && bytes[..length].ends_with(b"=") && bytes[..length].contains(&b'\n');
    (!is_opening).then_some(length)
}

/// A set of bytes, as a lookup table.
type ByteSet = [bool; 256];

static NAME_DELIMITERS: ByteSet = byte_set(b", =\\\n");
static WORD_DELIMITERS: ByteSet = byte_set(b", \t\r\n");

const fn byte_set(mut members: &[u8]) -> ByteSet {
    let mut set = [false; 256];
    while let [member, others @ ..] = members {
        set[*member as usize] = true;
        members = others;
    }
    set
}

/// Returns the number of bytes before the first delimiter.
#[inline]
fn length_before(bytes: &[u8], delimiters: &ByteSet) -> usize {
    bytes.iter().position(|byte| delimiters[usize::from(*byte)]).unwrap_or(bytes.len())
}

/// Removes the backslash before each of these characters.
fn unescape(text: &str, escaped: &[char]) -> String {
    let mut plain = String::with_capacity(text.len());
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        let unescaped = characters.next_if(|next| character == '\\' && escaped.contains(next));
        plain.push(unescaped.unwrap_or(character));
    }
    plain
}

/// Parses any input, and checks that the line numbers increase and that every series key is canonical and parses to the
/// same tags.
///
/// # Panics
/// The parser has violated one of these rules.
pub fn fuzz_line_protocol(body: &[u8]) {
    let mut lines = Lines::new(body);
    let mut point = Point::default();
    let mut last_number = 0;
    while let Some((start, parsed)) = lines.next_into(&mut point) {
        assert!(std::mem::replace(&mut last_number, start.number) < start.number);
        if parsed.is_err() {
            continue;
        }

        let series = series_of(&point);
        assert_eq!(series, series_of(&Point { verbatim_series: None, ..point.clone() }));
        let line = format!("m{series} v=1");
        if !line.contains("\\\\") {
            let mut reparsed = Point::default();
            assert_eq!(
                Lines::new(line.as_bytes()).next_into(&mut reparsed).map(|(_, parsed)| parsed),
                Some(Ok(())),
                "{line}"
            );
            assert_eq!(reparsed.tags, point.tags);
        }
    }
}

fn series_of(point: &Point<'_>) -> String {
    let mut series = String::new();
    point.write_series(&mut series);
    series
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::FieldValue::{Bool, Float, Integer, String as Text};
    use super::*;

    fn parse(body: &[u8]) -> Vec<(usize, Parsed<Point<'_>>)> {
        let mut lines = Lines::new(body);
        let mut point = Point::default();
        std::iter::from_fn(|| {
            lines
                .next_into(&mut point)
                .map(|(start, parsed)| (start.number(), parsed.map(|()| point.clone())))
        })
        .collect()
    }

    #[test]
    fn escapes_types_comments_and_line_endings() {
        let body = "\u{feff}# comment\r\n\r\n my\\ cpu,z=1,a\\=b=c\\,d\\x  f=-1e3,i=-7i,u=7u,b=T,s=\"a \\\"b\\\"\n\\\\\" -5\r\nm v=1";
        let [(3, Ok(first)), (5, Ok(second))] = &parse(body.as_bytes())[..] else {
            panic!("{:?}", parse(body.as_bytes()))
        };
        assert_eq!((&*first.measurement, first.time, second.time), ("my cpu", Some(-5), None));
        assert_eq!(first.tags, [("a=b".into(), "c,d\\x".into()), ("z".into(), "1".into())]);
        let values: Vec<_> = first.fields.iter().map(|(_, value)| value.clone()).collect();
        assert_eq!(
            values,
            [Float(-1000.0), Integer(-7), Integer(7), Bool(true), Text("a \"b\"\n\\".into())]
        );
        assert_eq!([series_of(first), series_of(second)], [r"my\ cpu,a\=b=c\,d\\x,z=1", "m"]);
    }

    #[test]
    fn an_invalid_line_reports_its_reason_and_the_next_line_is_parsed() {
        let wide = format!("m {}", vec!["v=1"; MAX_COLUMNS + 1].join(","));
        for (line, reason) in [
            (&b"m"[..], "there is no field"),
            (b",a=b v=1", "the measurement is empty"),
            (b"m,a v=1", "the tag 'a' has no '='"),
            (b"m,a= v=1", "a tag value is empty"),
            (br"m,a=C:\,b=1 v=1", "the value of the tag 'a' must escape '='"),
            (b"m,a=1,a=2 v=1", "the tag 'a' is given twice"),
            (b"m v=", "field 'v': '' is not a finite number"),
            (b"m v=NaN", "'NaN' is not a finite number"),
            (b"m v=-1u", "'-1u' is not"),
            (b"m v=9223372036854775808u", "an integer below 2^63"),
            (b"m v=\"open", "has no closing quote"),
            (b"m v=1 1.5", "the timestamp '1.5'"),
            (b"m v=1 1 2", "text after the timestamp"),
            (b"m v=\"\xff\"", "not valid UTF-8"),
            (wide.as_bytes(), "at most 4096 tags and fields"),
        ] {
            let body = [line, b"\nnext v=\"x\" 1\n"].concat();
            let [(1, Err(error)), (2, Ok(next))] = &parse(&body)[..] else {
                panic!("{:?}", parse(&body))
            };
            assert!(error.to_string().contains(reason) && next.measurement == "next", "{error}");
        }
    }

    #[test]
    fn an_invalid_line_is_skipped_with_all_of_its_strings() {
        let string = "s=\"a\nfake v=1\nb=\"";
        for invalid in [
            format!("m {string},v=NaN"),
            format!("m v=NaN,{string}"),
            format!("m,tag= {string},{string}"),
            format!("m {string} soon"),
            "m s=\"a\nfake v=1\nb\"c".to_owned(),
            "m s=\"open".to_owned(),
        ] {
            let body = format!("{invalid}\nnext {string}");
            let [(1, Err(_)), (number, Ok(next))] = &parse(body.as_bytes())[..] else {
                panic!("{:?}", parse(body.as_bytes()))
            };
            assert_eq!(
                (*number, &next.fields[0].1),
                (invalid.lines().count() + 1, &Text("a\nfake v=1\nb=".into()))
            );
        }
    }

    proptest! {
        #[test]
        fn any_mix_of_separators_is_parsed_or_rejected(body in "([ ,=\"\\\\\n\r#]|a|b=1|c=\"|2i|é){0,40}") {
            fuzz_line_protocol(body.as_bytes());
        }

        #[test]
        fn strings_round_trip(text in "([\"\\\\\n ,=]|.){0,20}") {
            let body = format!("m s=\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""));
            let parsed = parse(body.as_bytes());
            prop_assert_eq!(&parsed[0].1.as_ref().unwrap().fields[0].1, &Text(text.into()));
        }
    }
}

//! Converts the text of a field to the value of a column.

use std::borrow::Cow;

use stela_types::row::{RowError, Value};
use stela_types::schema::{Column, ColumnType};

use super::super::record::{Field, FieldKind};
use super::error::{InvalidValue, MAX_EXCERPT_CHARS};
use stela_terminal::print;

const DAY_MS: i64 = 86_400_000;
/// An invalid number of up to this length without any digit, such as `?` or `N/A`, is reported as a likely null marker.
const MAX_NULL_MARKER_BYTES: usize = 7;

/// The decimal separator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Decimal {
    /// As in 1.234,5
    #[value(alias = ",")]
    Comma,
    /// As in 1,234.5
    #[value(alias = ".")]
    Point,
}

/// The number format and the null markers of a file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::import) struct NumberFormat {
    /// The decimal separator. `None` means a point, with commas accepted as thousands separators only where they are
    /// unambiguous.
    pub(in crate::import) decimal: Option<Decimal>,
    /// The strings that stand for null.
    pub(in crate::import) nulls: Vec<String>,
}

/// The evidence that a number gives about the points in its column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PointEvidence {
    /// As in `1.000`: the point may be a decimal or a thousands separator.
    Ambiguous,
    /// The number contradicts the way in which an ambiguous one would be parsed.
    Contradicts,
}

/// The null marker of database dumps.
const NULL_MARKER: &str = r"\N";

impl NumberFormat {
    /// Returns the value to store in a table without a schema. Spaces around a number are trimmed, and other text is
    /// unchanged. If `convert` is set, numbers are normalized according to `decimal`.
    ///
    /// `is_exact` means that the text was quoted or is a string of a typed format, so its spaces are not padding.
    pub(super) fn untyped_value<'a>(
        &self,
        text: &'a str,
        is_exact: bool,
        convert: bool,
    ) -> Cow<'a, str> {
        let trimmed = text.trim();
        if self.is_null_marker(trimmed) {
            return "".into();
        }

        let is_number = |text: &str| text.parse::<f64>().is_ok();
        if convert && trimmed.contains([',', '.']) && !is_address(trimmed) {
            let is_integer = false;
            let normalized = self.normalize(trimmed, is_integer);
            if is_number(&normalized) {
                return normalized;
            }
        }

        let is_padded_number = !is_exact && trimmed.len() < text.len() && is_number(trimmed);
        if is_padded_number { trimmed.into() } else { text.into() }
    }

    /// Whether `text` consists of digits and separators but is not a number in this format, such as an IP address, a
    /// version or a list.
    pub(super) fn is_number_lookalike(&self, text: &str) -> bool {
        let text = text.trim();
        let digits = text.bytes().all(|c| c.is_ascii_digit() || matches!(c, b',' | b'.'));
        let is_integer = false;
        let is_number = || self.normalize(text, is_integer).parse::<f64>().is_ok();
        digits && !text.is_empty() && (is_address(text) || !is_number())
    }

    /// Removes thousands separators and converts the decimal separator to a point. `is_integer` is true for an integer
    /// column, in which a comma is taken to separate thousands even without `--decimal`.
    fn normalize<'a>(&self, text: &'a str, is_integer: bool) -> Cow<'a, str> {
        let (point, thousands) = match self.decimal {
            Some(Decimal::Comma) => (',', '.'),
            Some(Decimal::Point) => ('.', ','),
            // The comma in `1,234` may be a decimal separator, but not in `1,234.5` or `1,234,567`.
            None if text.contains(',')
                && (is_integer || text.contains('.') || text.matches(',').count() > 1) =>
            {
                ('.', ',')
            }
            None => return text.into(),
        };

        // Thousands may also be separated by plain or no-break spaces, and by straight or curly apostrophes.
        let separates = |c: char| {
            c == thousands || matches!(c, ' ' | '\u{a0}' | '\u{202f}' | '\'' | '\u{2019}')
        };
        let (integer, decimals) = text.split_once(point).unwrap_or((text, ""));
        let mut groups = integer.split(separates);
        let first = groups.next().unwrap_or_default();

        // Separators are removed only if they form proper groups of thousands.
        let digits = |group: &str| group.bytes().all(|c| c.is_ascii_digit());
        let is_group = |group: &str| group.len() == 3 && digits(group);
        let first = first.strip_prefix(['-', '+']).unwrap_or(first);
        let may_lead = (1..=3).contains(&first.len()) && !first.starts_with('0');
        let has_invalid_lead = integer.contains(separates) && !may_lead;
        if !digits(first) || has_invalid_lead || !groups.all(is_group) {
            return text.into();
        }

        let integer = integer.replace(separates, "");
        if decimals.is_empty() { integer.into() } else { format!("{integer}.{decimals}").into() }
    }

    /// Whether the comma in `text` is ambiguous, so that `--decimal` is required.
    pub(super) fn has_ambiguous_comma(&self, column: &Column, text: &str) -> bool {
        let is_real = matches!(column.kind, ColumnType::Float | ColumnType::Double);
        if !is_real || self.decimal.is_some() {
            return false;
        }

        let unsigned = text.strip_prefix('-').unwrap_or(text);
        let Some((integer, decimals)) = unsigned.split_once(',') else { return false };
        let digits = |part: &str| !part.is_empty() && part.bytes().all(|c| c.is_ascii_digit());
        digits(&integer.replace('.', "")) && digits(decimals)
    }

    /// Returns the evidence that a number gives about the points in its column, if the flags leave their meaning open.
    pub(super) fn point_evidence(&self, column: &Column, text: &str) -> Option<PointEvidence> {
        let is_integer =
            matches!(column.kind, ColumnType::SmallInt | ColumnType::Int | ColumnType::BigInt);
        let is_real = matches!(column.kind, ColumnType::Float | ColumnType::Double);

        // Other numbers in the column can cast doubt on how `1.000` is parsed. With `--decimal comma` it is 1000, but
        // `48.2` shows a decimal point. In an integer column without the flag it is 1, but `850` suggests 1000.
        let contradicts = match self.decimal {
            Some(Decimal::Comma) if is_integer || is_real => text.contains('.'),
            // An application that writes 1 as `1.000` writes a point in every number.
            None if is_integer => !text.contains('.'),
            _ => return None,
        };
        if !text.parse::<f64>().is_ok_and(f64::is_finite) {
            return None;
        }

        // A point is ambiguous if it would also be valid as a thousands separator.
        let comma = Self { decimal: Some(Decimal::Comma), nulls: Vec::new() };
        if text.contains('.') && comma.normalize(text, is_integer) != text {
            return Some(PointEvidence::Ambiguous);
        }
        contradicts.then_some(PointEvidence::Contradicts)
    }

    /// Whether `text` is one of the `--null` markers.
    fn is_null_marker(&self, text: &str) -> bool {
        self.nulls.iter().any(|null| null == text)
    }

    /// Whether the field is null, for a column of any type but string.
    pub(super) fn is_null(&self, field: Field<'_>, text: &str) -> bool {
        field.kind == FieldKind::Null
            || text.is_empty()
            || text == NULL_MARKER
            || self.is_null_marker(text)
    }
}

/// Whether `text` is an IPv4 address such as `192.168.100.200`, whose groups could be mistaken for thousands.
fn is_address(text: &str) -> bool {
    text.split('.').count() == 4 && text.split('.').all(|part| part.parse::<u8>().is_ok())
}

/// Parses a field as a value of `column`. If `is_key` is set, surrounding spaces are trimmed, as for tables without a
/// schema, and an empty field is not null, because an omitted key does not imply a null key.
pub(super) fn parse(
    column: &Column,
    field: Field<'_>,
    text: &str,
    is_key: bool,
    numbers: &NumberFormat,
) -> Result<Value, InvalidValue> {
    let halfwidth = to_halfwidth(text);
    let trimmed = halfwidth.trim();

    // In a string column, quotes distinguish the empty string and a literal `\N` from null.
    if column.kind == ColumnType::Varchar {
        let is_plain = field.kind == FieldKind::Plain;
        let may_be_empty = is_key || column.not_null;
        let is_omitted = text.is_empty() && !may_be_empty;
        let is_unquoted_null = is_plain && (trimmed == NULL_MARKER || is_omitted);
        if field.kind == FieldKind::Null || numbers.is_null_marker(trimmed) || is_unquoted_null {
            return null_value(column);
        }
        let text = if is_key && is_plain { text.trim() } else { text };
        return Ok(Value::Varchar(text.to_owned()));
    }

    if numbers.is_null(field, trimmed) {
        return null_value(column);
    }
    if column.kind == ColumnType::Bool {
        return parse_bool(trimmed).map(Value::Bool).ok_or_else(|| InvalidValue::InvalidBool {
            excerpt: print::quoted(trimmed, MAX_EXCERPT_CHARS),
            column: column.name.clone(),
        });
    }

    // The remaining types are numbers. `--decimal` does not apply to those of a typed format.
    let parse = |text: &str| Value::parse(text, column);
    let is_integer =
        matches!(column.kind, ColumnType::SmallInt | ColumnType::Int | ColumnType::BigInt);
    let signed = normalize_sign(trimmed);
    let normalized = match field.kind {
        FieldKind::Number => signed,
        _ => numbers.normalize(&signed, is_integer),
    };
    if Value::would_round(&normalized, column) {
        let excerpt = print::quoted(trimmed, MAX_EXCERPT_CHARS);
        return Err(InvalidValue::Rounded { excerpt, column: column.name.clone() });
    }
    parse(&normalized).or_else(|error| {
        parse_zero_fraction(column, &normalized).ok_or_else(|| explain(error, trimmed, numbers))
    })
}

/// Returns null, or an error if the column does not allow it.
fn null_value(column: &Column) -> Result<Value, InvalidValue> {
    if column.not_null {
        return Err(RowError::Null(column.name.clone()).into());
    }
    Ok(Value::Null)
}

/// Converts full-width characters, as typed on East Asian keyboards, to ASCII.
pub(in crate::import) fn to_halfwidth(text: &str) -> Cow<'_, str> {
    let wide = |c: char| ('\u{ff01}'..='\u{ff5e}').contains(&c) || c == '\u{3000}';
    if text.is_ascii() || !text.contains(wide) {
        return text.into();
    }

    // The full-width forms mirror ASCII at a fixed distance, except for the space.
    let narrow = |c: char| match c {
        '\u{3000}' => ' ',
        c if wide(c) => char::from_u32(u32::from(c) - 0xfee0).unwrap_or(c),
        c => c,
    };
    text.chars().map(narrow).collect::<String>().into()
}

/// Parses the common spellings of true and false.
fn parse_bool(text: &str) -> Option<bool> {
    const YES: [&str; 11] =
        ["true", "t", "yes", "y", "on", "1", "1.0", "wahr", "vrai", "verdadero", "vero"];
    const NO: [&str; 11] =
        ["false", "f", "no", "n", "off", "0", "0.0", "falsch", "faux", "falso", "falso"];

    let among = |words: &[&str]| words.iter().any(|word| word.eq_ignore_ascii_case(text));
    if among(&YES) { Some(true) } else { among(&NO).then_some(false) }
}

/// Normalizes a negative number to a leading ASCII minus. Accountants write `(5)`, some applications `5-`, and word
/// processors use a Unicode minus or dash.
fn normalize_sign(text: &str) -> Cow<'_, str> {
    let negative = text
        .strip_prefix(['\u{2212}', '\u{2013}'])
        .or_else(|| text.strip_suffix('-'))
        .or_else(|| text.strip_prefix('(')?.strip_suffix(')'))
        .filter(|number| number.starts_with(|c: char| c.is_ascii_digit()));
    negative.map_or(text.into(), |number| format!("-{number}").into())
}

/// Parses an integer that was written with zero decimals, such as `5.0`.
fn parse_zero_fraction(column: &Column, text: &str) -> Option<Value> {
    let (integer, zeroes) = text.split_once('.')?;
    if zeroes.bytes().all(|c| c == b'0') { Value::parse(integer, column).ok() } else { None }
}

/// Converts a parse error to one that names the likely remedy.
fn explain(error: RowError, text: &str, numbers: &NumberFormat) -> InvalidValue {
    let RowError::Text { kind, column, .. } = error else { return error.into() };
    let decimal = matches!(kind, ColumnType::Float | ColumnType::Double);
    if decimal && numbers.decimal.is_none() && text.contains(',') {
        let excerpt = print::quoted(text, MAX_EXCERPT_CHARS);
        return InvalidValue::AmbiguousComma { excerpt, kind, column };
    }
    if text.len() <= MAX_NULL_MARKER_BYTES && !text.contains(|c: char| c.is_ascii_digit()) {
        return InvalidValue::PossibleNullMarker { text: text.into(), kind, column };
    }
    InvalidValue::TypeMismatch { excerpt: print::quoted(text, MAX_EXCERPT_CHARS), kind, column }
}

/// Converts a time to a value of the column's type.
pub(super) fn time_value(column: &Column, ms: i64, text: &str) -> Result<Value, InvalidValue> {
    match column.kind {
        ColumnType::Date if ms.rem_euclid(DAY_MS) != 0 => Err(InvalidValue::DateWithTime {
            excerpt: print::quoted(text.trim(), MAX_EXCERPT_CHARS),
            column: column.name.clone(),
        }),
        ColumnType::Date => match i32::try_from(ms.div_euclid(DAY_MS)) {
            Ok(day) => Ok(Value::Date(day)),
            Err(_) => Err(InvalidValue::DateOutOfRange { column: column.name.clone() }),
        },
        ColumnType::BigInt => Ok(Value::BigInt(ms)),
        _ => Ok(Value::Timestamp(ms)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(kind: ColumnType, text: &str, numbers: &NumberFormat) -> Result<Value, InvalidValue> {
        field(kind, text, FieldKind::Plain, numbers)
    }

    fn field(
        kind: ColumnType,
        text: &str,
        is: FieldKind,
        numbers: &NumberFormat,
    ) -> Result<Value, InvalidValue> {
        let column = Column { name: "v".into(), kind, not_null: false };
        parse(&column, Field { bytes: text.as_bytes(), kind: is }, text, false, numbers)
    }

    #[test]
    fn common_number_formats_are_parsed() {
        let plain = NumberFormat::default();
        let comma = NumberFormat { decimal: Some(Decimal::Comma), ..NumberFormat::default() };

        assert_eq!(read(ColumnType::Double, " 21.5 ", &plain), Ok(Value::Double(21.5)));
        assert_eq!(read(ColumnType::Int, "5.0", &plain), Ok(Value::Int(5)));
        assert_eq!(read(ColumnType::Int, "\u{ff0d}\u{ff15}", &plain), Ok(Value::Int(-5)));
        assert!(read(ColumnType::Int, "5.5", &plain).is_err());
        for minus in ["-5", "\u{2212}5", "(5)", "5-"] {
            assert_eq!(read(ColumnType::Int, minus, &plain), Ok(Value::Int(-5)), "{minus}");
        }

        assert_eq!(read(ColumnType::Double, "1.234,5", &comma), Ok(Value::Double(1234.5)));
        assert_eq!(read(ColumnType::Double, "-1\u{a0}234,5", &comma), Ok(Value::Double(-1234.5)));
        assert!(
            read(ColumnType::Double, "21,5", &plain)
                .unwrap_err()
                .to_string()
                .contains("--decimal comma")
        );

        // Without a declared decimal separator, a comma can be ambiguous.
        let point = NumberFormat { decimal: Some(Decimal::Point), ..NumberFormat::default() };
        assert_eq!(read(ColumnType::Double, "1,234", &point), Ok(Value::Double(1234.0)));
        assert!(read(ColumnType::Double, "1,234", &plain).is_err(), "it may be 1.234");
        let column = Column { name: "v".into(), kind: ColumnType::Double, not_null: false };
        for (text, is_ambiguous) in
            [("7,5", true), ("-1.234,5", true), ("1,234.5", false), ("a,b", false)]
        {
            assert_eq!(plain.has_ambiguous_comma(&column, text), is_ambiguous, "{text}");
        }
        assert!(!comma.has_ambiguous_comma(&column, "7,5"));

        assert_eq!(read(ColumnType::Double, "1,234.5", &plain), Ok(Value::Double(1234.5)));
        assert_eq!(read(ColumnType::Int, "1,234", &plain), Ok(Value::Int(1234)));
        for text in ["0,125", "1234,567", "12,34", "1,e10", "1,+23", "1,2e3"] {
            assert!(read(ColumnType::Int, text, &plain).is_err(), "{text}");
        }
        for (text, number) in [("0.125", 0.125), ("1234.567", 1234.567)] {
            assert_eq!(read(ColumnType::Double, text, &comma), Ok(Value::Double(number)));
        }

        let typed = field(ColumnType::Double, "1.234", FieldKind::Number, &comma);
        assert_eq!(typed, Ok(Value::Double(1.234)));
        assert_eq!(read(ColumnType::Double, "1e5", &comma), Ok(Value::Double(1e5)));

        assert!(
            read(ColumnType::Double, "?", &plain).unwrap_err().to_string().contains("--null '?'")
        );
        let marked = NumberFormat { nulls: vec!["?".into()], ..NumberFormat::default() };
        assert_eq!(read(ColumnType::Double, "?", &marked), Ok(Value::Null));
        assert_eq!(read(ColumnType::Double, "", &plain), Ok(Value::Null));
    }

    #[test]
    fn text_stays_text() {
        let comma = NumberFormat { decimal: Some(Decimal::Comma), ..NumberFormat::default() };
        for text in [" a ", " 5 ", "null", "-", "1,5", "192.168.100.200", "3.141"] {
            let kept = Ok(Value::Varchar(text.into()));
            assert_eq!(read(ColumnType::Varchar, text, &comma), kept);
        }
        let exact = |text| field(ColumnType::Varchar, text, FieldKind::Exact, &comma);
        assert_eq!(exact(""), Ok(Value::Varchar("".into())));
        assert_eq!(exact(r"\N"), Ok(Value::Varchar(r"\N".into())));
        for text in ["", r"\N"] {
            assert_eq!(read(ColumnType::Varchar, text, &comma), Ok(Value::Null));
        }
        let marked = NumberFormat { nulls: vec!["NA".into()], ..NumberFormat::default() };
        assert_eq!(read(ColumnType::Varchar, "NA", &marked), Ok(Value::Null));
    }

    #[test]
    fn untyped_values_are_trimmed_and_normalized() {
        let plain = NumberFormat::default();
        for (text, kept) in [("   44", "44"), (" a b ", " a b "), ("", ""), ("1,5", "1,5")] {
            assert_eq!(plain.untyped_value(text, false, false), kept);
        }
        assert_eq!(plain.untyped_value(" 5 ", true, false), " 5 ");
        let comma = NumberFormat { decimal: Some(Decimal::Comma), ..NumberFormat::default() };
        assert_eq!(comma.untyped_value(" 1,5", false, true), "1.5");
        for text in ["a, b.", "192.168.100.200", "10.0.0.1"] {
            assert_eq!(comma.untyped_value(text, false, true), text);
        }
        assert!(
            comma.is_number_lookalike("10.0.0.1") && comma.is_number_lookalike("192.168.100.200")
        );
        assert!(!comma.is_number_lookalike("1.234,5") && !comma.is_number_lookalike("off"));
    }

    #[test]
    fn common_boolean_spellings_are_parsed() {
        let read = |text| read(ColumnType::Bool, text, &NumberFormat::default());
        for (yes, no) in
            [("t", "f"), ("Yes", "No"), ("TRUE", "FALSE"), ("1", "0"), ("WAHR", "FALSCH")]
        {
            assert_eq!((read(yes), read(no)), (Ok(Value::Bool(true)), Ok(Value::Bool(false))));
        }
        let message = read("perhaps").unwrap_err().to_string();
        assert!(message.contains("true and false") && !message.contains("--null"), "{message}");
    }

    #[test]
    fn times_convert_to_each_column_type() {
        let read =
            |kind, ms| time_value(&Column { name: "at".into(), kind, not_null: false }, ms, "then");
        assert_eq!(read(ColumnType::Timestamp, DAY_MS), Ok(Value::Timestamp(DAY_MS)));
        assert_eq!(read(ColumnType::BigInt, DAY_MS), Ok(Value::BigInt(DAY_MS)));
        assert_eq!(read(ColumnType::Date, -DAY_MS), Ok(Value::Date(-1)));
        assert!(
            read(ColumnType::Date, DAY_MS + 1)
                .unwrap_err()
                .to_string()
                .contains("accepts only dates")
        );
        assert!(
            read(ColumnType::Date, i64::MAX / DAY_MS * DAY_MS)
                .unwrap_err()
                .to_string()
                .contains("out of range")
        );
    }
}

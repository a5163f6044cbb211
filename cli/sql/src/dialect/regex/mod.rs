//! Gives regular expressions PostgreSQL's [`syntax`] and results.
//!
//! DataFusion's operators and most of its functions get a translated pattern. `regexp_match` and `regexp_replace` are
//! replaced, because the first omits unmatched groups, and the second has other escapes and skips some empty matches.

mod syntax;

use std::mem;
use std::sync::Arc;

use datafusion::arrow::array::{
    Array as _, ArrayRef, AsArray as _, ListBuilder, StringBuilder, StringViewArray,
};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::{Result, not_impl_err};
use datafusion::functions::regex;
use datafusion::logical_expr::{BinaryExpr, ColumnarValue, Expr, Operator, ScalarUDF, lit};
use regex_automata::meta::Regex;
use regex_automata::util::captures::Captures;
use regex_automata::{Anchored, Input, MatchKind};

use crate::error::SqlError;
use crate::kernel::{Kernel, cast};
use crate::rules::Context;

const INVALID_REGULAR_EXPRESSION: &str = "2201B";

/// Returns the functions that replace DataFusion's.
pub(super) fn functions() -> [Arc<ScalarUDF>; 2] {
    let groups = Kernel::new("regexp_match", regexp_match)
        .returning(DataType::new_list(DataType::Utf8, true));
    let replace = Kernel::new("regexp_replace", regexp_replace).returning(DataType::Utf8);
    [
        groups.nullable().declare(regex::regexp_match().signature().clone()),
        replace.declare(regex::regexp_replace().signature().clone()),
    ]
}

/// Translates the pattern of one of DataFusion's own operators or functions. Its flags become a part of the pattern.
pub(super) fn translate_pattern(expr: &mut Expr, context: &Context) -> Result<()> {
    use Operator::{RegexIMatch, RegexMatch, RegexNotIMatch, RegexNotMatch};
    let (pattern, flags) = match expr {
        Expr::BinaryExpr(BinaryExpr {
            op: RegexMatch | RegexIMatch | RegexNotMatch | RegexNotIMatch,
            right,
            ..
        }) => (right.as_mut(), None),
        Expr::ScalarFunction(call) => match (call.func.name(), &mut call.args[..]) {
            ("regexp_like", [_, pattern, rest @ ..]) => (pattern, rest.first_mut()),
            ("regexp_count", [_, pattern, rest @ ..]) => (pattern, rest.get_mut(1)),
            ("regexp_instr", [_, pattern, rest @ ..]) => (pattern, rest.get_mut(2)),
            _ => return Ok(()),
        },
        _ => return Ok(()),
    };
    if context.type_of(pattern).is_null() {
        return Ok(());
    }

    // DataFusion rejects empty flags, so it gets one that the pattern sets anyway.
    let mut arguments = vec![mem::take(pattern)];
    if let Some(flags) = flags {
        let neutral = datafusion::logical_expr::cast(lit("u"), context.type_of(flags));
        arguments.push(mem::replace(flags, neutral));
    }
    *pattern = Kernel::new("translate_pattern", translate_patterns).call(arguments);
    Ok(())
}

fn translate_patterns(arguments: &[ColumnarValue]) -> Result<ArrayRef> {
    let mut patterns = StringBuilder::new();
    for_each_row(arguments, |row| {
        let translated =
            row.map(|[pattern, flags]| syntax::translate(pattern, flags)).transpose()?;
        patterns.append_option(translated.map(|pattern| pattern.text));
        Ok(())
    })?;
    Ok(Arc::new(patterns.finish()))
}

fn regexp_match(arguments: &[ColumnarValue]) -> Result<ArrayRef> {
    let mut lists = ListBuilder::new(StringBuilder::new());
    let mut latest = None;
    for_each_row(arguments, |row| {
        let Some([text, pattern, flags]) = row else {
            lists.append_null();
            return Ok(());
        };
        if flags.contains('g') {
            return not_impl_err!("regexp_match does not support the flag 'g'; omit it");
        }

        // The group 0 is the entire match, which is the result only if there is no other.
        let found = Matcher::get(&mut latest, pattern, flags)?.find(text, 0)?;
        lists.append_option(found.as_ref().map(|groups| {
            groups
                .iter()
                .skip(usize::from(groups.group_len() > 1))
                .map(|span| Some(&text[span?.range()]))
        }));
        Ok(())
    })?;
    Ok(Arc::new(lists.finish()))
}

fn regexp_replace(arguments: &[ColumnarValue]) -> Result<ArrayRef> {
    let mut results = StringBuilder::new();
    let mut latest = None;
    for_each_row(arguments, |row| {
        let replace = |[text, pattern, replacement, flags]: [&str; 4]| {
            Matcher::get(&mut latest, pattern, flags)?.replace(
                text,
                replacement,
                flags.contains('g'),
            )
        };
        results.append_option(row.map(replace).transpose()?);
        Ok(())
    })?;
    Ok(Arc::new(results.finish()))
}

/// Visits the strings of each row, or `None` if one is null. An omitted argument is empty.
fn for_each_row<const N: usize>(
    arguments: &[ColumnarValue],
    mut visit: impl FnMut(Option<[&str; N]>) -> Result<()>,
) -> Result<()> {
    let mut rows = 1;
    let mut columns: Vec<StringViewArray> = Vec::new();
    for argument in arguments {
        let array = match argument {
            ColumnarValue::Array(array) => {
                rows = array.len();
                array.clone()
            }
            ColumnarValue::Scalar(constant) => constant.to_array()?,
        };
        columns.push(cast(&array, &DataType::Utf8View)?.as_string_view().clone());
    }

    (0..rows).try_for_each(|row| {
        let mut strings = [""; N];
        for (string, column) in strings.iter_mut().zip(&columns) {
            let index = row.min(column.len() - 1);
            if column.is_null(index) {
                return visit(None);
            }
            *string = column.value(index);
        }
        visit(Some(strings))
    })
}

/// A compiled pattern.
struct Matcher {
    pattern: String,
    flags: String,
    /// Finds the first alternative that matches, and its groups.
    first: Regex,
    /// Finds the ends of all matches, of which PostgreSQL chooses the last or the first.
    all: Regex,
    is_greedy: bool,
}

impl Matcher {
    /// Reuses the latest matcher if it can, because the rows of a batch nearly always have the same pattern.
    fn get<'a>(latest: &'a mut Option<Self>, pattern: &str, flags: &str) -> Result<&'a Self> {
        let reusable =
            latest.take().filter(|matcher| matcher.pattern == pattern && matcher.flags == flags);
        Ok(latest.insert(reusable.map_or_else(|| Self::new(pattern, flags), Ok)?))
    }

    fn new(pattern: &str, flags: &str) -> Result<Self> {
        let translated = syntax::translate(pattern, flags)?;
        let compile = |kind| {
            Regex::builder()
                .configure(Regex::config().match_kind(kind))
                .build(&translated.text)
                .map_err(|error| {
                    let cause =
                        error.syntax_error().map_or_else(|| error.to_string(), ToString::to_string);
                    let cause = cause.rsplit("error: ").next().unwrap_or_default().to_owned();
                    SqlError::new(
                        INVALID_REGULAR_EXPRESSION,
                        format!("invalid regular expression '{pattern}': {cause}"),
                    )
                })
        };
        let first = compile(MatchKind::LeftmostFirst)?;
        let all = compile(MatchKind::All)?;
        Ok(Self {
            pattern: pattern.to_owned(),
            flags: flags.to_owned(),
            first,
            all,
            is_greedy: translated.is_greedy,
        })
    }

    /// Returns the groups of the first match at or after an offset.
    fn find(&self, text: &str, offset: usize) -> Result<Option<Captures>> {
        let mut groups = self.first.create_captures();
        self.first.search_captures(&Input::new(text).range(offset..), &mut groups);
        let Some(found) = groups.get_match() else { return Ok(None) };

        let from_start = Input::new(text).range(found.start()..).anchored(Anchored::Yes);
        let preferred = self.all.search_half(&from_start.earliest(!self.is_greedy));
        if preferred.is_some_and(|preferred| preferred.offset() != found.end()) {
            let remedy = if self.is_greedy {
                "a longer one; put the longer alternative first, and use only greedy quantifiers"
            } else {
                "a shorter one; use only lazy quantifiers, or none"
            };
            return not_impl_err!(
                "a regular expression has the match '{}', but PostgreSQL would prefer {remedy}",
                &text[found.range()]
            );
        }
        Ok(Some(groups))
    }

    fn replace(&self, text: &str, replacement: &str, is_global: bool) -> Result<String> {
        let mut result = String::new();
        let mut copied = 0;
        let mut offset = 0;
        while offset <= text.len()
            && let Some(groups) = self.find(text, offset)?
            && let Some(found) = groups.get_match()
        {
            result += &text[copied..found.start()];
            expand(
                replacement,
                |group| groups.get_group(group).map_or("", |span| &text[span.range()]),
                &mut result,
            );
            copied = found.end();
            if !is_global {
                break;
            }

            let next_character = text[copied..].chars().next().map_or(1, char::len_utf8);
            offset = if found.is_empty() { copied + next_character } else { copied };
        }
        Ok(result + &text[copied..])
    }
}

/// Appends a replacement, in which `\1` to `\9` are groups, `\&` is the entire match, and `\\` is a backslash.
fn expand<'a>(mut replacement: &str, group: impl Fn(usize) -> &'a str, result: &mut String) {
    while let Some((literal, escape)) = replacement.split_once('\\') {
        let (meaning, length) = match escape.bytes().next() {
            Some(digit @ b'1'..=b'9') => (group(usize::from(digit - b'0')), 1),
            Some(b'&') => (group(0), 1),
            Some(b'\\') => ("\\", 1),
            _ => ("\\", 0),
        };
        result.extend([literal, meaning]);
        replacement = &escape[length..];
    }
    *result += replacement;
}

//! The constants in `INSERT` and `DELETE`.

use anyhow::{Context as _, Result, bail};
use serde_json::{Number, Value};

use super::tokens::{Cursor, Token};

const EXPECTED: &str = "a number, a string in quotes, TRUE, FALSE or NULL";

/// Parses a constant. The client converts it to the type of its column, and rejects any loss.
pub(super) fn parse(cursor: &mut Cursor<'_>) -> Result<Value> {
    if cursor.keywords("null") {
        Ok(Value::Null)
    } else if cursor.keywords("true") {
        Ok(Value::Bool(true))
    } else if cursor.keywords("false") {
        Ok(Value::Bool(false))
    } else if matches!(cursor.0.first(), Some(Token::String(_))) {
        cursor.text(EXPECTED).map(Value::String)
    } else {
        number(&number_text(cursor)?).map(Value::Number)
    }
}

/// Joins the tokens of a number: `-1.5e-3` is `-`, `1`, `.`, `5e`, `-`, `3`.
fn number_text(cursor: &mut Cursor<'_>) -> Result<String> {
    let mut text = sign(cursor).to_owned();
    let integer = digits(cursor);
    text += integer;

    if cursor.symbol('.') {
        text.extend([".", digits(cursor)]);
    } else if integer.is_empty() {
        return Err(cursor.error(EXPECTED));
    }

    if text.ends_with(['e', 'E']) {
        text.extend([sign(cursor), digits(cursor)]);
    }
    Ok(text)
}

fn sign(cursor: &mut Cursor<'_>) -> &'static str {
    if cursor.symbol('-') {
        return "-";
    }
    cursor.symbol('+');
    ""
}

/// Consumes a word that starts with a digit, if one comes next.
fn digits<'a>(cursor: &mut Cursor<'a>) -> &'a str {
    match cursor.0 {
        [Token::Word(word), rest @ ..] if word.starts_with(|c: char| c.is_ascii_digit()) => {
            cursor.0 = rest;
            word
        }
        _ => "",
    }
}

/// Reads a number, which may have OpenMLDB's suffix `L` for a `bigint` or `F` for a `float`.
fn number(text: &str) -> Result<Number> {
    let integer = text.strip_suffix(['l', 'L']).unwrap_or(text);
    if integer.trim_start_matches('-').bytes().all(|byte| byte.is_ascii_digit()) {
        let Ok(integer) = integer.parse::<i64>() else {
            bail!("an integer does not fit 64 bits: add .0 to it for a double")
        };
        return Ok(integer.into());
    }

    let real = text.strip_suffix(['f', 'F']).unwrap_or(text);
    let number = real.parse().ok().and_then(Number::from_f64);
    number.with_context(|| format!("invalid number '{}'", crate::print::quoted(text, 60)))
}

//! Parses SQL-like predicates such as `celsius > 20 and (room in ('hall', 'attic') or note is null)`.

use chrono::DateTime;
use stela_types::code::Refusal;
use stela_types::row::Value;
use stela_types::schema::{Column, ColumnType};
use stela_types::time_unit;

use super::condition::{ColumnPredicate, Comparison, Condition, size_error};
use super::invalid_parameter;

/// The maximum nesting depth of parentheses.
const MAX_DEPTH: usize = 32;
/// A predicate within the other limits has fewer tokens. Tokens take many times the memory of their text.
const MAX_TOKENS: usize = 40_000;

#[derive(Clone, PartialEq, Debug)]
enum Token {
    /// A name, a keyword or a number.
    Word(String),
    /// A name in double quotes.
    Name(String),
    /// A string literal in single quotes.
    Text(String),
    /// An operator, a parenthesis or a comma.
    Symbol(&'static str),
}

/// Longer symbols come first, so that they match before their prefixes.
const SYMBOLS: [&str; 12] = ["<=", ">=", "!=", "<>", "==", "<", ">", "=", "(", ")", ",", ";"];

/// Returns whether a character cannot be part of an unquoted name, keyword or number.
pub(crate) fn ends_word(character: char) -> bool {
    character.is_whitespace() || "<>=!(),;'\"".contains(character)
}

fn tokenize(text: &str) -> Result<Vec<Token>, Refusal> {
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while let Some(first) = rest.chars().next() {
        if tokens.len() == MAX_TOKENS {
            return Err(size_error());
        }

        if let Some(symbol) = SYMBOLS.into_iter().find(|symbol| rest.starts_with(symbol)) {
            tokens.push(Token::Symbol(symbol));
            rest = &rest[symbol.len()..];
        } else if matches!(first, '\'' | '"') {
            let (quoted, after) = split_quoted(&rest[1..], first).ok_or_else(|| {
                invalid_parameter(format!("the condition has an open quote before {}", &rest[1..]))
            })?;
            tokens.push(if first == '"' { Token::Name(quoted) } else { Token::Text(quoted) });
            rest = after;
        } else {
            // A single `!` is a word of its own.
            let len = rest.find(ends_word).unwrap_or(rest.len()).max(first.len_utf8());
            tokens.push(Token::Word(rest[..len].into()));
            rest = &rest[len..];
        }
        rest = rest.trim_start();
    }
    Ok(tokens)
}

/// Splits `text` at the closing quote into the unescaped contents and the remainder. A doubled quote is an escaped
/// quote.
fn split_quoted(text: &str, quote: char) -> Option<(String, &str)> {
    let mut contents = String::new();
    let mut rest = text;
    loop {
        let (before, after) = rest.split_once(quote)?;
        contents.push_str(before);

        match after.strip_prefix(quote) {
            Some(after_escape) => {
                contents.push(quote);
                rest = after_escape;
            }
            None => return Some((contents, after)),
        }
    }
}

/// A recursive descent parser. `not` binds most tightly, then `and`, then `or`.
struct Parser<'a> {
    columns: &'a [Column],
    tokens: std::iter::Peekable<std::vec::IntoIter<Token>>,
    depth: usize,
}

impl Condition {
    /// Parses a predicate on rows with these columns.
    ///
    /// # Errors
    /// The text has a syntax error, an unknown column, or a value of the wrong type.
    pub fn parse(text: &str, columns: &[Column]) -> Result<Self, Refusal> {
        let tokens = tokenize(text)?.into_iter().peekable();
        let mut parser = Parser { columns, tokens, depth: 0 };
        let condition = parser.parse_or()?;

        match parser.tokens.next() {
            None => Ok(condition),
            Some(token) => Err(invalid_parameter(format!(
                "{} must follow 'and' or 'or'",
                describe_token(&token)
            ))),
        }
    }

    /// Parses several predicates and combines them with `and`. Returns `None` if there are none.
    ///
    /// # Errors
    /// See [`parse`](Self::parse).
    pub fn parse_all(texts: &[String], columns: &[Column]) -> Result<Option<Self>, Refusal> {
        let conditions = texts.iter().map(|text| Self::parse(text, columns));
        let mut conditions = conditions.collect::<Result<Vec<_>, _>>()?;
        Ok(if conditions.len() > 1 { Some(Self::All(conditions)) } else { conditions.pop() })
    }
}

fn describe_token(token: &Token) -> String {
    match token {
        Token::Word(word) => format!("'{word}'"),
        Token::Name(name) => format!("\"{name}\""),
        Token::Text(text) => format!("the text '{text}'"),
        Token::Symbol(sign) => format!("'{sign}'"),
    }
}

impl Parser<'_> {
    /// Consumes the next token if it is this keyword.
    fn accept_keyword(&mut self, keyword: &str) -> bool {
        let is_keyword = |token: &Token| matches!(token, Token::Word(word) if word.eq_ignore_ascii_case(keyword));
        self.tokens.next_if(is_keyword).is_some()
    }

    fn accept_symbol(&mut self, sign: &'static str) -> bool {
        self.tokens.next_if_eq(&Token::Symbol(sign)).is_some()
    }

    fn parse_or(&mut self) -> Result<Condition, Refusal> {
        let mut operands = vec![self.parse_and()?];
        while self.accept_keyword("or") {
            operands.push(self.parse_and()?);
        }
        Ok(if operands.len() == 1 { operands.remove(0) } else { Condition::Any(operands) })
    }

    fn parse_and(&mut self) -> Result<Condition, Refusal> {
        let mut operands = vec![self.parse_not()?];
        while self.accept_keyword("and") {
            operands.push(self.parse_not()?);
        }
        Ok(if operands.len() == 1 { operands.remove(0) } else { Condition::All(operands) })
    }

    fn parse_not(&mut self) -> Result<Condition, Refusal> {
        // A column that is named `not` takes precedence.
        let is_keyword = |token: &Token| {
            let Token::Word(word) = token else { return false };
            word.eq_ignore_ascii_case("not")
                && self.columns.iter().all(|column| column.name != *word)
        };

        let mut is_negated = false;
        while self.tokens.next_if(is_keyword).is_some() {
            is_negated = !is_negated;
        }

        let operand = self.parse_primary()?;
        Ok(if is_negated { operand.negated() } else { operand })
    }

    fn parse_primary(&mut self) -> Result<Condition, Refusal> {
        if self.accept_symbol("(") {
            return self.parse_parenthesized();
        }

        let name = match self.tokens.next() {
            Some(Token::Word(name) | Token::Name(name)) => name,
            Some(token) => {
                return Err(invalid_parameter(format!(
                    "{} is where a column must be",
                    describe_token(&token)
                )));
            }
            None => {
                return Err(invalid_parameter("a column is missing at the end of the condition"));
            }
        };
        let index = column_number(&name, self.columns)?;
        let column = &self.columns[index];

        let is_negated = self.accept_keyword("not");
        let condition = if self.accept_keyword("between") {
            self.parse_range(index)?
        } else if self.accept_keyword("in") {
            Condition::Column(index, self.parse_list(column)?)
        } else if self.accept_keyword("like") {
            Condition::Column(index, self.parse_like_pattern(column)?)
        } else if is_negated {
            return Err(missing_operator(column));
        } else {
            Condition::Column(index, self.parse_comparison(column)?)
        };
        Ok(if is_negated { condition.negated() } else { condition })
    }

    /// Parses a predicate after its opening parenthesis.
    fn parse_parenthesized(&mut self) -> Result<Condition, Refusal> {
        // The parser is recursive, so the limit protects the stack.
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(invalid_parameter(format!("more than {MAX_DEPTH} parentheses are nested")));
        }
        let condition = self.parse_or()?;
        self.depth -= 1;

        if !self.accept_symbol(")") {
            return Err(invalid_parameter("a ')' is missing"));
        }
        Ok(condition)
    }

    /// Parses the bounds after `between`, which are both inclusive.
    fn parse_range(&mut self, index: usize) -> Result<Condition, Refusal> {
        let column = &self.columns[index];
        let low = ColumnPredicate::Is(Comparison::GreaterOrEqual, self.parse_value(column)?);
        if !self.accept_keyword("and") {
            return Err(invalid_parameter(format!(
                "'and' is missing: write '{} between 1 and 5'",
                column.name
            )));
        }

        let high = ColumnPredicate::Is(Comparison::LessOrEqual, self.parse_value(column)?);
        Ok(Condition::All(vec![Condition::Column(index, low), Condition::Column(index, high)]))
    }

    fn parse_comparison(&mut self, column: &Column) -> Result<ColumnPredicate, Refusal> {
        if self.accept_keyword("is") {
            let is_positive = !self.accept_keyword("not");
            return if self.accept_keyword("null") {
                Ok(ColumnPredicate::Null(is_positive))
            } else {
                Err(invalid_parameter(format!("'null' must follow '{} is'", column.name)))
            };
        }

        let comparison = match self.tokens.next() {
            Some(Token::Symbol("=" | "==")) => Comparison::Equal,
            Some(Token::Symbol("!=" | "<>")) => Comparison::Unequal,
            Some(Token::Symbol("<")) => Comparison::Less,
            Some(Token::Symbol("<=")) => Comparison::LessOrEqual,
            Some(Token::Symbol(">")) => Comparison::Greater,
            Some(Token::Symbol(">=")) => Comparison::GreaterOrEqual,
            _ => return Err(missing_operator(column)),
        };
        Ok(ColumnPredicate::Is(comparison, self.parse_value(column)?))
    }

    fn parse_list(&mut self, column: &Column) -> Result<ColumnPredicate, Refusal> {
        let mut values = Vec::new();
        if !self.accept_symbol("(") {
            return Err(invalid_parameter(format!(
                "a list such as (1, 2) must follow '{} in'",
                column.name
            )));
        }

        loop {
            values.push(self.parse_value(column)?);
            if self.accept_symbol(")") {
                return Ok(ColumnPredicate::one_of(true, values));
            }
            if !self.accept_symbol(",") {
                return Err(invalid_parameter("a ',' or a ')' is missing in a list"));
            }
        }
    }

    fn parse_like_pattern(&mut self, column: &Column) -> Result<ColumnPredicate, Refusal> {
        let text = match self.tokens.next() {
            Some(Token::Text(text)) if column.kind == ColumnType::Varchar => text,
            _ => {
                return Err(invalid_parameter(format!(
                    "'like' compares a text column with a text in quotes, as in {} like 'ab%'",
                    column.name
                )));
            }
        };

        like_prefix(&text).map(ColumnPredicate::Begins).ok_or_else(|| {
            invalid_parameter(format!(
                r"'{text}': a pattern must have a single %, at its end; write \_, \% and \\ for these characters"
            ))
        })
    }

    fn parse_value(&mut self, column: &Column) -> Result<Value, Refusal> {
        let is_text = column.kind == ColumnType::Varchar;
        let text = match self.tokens.next() {
            Some(Token::Text(text)) => text,
            Some(Token::Word(word)) if word.eq_ignore_ascii_case("null") => {
                let name = &column.name;
                return Err(invalid_parameter(format!(
                    "nothing compares with null: write '{name} is null'"
                )));
            }
            Some(Token::Word(word)) if word == "?" => {
                return Err(invalid_parameter(format!(
                    "no value is bound to the ? after column {}",
                    column.name
                )));
            }
            Some(Token::Word(word)) if !is_text => word,
            Some(Token::Word(word) | Token::Name(word)) => {
                return Err(invalid_parameter(format!("a text is in single quotes: '{word}'")));
            }
            _ => {
                return Err(invalid_parameter(format!(
                    "a value for column {} is missing",
                    column.name
                )));
            }
        };

        parse_literal(text, column)
    }
}

fn missing_operator(column: &Column) -> Refusal {
    let operators = "=, !=, <, <=, >, >=, in, not in, like, is null or is not null";
    invalid_parameter(format!(
        "column {} must be followed by {operators}, or by between",
        column.name
    ))
}

/// Converts a literal to the type of a column.
pub(crate) fn parse_literal(text: String, column: &Column) -> Result<Value, Refusal> {
    match column.kind {
        ColumnType::Varchar => Ok(Value::Varchar(text)),
        ColumnType::Timestamp => parse_timestamp(&text).map(Value::Timestamp),
        _ => match Value::parse(&text, column)
            .map_err(|error| invalid_parameter(error.to_string()))?
        {
            Value::Null => Err(invalid_parameter("nothing compares with null")),
            value => Ok(value),
        },
    }
}

/// Parses the value of a timestamp column into ms since 1970.
fn parse_timestamp(text: &str) -> Result<i64, Refusal> {
    let reject = |reason: &str| {
        invalid_parameter(format!(
            "'{text}' {reason}: write '2026-12-24T18:00:00Z', or ms since 1970"
        ))
    };

    if let Ok(time) = DateTime::parse_from_rfc3339(text) {
        let is_whole_ms = time.timestamp_subsec_nanos().is_multiple_of(1_000_000);
        return if is_whole_ms {
            Ok(time.timestamp_millis())
        } else {
            Err(reject("has a fraction of a ms"))
        };
    }

    let ms: i64 = text.parse().map_err(|_| reject("is not a valid time"))?;
    if let Some(unit) = u64::try_from(ms).ok().and_then(time_unit::of_bound) {
        return Err(reject(&format!("seems to be in {unit}")));
    }
    Ok(ms)
}

/// Returns the literal prefix of a `like` pattern, or `None` if the pattern is not a simple prefix match.
fn like_prefix(pattern: &str) -> Option<String> {
    let mut prefix = String::new();
    let mut rest = pattern.strip_suffix('%')?.chars();
    while let Some(next) = rest.next() {
        prefix.push(match next {
            '%' | '_' => return None,
            '\\' => rest.next().filter(|escaped| matches!(escaped, '%' | '_' | '\\'))?,
            other => other,
        });
    }
    Some(prefix)
}

/// Returns the index of the column with this name.
pub(crate) fn column_number(name: &str, columns: &[Column]) -> Result<usize, Refusal> {
    columns.iter().position(|column| column.name == name).ok_or_else(|| {
        let names: Vec<&str> = columns.iter().map(|column| column.name.as_str()).collect();
        invalid_parameter(match names.len() {
            0 => format!("there is no column '{name}', as the table has no schema"),
            _ => format!("there is no column '{name}': the table has {}", names.join(", ")),
        })
    })
}

#[cfg(test)]
mod tests {
    use stela_types::row::Field;

    use super::*;

    fn columns() -> Vec<Column> {
        let column = |name: &str, kind| Column { name: name.into(), kind, not_null: false };
        vec![
            column("n", ColumnType::Int),
            column("x", ColumnType::Double),
            column("room", ColumnType::Varchar),
            column("odd>name", ColumnType::Bool),
            column("day", ColumnType::Date),
        ]
    }

    #[test]
    fn conditions_hold_as_in_sql() {
        let day = Value::parse("2026-02-03", &columns()[4]).unwrap();
        let rows = [
            [
                Field::Whole(7),
                Field::Real(2.5),
                Field::Text("hall"),
                Field::Bool(true),
                (&day).into(),
            ],
            [Field::Null, Field::Real(f64::NAN), Field::Text("it's"), Field::Null, Field::Null],
        ];
        for (text, expected) in [
            ("n = 7", [true, false]),
            ("n != 7", [false, false]),
            ("n <> 8 AND x<3", [true, false]),
            ("x > 1e300", [false, true]),
            ("x = nan", [false, true]),
            ("n is null or n = 7", [true, true]),
            ("n is not null", [true, false]),
            ("n in (9, 7, 1)", [true, false]),
            ("n not in (9, 1)", [true, false]),
            ("room in ('it''s')", [false, true]),
            ("room like 'ha%'", [true, false]),
            (r"room like 'h\_%'", [false, false]),
            ("room like '%'", [true, true]),
            ("\"odd>name\" = true", [true, false]),
            ("day >= '2026-02-03' and day < 2026-02-04", [true, false]),
            ("n between 7 and 7 and x < 3", [true, false]),
            ("n not between 8 and 9", [true, false]),
            ("not n between 1 and 9", [false, false]),
            ("not (n = 8 or x > 3)", [true, false]),
            ("not (n = 8 and x < 3)", [true, true]),
            ("not not n is null", [false, true]),
            ("not n = 7 or x = nan", [false, true]),
            ("room not like 'ha%'", [false, true]),
            ("room not like 'h%' and not room like 'j%'", [false, true]),
            ("room not like '%'", [false, false]),
            // `and` has higher precedence than `or`.
            ("n = 7 or n = 8 and x > 100", [true, false]),
            ("(n = 7 or n = 8) and x > 100", [false, false]),
        ] {
            let condition = Condition::parse(text, &columns()).unwrap();
            assert_eq!(rows.each_ref().map(|row| condition.holds(row)), expected, "{text}");
        }
    }

    #[test]
    fn errors_describe_the_problem() {
        let deep = "(".repeat(MAX_DEPTH + 1);
        for (text, expected) in [
            ("", "a column is missing"),
            ("m = 1", "no column 'm': the table has n, x, room, odd>name, day"),
            ("n", "column n must be followed by =, !="),
            ("n not = 1", "column n must be followed by"),
            ("n = ", "a value for column n is missing"),
            ("n = null", "write 'n is null'"),
            ("n = 1.5", "'1.5' is not a Int"),
            ("n = 1 2", "'2' must follow 'and' or 'or'"),
            ("n = 1 and", "a column is missing"),
            ("(n = 1", "a ')' is missing"),
            ("n in 1", "a list such as (1, 2) must follow"),
            ("n in (1 2)", "a ',' or a ')' is missing"),
            ("room = hall", "a text is in single quotes: 'hall'"),
            ("room = 'hall", "an open quote before hall"),
            ("room like '%all'", "a single %, at its end"),
            ("room like 'h_%'", r"write \_"),
            ("n like '7%'", "'like' compares a text column"),
            ("n between 1 or 2", "'and' is missing"),
            ("room = ?", "no value is bound to the ?"),
            ("not", "a column is missing"),
            ("n ! 7", "column n must be followed by"),
            (&deep, "more than 32 parentheses"),
        ] {
            let refusal = Condition::parse(text, &columns()).unwrap_err();
            assert!(refusal.text.contains(expected), "{text}: {}", refusal.text);
        }
        assert!(Condition::parse("x = 1", &[]).unwrap_err().text.contains("has no schema"));
    }

    #[test]
    fn a_long_condition_is_rejected_before_it_is_parsed() {
        let refusal = Condition::parse(&"(".repeat(MAX_TOKENS + 1), &columns()).unwrap_err();
        assert_eq!(refusal, size_error());

        let list = vec!["1"; 100].join(", ");
        let nested =
            format!("{}x not in ({list}){}", "not (".repeat(MAX_DEPTH), ")".repeat(MAX_DEPTH));
        let longest = vec![nested; 100].join(" or ");
        let columns = [Column { name: "x".into(), kind: ColumnType::Int, not_null: false }];
        Condition::parse(&longest, &columns).unwrap().checked_columns().unwrap();
    }
}

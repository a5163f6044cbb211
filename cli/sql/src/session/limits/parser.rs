//! Parses PostgreSQL's syntax with bounded time, memory and stack.

use std::any::TypeId;
use std::cell::Cell;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use datafusion::sql::sqlparser::ast::{Expr, Statement, UnaryOperator, visit_expressions};
use datafusion::sql::sqlparser::dialect::{Dialect, PostgreSqlDialect, Precedence};
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::parser::{Parser, ParserError};
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan, Tokenizer};

use super::budget::Budget;
use super::complexity::{check_limit, read_only_error};
use crate::as_of;
use crate::error::{SqlError, sqlstate};

/// The maximum length of the SQL text in one message.
const MAX_STATEMENT_BYTES: usize = 1 << 20;

const MAX_TOKENS: usize = 100_000;
/// The parser's own limit ignores chains such as `a + a + ...`, but each of their links needs an operator.
const MAX_OPERATORS: usize = 10_000;
const MAX_COPY_OPTION_TOKENS: usize = 50;
const MAX_ARRAY_DIMENSIONS: usize = 6;
const MAX_RECURSION: usize = 100;
/// Some recursions, such as `INTERVAL INTERVAL ...`, bypass the parser's own limit.
const MAX_STACK_BYTES: usize = 32 << 20;
const MAX_STEPS_PER_TOKEN: usize = 1000;
const STEPS_PER_COPIED_EXPRESSION: usize = 100;
const STEPS_PER_CHECK: usize = 1024;

/// The first words of statements that write. Many of them have forms that the parser does not know.
const WRITE_COMMANDS: &str = "ALTER ANALYZE CLUSTER COMMENT CREATE DELETE DROP GRANT IMPORT INSERT LOAD MERGE REFRESH \
                              REINDEX REVOKE TRUNCATE UPDATE VACUUM";

/// Parses statements that are separated by semicolons. If one of them is a write, all are rejected.
pub fn parse(sql: &str, budget: &Arc<Budget>) -> Result<Vec<Statement>, SqlError> {
    if sql.len() > MAX_STATEMENT_BYTES {
        let message = format!(
            "the statement has {} bytes, more than {MAX_STATEMENT_BYTES}; shorten it",
            sql.len()
        );
        return Err(SqlError::new(sqlstate::PROGRAM_LIMIT_EXCEEDED, message));
    }

    // Every byte can be a token.
    let _memory = budget.reserve_statement(sql.len() * size_of::<TokenWithSpan>())?;
    let mut tokens = Tokenizer::new(&PostgreSqlDialect {}, sql)
        .tokenize_with_location()
        .map_err(ParserError::from)?;
    tokens.dedup_by(|next, previous| is_space(&next.token) && is_space(&previous.token));
    let tokens = correct_tokens(tokens);
    check_tokens(&tokens)?;
    let tokens = as_of::translate_tokens(&tokens);

    let steps_left = Cell::new((tokens.len() + 1) * MAX_STEPS_PER_TOKEN);
    let dialect =
        MeteredDialect { steps_left, stack_start: stack_position(), budget: budget.clone() };
    let mut parser = Parser::new(&dialect)
        .with_recursion_limit(MAX_RECURSION)
        .with_tokens_with_locations(tokens);
    match catch_unwind(AssertUnwindSafe(|| parser.parse_statements())) {
        Ok(statements) => Ok(statements?),
        Err(payload) => {
            Err(*payload.downcast::<SqlError>().unwrap_or_else(|panic| resume_unwind(panic)))
        }
    }
}

/// Replaces the tokens that the parser would misread.
fn correct_tokens(tokens: Vec<TokenWithSpan>) -> Vec<TokenWithSpan> {
    let mut corrected = Vec::with_capacity(tokens.len());
    for TokenWithSpan { mut token, span } in tokens {
        // Only JSON functions need this keyword, with which `sum(CASE value WHEN ...)` would be a named argument.
        if let Token::Word(word) = &mut token
            && word.keyword == Keyword::VALUE
        {
            word.keyword = Keyword::NoKeyword;
        }

        if let Some(truth) = header_value(&corrected, &token) {
            token = Token::make_keyword(truth);
        }

        // The parser needs the characters in `trim(BOTH FROM s)`.
        if is_keyword(&token, Keyword::FROM) && follows_trim_side(&corrected) {
            corrected
                .push(TokenWithSpan { token: Token::SingleQuotedString(" ".to_owned()), span });
        }

        match split_sign(&token) {
            Some(parts) => corrected.extend(parts.map(|token| TokenWithSpan { token, span })),
            None => corrected.push(TokenWithSpan { token, span }),
        }
    }
    corrected
}

/// Translates the value in `COPY ... TO STDOUT (HEADER off)`, for which the parser knows only `TRUE` and `FALSE`.
fn header_value(earlier: &[TokenWithSpan], token: &Token) -> Option<&'static str> {
    let mut earlier = earlier.iter().rev().filter(|token| !is_space(&token.token));
    if !earlier.next().is_some_and(|previous| is_keyword(&previous.token, Keyword::HEADER)) {
        return None;
    }

    let mut options =
        earlier.take(MAX_COPY_OPTION_TOKENS).take_while(|token| token.token != Token::SemiColon);
    options.find(|token| is_keyword(&token.token, Keyword::STDOUT))?;
    match token.to_string().trim_matches('\'').to_ascii_lowercase().as_str() {
        "on" | "true" | "1" => Some("TRUE"),
        "off" | "false" | "0" => Some("FALSE"),
        _ => None,
    }
}

fn follows_trim_side(earlier: &[TokenWithSpan]) -> bool {
    let mut earlier =
        earlier.iter().rev().map(|token| &token.token).filter(|token| !is_space(token));
    let (Some(Token::Word(side)), Some(Token::LParen)) = (earlier.next(), earlier.next()) else {
        return false;
    };
    matches!(side.keyword, Keyword::BOTH | Keyword::LEADING | Keyword::TRAILING)
}

fn is_keyword(token: &Token, keyword: Keyword) -> bool {
    matches!(token, Token::Word(word) if word.keyword == keyword)
}

/// Separates the comparison and the sign in `x>-1`, which the tokenizer takes for one operator.
fn split_sign(token: &Token) -> Option<[Token; 2]> {
    let Token::CustomBinaryOperator(text) = token else { return None };
    let comparison = match text.strip_suffix(['+', '-'])? {
        "<" => Token::Lt,
        "<=" => Token::LtEq,
        "<>" => Token::Neq,
        ">" => Token::Gt,
        ">=" => Token::GtEq,
        _ => return None,
    };
    Some([comparison, if text.ends_with('-') { Token::Minus } else { Token::Plus }])
}

fn stack_position() -> usize {
    let local = 0_u8;
    (&raw const local).addr()
}

fn is_space(token: &Token) -> bool {
    matches!(token, Token::Whitespace(_))
}

fn is_operator(token: &Token) -> bool {
    match token {
        Token::Word(word) => word.keyword != Keyword::NoKeyword,
        Token::Number(..) | Token::SingleQuotedString(_) | Token::Placeholder(_) => false,
        _ => !matches!(token, Token::Comma | Token::LParen | Token::RParen),
    }
}

fn check_tokens(tokens: &[TokenWithSpan]) -> Result<(), SqlError> {
    let tokens: Vec<_> =
        tokens.iter().map(|token| &token.token).filter(|token| !is_space(token)).collect();
    for statement in tokens.split(|token| **token == Token::SemiColon) {
        let Some(Token::Word(word)) = statement.first() else { continue };
        let command = word.value.to_ascii_uppercase();
        if WRITE_COMMANDS.split(' ').any(|write| write == command) {
            return Err(read_only_error(&command));
        }
    }

    // The parser would take the operator ISNULL, or the continuation of a string, for a column alias.
    for pair in tokens.windows(2) {
        let message = match pair {
            [Token::SingleQuotedString(_), Token::SingleQuotedString(_)] => {
                "adjacent strings are not supported; join them with ||"
            }
            [previous, Token::Word(word)]
                if word.quote_style.is_none()
                    && word.value.eq_ignore_ascii_case("isnull")
                    && !previous.to_string().eq_ignore_ascii_case("as") =>
            {
                "ISNULL is not supported; write IS NULL, or quote the name"
            }
            _ => continue,
        };
        return Err(SqlError::new(sqlstate::FEATURE_NOT_SUPPORTED, message));
    }

    check_limit("tokens", tokens.len(), MAX_TOKENS)?;
    check_limit(
        "keywords and operators",
        tokens.iter().filter(|token| is_operator(token)).count(),
        MAX_OPERATORS,
    )?;
    for brackets in tokens
        .split(|token| !matches!(token, Token::LBracket | Token::RBracket | Token::Number(..)))
    {
        let dimensions = brackets.iter().filter(|token| matches!(token, Token::LBracket)).count();
        check_limit("array dimensions", dimensions, MAX_ARRAY_DIMENSIONS)?;
    }
    Ok(())
}

/// PostgreSQL's dialect, which counts how often the parser consults it, and corrects two precedences.
///
/// The parser backtracks, so an error inside nested casts or subqueries takes exponential time. Returning an error
/// would only cause more backtracking, so the dialect stops the parser by unwinding.
#[derive(Debug)]
struct MeteredDialect {
    steps_left: Cell<usize>,
    stack_start: usize,
    budget: Arc<Budget>,
}

impl MeteredDialect {
    fn step(&self) -> PostgreSqlDialect {
        let has_stack = self.stack_start.abs_diff(stack_position()) <= MAX_STACK_BYTES;
        let Some(steps_left) = self.steps_left.get().checked_sub(1).filter(|_| has_stack) else {
            let message =
                "the statement is too complex to parse; check its syntax, or nest it less deeply";
            resume_unwind(Box::new(SqlError::new(sqlstate::STATEMENT_TOO_COMPLEX, message)));
        };
        self.steps_left.set(steps_left);

        if steps_left.is_multiple_of(STEPS_PER_CHECK)
            && let Err(error) = self.budget.check()
        {
            resume_unwind(Box::new(error));
        }
        PostgreSqlDialect {}
    }
}

macro_rules! delegate {
    ($($method:ident($($argument:ident: $type:ty)?) -> $result:ty;)*) => {
        $(fn $method(&self $(, $argument: $type)?) -> $result { self.step().$method($($argument)?) })*
    };
}

// These are the methods that PostgreSQL's dialect overrides for parsing queries. The exception is
// `supports_named_fn_args_with_expr_name`, with which each level of nested calls is parsed twice.
impl Dialect for MeteredDialect {
    delegate! {
        dialect() -> TypeId;
        is_identifier_start(character: char) -> bool;
        is_identifier_part(character: char) -> bool;
        is_reserved_for_identifier(keyword: Keyword) -> bool;
        get_next_precedence(parser: &Parser) -> Option<Result<u8, ParserError>>;
        prec_value(precedence: Precedence) -> u8;
        allow_extract_custom() -> bool;
        allow_extract_single_quotes() -> bool;
        supports_array_typedef_with_brackets() -> bool;
        supports_bitwise_shift_operators() -> bool;
        supports_comma_separated_trim() -> bool;
        supports_empty_projections() -> bool;
        supports_explain_with_utility_options() -> bool;
        supports_factorial_operator() -> bool;
        supports_filter_during_aggregation() -> bool;
        supports_geometric_types() -> bool;
        supports_group_by_expr() -> bool;
        supports_interval_options() -> bool;
        supports_listen_notify() -> bool;
        supports_notnull_operator() -> bool;
        supports_select_wildcard_with_alias() -> bool;
        supports_set_names() -> bool;
    }

    /// Parses `-2 ^ 2` as `(-2) ^ 2`.
    fn parse_prefix(&self, parser: &mut Parser) -> Option<Result<Expr, ParserError>> {
        parser.consume_token(&Token::Minus).then(|| {
            let operand = parser.parse_subexpr(self.prec_value(Precedence::Caret))?;
            Ok(Expr::UnaryOp { op: UnaryOperator::Minus, expr: Box::new(operand) })
        })
    }

    /// Ends the right operand of `IS DISTINCT FROM` before `AND` and `OR`.
    fn parse_infix(
        &self,
        parser: &mut Parser,
        left: &Expr,
        precedence: u8,
    ) -> Option<Result<Expr, ParserError>> {
        use Keyword::{DISTINCT, FROM, IS, NOT};

        let operator = if parser.parse_keywords(&[IS, DISTINCT, FROM]) {
            Expr::IsDistinctFrom
        } else if parser.parse_keywords(&[IS, NOT, DISTINCT, FROM]) {
            Expr::IsNotDistinctFrom
        } else {
            return None;
        };

        // The left operand is borrowed, so it must be copied. Unmetered, a chain would take quadratic time.
        let _: ControlFlow<()> = visit_expressions(left, |_| {
            for _ in 0..STEPS_PER_COPIED_EXPRESSION {
                self.step();
            }
            ControlFlow::Continue(())
        });
        let right = parser.parse_subexpr(precedence);
        Some(right.map(|right| operator(Box::new(left.clone()), Box::new(right))))
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::super::complexity::check_syntax;
    use super::super::host::FixedHost;
    use super::*;

    const SAMPLES: [&str; 6] = [
        "SELECT count ( * ) FILTER ( WHERE a NOTNULL ) , a << 2 , $1 :: int [ ] FROM t GROUP BY CUBE ( a , b )",
        "WITH c AS ( SELECT FROM t ) SELECT extract ( 'epoch' FROM a ) , trim ( a , 'é' ) FROM c UNION VALUES ( 1 )",
        "EXPLAIN ( VERBOSE ) SELECT CASE WHEN a = ANY ( b ) THEN interval '1' day END || E'\\n' COLLATE \"C\"",
        "SELECT sum ( a ) OVER ( ORDER BY b ) /* comment */ FROM t JOIN u USING ( a ) LIMIT 1",
        "BEGIN ; DECLARE c CURSOR FOR SELECT 1 ; FETCH 1 FROM c",
        "SET TIME ZONE - 3 ; SET NAMES 'utf8' ; UNLISTEN *",
    ];

    #[test]
    fn mutated_statements_parse_as_without_metering() {
        let budget = Arc::new(Budget::new(Arc::new(FixedHost(0)), 1 << 20));
        let vocabulary: Vec<_> = SAMPLES.iter().flat_map(|sample| sample.split(' ')).collect();
        let mut random = StdRng::seed_from_u64(1);

        for sample in SAMPLES {
            parse(sample, &budget).unwrap();
            for _ in 0..1000 {
                let mut words: Vec<_> = sample.split(' ').collect();
                for _ in 0..random.random_range(0..3) {
                    let start = random.random_range(0..words.len());
                    let end = random.random_range(start..=start + 1);
                    words
                        .splice(start..end, [vocabulary[random.random_range(0..vocabulary.len())]]);
                }

                let sql = words.join(" ");
                if sql.contains("' '") {
                    continue;
                }

                let parsed = parse(&sql, &budget).ok();
                assert_eq!(parsed, Parser::parse_sql(&PostgreSqlDialect {}, &sql).ok(), "{sql}");
                assert!(
                    parsed.iter().flatten().all(|statement| check_syntax(statement).is_ok()),
                    "{sql}"
                );
            }
        }
    }
}

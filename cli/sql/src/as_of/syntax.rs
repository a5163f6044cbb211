//! Translates the spellings of an as-of join into the only one that the parser knows, which is Snowflake's.
//!
//! ```text
//! a ASOF JOIN b ON c              a ASOF JOIN b MATCH_CONDITION ((INNER, NULL)) ON c
//! a ASOF LEFT JOIN b ON c         a ASOF JOIN b MATCH_CONDITION ((LEFT, NULL)) ON c
//! a LAST JOIN b ORDER BY t ON c   a ASOF JOIN b MATCH_CONDITION ((LAST, t)) ON c
//! ```
//!
//! The first element is a string with a zero byte, which no statement can contain.

use datafusion::sql::sqlparser::ast::{
    Expr, Join, JoinOperator, TableFactor, TableWithJoins, Value,
};
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};

/// The spelling of a join, which determines what it does with a row that has no match.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Inner,
    Left,
    /// OpenMLDB's left join, which needs no bound on the time, and in which a null key equals another.
    Last,
}

impl Kind {
    fn marker(self) -> String {
        format!("\0{self:?}")
    }
}

/// The contents of `MATCH_CONDITION`.
pub(super) struct MatchCondition {
    pub(super) kind: Kind,
    /// The condition, if the statement has the clause.
    pub(super) condition: Option<Expr>,
    /// The `ORDER BY` of a `LAST JOIN`.
    pub(super) order: Option<Expr>,
}

impl MatchCondition {
    pub(super) fn new(expr: Expr) -> Self {
        if let Expr::Tuple(parts) = &expr
            && let [Expr::Value(marker), order] = &parts[..]
            && let Some(kind) = [Kind::Inner, Kind::Left, Kind::Last]
                .into_iter()
                .find(|kind| marker.value == Value::SingleQuotedString(kind.marker()))
        {
            let order = Some(order.clone()).filter(|order| *order != Expr::value(Value::Null));
            return Self { kind, condition: None, order };
        }

        // As in Snowflake, this form keeps the rows without a match.
        Self { kind: Kind::Left, condition: Some(expr), order: None }
    }
}

/// A join whose `ON` has not been reached.
struct OpenJoin {
    kind: Kind,
    /// The number of parentheses around the join.
    depth: usize,
    has_order: bool,
}

/// Translates the as-of joins among the tokens of a statement.
pub fn translate_tokens(tokens: &[TokenWithSpan]) -> Vec<TokenWithSpan> {
    let mut translated = Vec::with_capacity(tokens.len());
    let mut open_joins: Vec<OpenJoin> = Vec::new();
    let mut depth = 0_usize;

    let mut rest = tokens;
    while let [first, tail @ ..] = rest {
        let span = first.span;
        let with_span = |token| TokenWithSpan { token, span };

        if let Some((kind, after)) = join_keywords(&translated, rest) {
            translated.extend(["ASOF", "JOIN"].map(Token::make_keyword).map(with_span));
            open_joins.push(OpenJoin { kind, depth, has_order: false });
            rest = after;
            continue;
        }

        if let Some(join) = open_joins.last_mut().filter(|join| join.depth == depth) {
            if join.kind == Kind::Last
                && !join.has_order
                && let Some(after) = strip_keywords(rest, &[Keyword::ORDER, Keyword::BY])
            {
                translated.extend(start_of_clause(join.kind).map(with_span));
                join.has_order = true;
                rest = after;
                continue;
            }

            let keyword = keyword(&first.token);
            if matches!(keyword, Keyword::ON | Keyword::USING) {
                if !join.has_order {
                    translated.extend(start_of_clause(join.kind).map(with_span));
                    translated.push(with_span(Token::make_keyword("NULL")));
                }
                translated.extend([Token::RParen, Token::RParen].map(with_span));
            }
            if matches!(keyword, Keyword::ON | Keyword::USING | Keyword::MATCH_CONDITION) {
                open_joins.pop();
            }
        }

        match first.token {
            Token::LParen => depth += 1,
            Token::RParen => depth = depth.saturating_sub(1),
            _ => {}
        }
        translated.push(first.clone());
        rest = tail;
    }
    translated
}

fn start_of_clause(kind: Kind) -> [Token; 5] {
    let marker = Token::SingleQuotedString(kind.marker());
    [Token::make_keyword("MATCH_CONDITION"), Token::LParen, Token::LParen, marker, Token::Comma]
}

/// Recognizes the keywords of a join at the start of `tokens`, and returns the tokens after them.
fn join_keywords<'a>(
    earlier: &[TokenWithSpan],
    tokens: &'a [TokenWithSpan],
) -> Option<(Kind, &'a [TokenWithSpan])> {
    use Keyword::{ASOF, INNER, JOIN, LAST, LEFT, OUTER};

    let spellings: [(&[Keyword], Kind); 5] = [
        (&[ASOF, JOIN], Kind::Inner),
        (&[ASOF, INNER, JOIN], Kind::Inner),
        (&[ASOF, LEFT, JOIN], Kind::Left),
        (&[ASOF, LEFT, OUTER, JOIN], Kind::Left),
        (&[LAST, JOIN], Kind::Last),
    ];
    let (kind, after) = spellings
        .into_iter()
        .find_map(|(keywords, kind)| Some((kind, strip_keywords(tokens, keywords)?)))?;

    let previous = earlier.iter().rfind(|token| !is_space(token))?;
    ends_operand(&previous.token).then_some((kind, after))
}

/// Returns whether a token can end a table or a condition. After any other, `last` is a name.
fn ends_operand(token: &Token) -> bool {
    use Keyword::{AND, AS, FROM, JOIN, NOT, ON, OR};

    match token {
        Token::Word(word) => !matches!(word.keyword, AND | AS | FROM | JOIN | NOT | ON | OR),
        Token::Number(..) | Token::SingleQuotedString(_) | Token::Placeholder(_) => true,
        _ => matches!(token, Token::RParen | Token::RBracket),
    }
}

fn strip_keywords<'a>(
    mut tokens: &'a [TokenWithSpan],
    keywords: &[Keyword],
) -> Option<&'a [TokenWithSpan]> {
    for expected in keywords {
        let (first, rest) = tokens.split_first()?;
        if keyword(&first.token) != *expected {
            return None;
        }
        tokens = &rest[rest.iter().take_while(|token| is_space(token)).count()..];
    }
    Some(tokens)
}

fn keyword(token: &Token) -> Keyword {
    match token {
        Token::Word(word) => word.keyword,
        _ => Keyword::NoKeyword,
    }
}

fn is_space(token: &TokenWithSpan) -> bool {
    matches!(token.token, Token::Whitespace(_))
}

/// Puts tables with an as-of join into parentheses, because DataFusion offers its extensions no other joins.
pub fn nest_joins(tables: TableWithJoins) -> TableWithJoins {
    if tables.joins.iter().any(is_as_of) {
        TableWithJoins { relation: nested(tables), joins: Vec::new() }
    } else {
        tables
    }
}

pub(super) fn is_as_of(join: &Join) -> bool {
    matches!(join.join_operator, JoinOperator::AsOf { .. })
}

pub(super) fn nested(tables: TableWithJoins) -> TableFactor {
    TableFactor::NestedJoin { table_with_joins: Box::new(tables), alias: None }
}

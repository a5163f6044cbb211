//! Replaces PostgreSQL's syntax with DataFusion's equivalent, and rejects clauses that DataFusion would ignore.

mod copies;
mod offsets;
mod patterns;
mod positions;
mod rows;
mod using;
mod windows;

use std::mem;
use std::ops::ControlFlow;

use datafusion::common::{DataFusionError, Result, not_impl_err};
use datafusion::sql::sqlparser::ast::{
    Array, BinaryOperator, CharacterLength, DataType, Expr, Function, FunctionArg, FunctionArgExpr,
    FunctionArguments, Ident, LimitClause, ObjectName, Query, Select, Statement, TableAlias,
    TableAliasColumnDef, TableFactor, Value, ValueWithSpan, VisitMut, VisitorMut, WindowFrame,
    WindowFrameUnits, WindowType,
};

use self::copies::CopyBudget;
use self::windows::Windows;
use super::syntax::{
    builtin_name, column_name, contains, expand, is_decimal_literal, is_parameter, normalize,
    stop_on_error, take, without_casts,
};
use super::{common_columns, unsupported};
use crate::as_of;
use crate::error::{SqlError, sqlstate};

/// As in TimescaleDB, buckets of months start in January, and all others on a Monday, in UTC.
const TIME_BUCKET: &str = "date_bin($1::interval, $2, CASE WHEN $3::interval::text ~ 'mon|year' \
                           THEN '2000-01-01T00:00:00Z' ELSE '2000-01-03T00:00:00Z' END)";

/// The collations that compare bytes, as DataFusion does.
const BINARY_COLLATIONS: [&str; 3] = ["default", "C", "POSIX"];

/// An array literal is a single token, so the limits on the size of a statement do not cover its elements.
const MAX_ARRAY_LITERAL_ELEMENTS: usize = 10_000;

/// Rewrites a statement without changing its meaning.
pub fn rewrite(statement: &mut Statement) -> Result<()> {
    let mut rewriter = Rewriter::default();
    VisitMut::visit(statement, &mut rewriter).break_value().map_or(Ok(()), Err)
}

#[derive(Default)]
struct Rewriter {
    /// The number of elements in the array literals so far.
    array_elements: usize,
    copies: CopyBudget,
    /// The named windows of the current `SELECT`.
    windows: Windows,
    /// The named windows of the enclosing queries, which are not in scope.
    outer_windows: Vec<Windows>,
}

impl VisitorMut for Rewriter {
    type Break = DataFusionError;

    fn pre_visit_query(&mut self, query: &mut Query) -> ControlFlow<Self::Break> {
        self.outer_windows.push(mem::take(&mut self.windows));
        stop_on_error(unsupported::check(&query.body))?;
        stop_on_error(unsupported::check_ctes(query))?;
        using::qualify_sort_keys(query);
        stop_on_error(rewrite_fetch(query))
    }

    fn post_visit_query(&mut self, _: &mut Query) -> ControlFlow<Self::Break> {
        self.windows = self.outer_windows.pop().unwrap_or_default();
        ControlFlow::Continue(())
    }

    fn pre_visit_select(&mut self, select: &mut Select) -> ControlFlow<Self::Break> {
        using::qualify_common_columns(select);
        stop_on_error(common_columns::mark_joins(select))?;
        select.from = mem::take(&mut select.from).into_iter().map(as_of::nest_joins).collect();

        let definitions = mem::take(&mut select.named_window);
        self.windows = stop_on_error(Windows::new(definitions, &mut self.copies))?;
        rows::flatten_groups(&mut select.group_by);
        stop_on_error(positions::resolve(select, &mut self.copies))
    }

    fn pre_visit_table_factor(&mut self, factor: &mut TableFactor) -> ControlFlow<Self::Break> {
        stop_on_error(rewrite_table(factor))
    }

    fn pre_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<Self::Break> {
        if let Expr::Function(call) = expr {
            stop_on_error(unsupported::check_call(call))?;
            if let Some(window) = call.over.take() {
                let mut window = stop_on_error(self.windows.resolve(window, &mut self.copies))?;
                stop_on_error(unsupported::check_frame(&window))?;
                // DataFusion's default frame, which is a range, cannot be ordered by an interval.
                if ignores_frame(call) {
                    window.window_frame = Some(WindowFrame {
                        units: WindowFrameUnits::Rows,
                        ..WindowFrame::default()
                    });
                }
                call.over = Some(WindowType::WindowSpec(window));
            }
        }

        if let Some(replacement) = stop_on_error(rows::rewrite(expr, &mut self.copies))? {
            *expr = replacement;
        }
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<Self::Break> {
        if let Expr::AnyOp { right: array, .. }
        | Expr::AllOp { right: array, .. }
        | Expr::Cast { expr: array, data_type: DataType::Array(_), .. } = expr
        {
            stop_on_error(self.rewrite_array_literal(array))?;
        }

        if let Some(replacement) = stop_on_error(rewrite_expr(expr))? {
            *expr = replacement;
        }
        stop_on_error(offsets::rewrite_default(expr, &mut self.copies))
    }
}

impl Rewriter {
    /// Replaces `'{a,b}'` with `ARRAY['a', 'b']`. DataFusion would take the string for a single element.
    fn rewrite_array_literal(&mut self, expr: &mut Expr) -> Result<()> {
        let Expr::Value(ValueWithSpan { value: Value::SingleQuotedString(text), .. }) = expr else {
            return Ok(());
        };

        self.array_elements += text.split(',').count();
        if self.array_elements > MAX_ARRAY_LITERAL_ELEMENTS {
            let message = format!(
                "array literals have more than {MAX_ARRAY_LITERAL_ELEMENTS} elements; split the query"
            );
            return Err(SqlError::new(sqlstate::PROGRAM_LIMIT_EXCEEDED, message).into());
        }

        let Some(elem) = parse_array(text) else {
            let message =
                format!("'{text}' is not a one-dimensional array literal; use ARRAY[...]");
            return Err(SqlError::new(sqlstate::INVALID_TEXT_REPRESENTATION, message).into());
        };
        *expr = Expr::Array(Array { elem, named: true });
        Ok(())
    }
}

fn parse_array(literal: &str) -> Option<Vec<Expr>> {
    let mut rest = literal.trim().strip_prefix('{')?.strip_suffix('}')?.trim();
    let mut elements = Vec::new();

    while !rest.is_empty() {
        if !elements.is_empty() {
            rest = rest.strip_prefix(',')?.trim_start();
        }
        let (element, tail) = parse_array_element(rest)?;
        elements.push(Expr::value(element));
        rest = tail.trim_start();
    }
    Some(elements)
}

/// Returns the first element of an array's contents, and the text after it.
fn parse_array_element(contents: &str) -> Option<(Value, &str)> {
    let Some(quoted) = contents.strip_prefix('"') else {
        let (word, tail) =
            contents.split_at(contents.find([',', '{', '}', '"', '\\']).unwrap_or(contents.len()));
        return match word.trim_end() {
            "" => None,
            word if word.eq_ignore_ascii_case("null") => Some((Value::Null, tail)),
            word => Some((Value::SingleQuotedString(word.to_owned()), tail)),
        };
    };

    let mut characters = quoted.chars();
    let mut element = String::new();
    loop {
        match characters.next()? {
            '"' => return Some((Value::SingleQuotedString(element), characters.as_str())),
            '\\' => element.push(characters.next()?),
            character => element.push(character),
        }
    }
}

/// Replaces `FETCH FIRST n ROWS ONLY` with `LIMIT n`.
fn rewrite_fetch(query: &mut Query) -> Result<()> {
    let Some(fetch) = query.fetch.take() else { return Ok(()) };
    let unlimited = LimitClause::LimitOffset { limit: None, offset: None, limit_by: Vec::new() };

    match query.limit_clause.get_or_insert(unlimited) {
        LimitClause::LimitOffset { limit: limit @ None, .. }
            if !fetch.with_ties && !fetch.percent =>
        {
            *limit = Some(fetch.quantity.unwrap_or(expand("1", &mut [])?));
            Ok(())
        }
        _ => not_impl_err!(
            "FETCH is not supported with TIES, PERCENT or LIMIT; filter by rank() instead"
        ),
    }
}

fn rewrite_table(factor: &mut TableFactor) -> Result<()> {
    match factor {
        TableFactor::Table { sample: Some(_), .. }
        | TableFactor::Derived { sample: Some(_), .. } => {
            return not_impl_err!("TABLESAMPLE is not supported; filter by random() instead");
        }
        TableFactor::Table { with_ordinality: true, .. }
        | TableFactor::Function { with_ordinality: true, .. } => {
            return not_impl_err!("WITH ORDINALITY is not supported; use row_number() instead");
        }
        TableFactor::Table { name, alias, args: Some(_), .. }
        | TableFactor::Function { name, alias, .. } => {
            let function = builtin_name(name);
            if function == "generate_series" {
                name_only_column(alias, &function);
            }
            *name = ObjectName::from(vec![Ident::new(function)]);
        }
        TableFactor::UNNEST { alias, array_exprs, .. } if array_exprs.len() == 1 => {
            name_only_column(alias, "unnest")
        }
        _ => {}
    }
    Ok(())
}

/// Names the column of a table function after its alias, or else after the function.
fn name_only_column(alias: &mut Option<TableAlias>, function: &str) {
    let default =
        TableAlias { explicit: true, name: Ident::new(function), columns: Vec::new(), at: None };
    let alias = alias.get_or_insert(default);
    if alias.columns.is_empty() {
        alias.columns.push(TableAliasColumnDef { name: alias.name.clone(), data_type: None });
    }
}

/// Changes an expression in place, or returns its replacement.
fn rewrite_expr(expr: &mut Expr) -> Result<Option<Expr>> {
    match expr {
        // DataFusion's ranks are unsigned, so their differences would overflow.
        Expr::Function(call) if is_rank(call) => {
            remove_schema(call);
            let template =
                if builtin_name(&call.name) == "ntile" { "$1::int" } else { "$1::bigint" };
            expand(template, &mut [expr]).map(Some)
        }
        // Outside FROM, DataFusion's function returns an array.
        Expr::Function(call) if builtin_name(&call.name) == "generate_series" => {
            remove_schema(call);
            expand("unnest($1)", &mut [expr]).map(Some)
        }
        Expr::Function(call) => rewrite_call(call),
        Expr::Value(ValueWithSpan { value: Value::Number(digits, _), .. })
            if is_too_large(digits) =>
        {
            expand(&format!("'{digits}'::numeric"), &mut []).map(Some)
        }
        Expr::Like { pattern, escape_char, .. } | Expr::ILike { pattern, escape_char, .. } => {
            patterns::use_backslash(pattern, escape_char).map(|()| None)
        }
        // Drivers send a small number as a `smallint`, which DataFusion rejects as a position.
        Expr::Substring { substring_from, substring_for, .. } => {
            let positions = [substring_from, substring_for].into_iter().flatten();
            for position in positions.filter(|position| is_parameter(position)) {
                **position = expand("($1) + 0::int", &mut [position])?;
            }
            Ok(None)
        }
        // DataFusion would take the pattern for an unanchored regular expression.
        Expr::SimilarTo { .. } => not_impl_err!(
            "SIMILAR TO is not supported; use LIKE, or a regular expression as in x ~ '^(a|b).*$'"
        ),
        Expr::Identifier(name)
            if name.quote_style.is_none() && normalize(name) == "current_schema" =>
        {
            expand("current_schema()", &mut []).map(Some)
        }
        Expr::Cast { expr: operand, data_type, .. } => rewrite_cast(operand, data_type),
        Expr::AtTimeZone { timestamp, time_zone } => {
            expand("timezone($1, $2)", &mut [time_zone.as_mut(), timestamp.as_mut()]).map(Some)
        }
        Expr::Collate { expr: operand, collation } => {
            if !BINARY_COLLATIONS.contains(&builtin_name(collation).as_str()) {
                return not_impl_err!(
                    "collation {collation} is not supported; strings are compared by their bytes"
                );
            }
            Ok(Some(take(operand)))
        }
        Expr::AnyOp { left, compare_op: BinaryOperator::Eq, right, .. } => {
            in_list(left, right, false)
        }
        // DataFusion respects the nulls of an array only for ALL.
        Expr::AnyOp { left, compare_op, right, .. } if !matches!(**right, Expr::Subquery(_)) => {
            let opposite = match compare_op {
                BinaryOperator::NotEq => "=",
                BinaryOperator::Lt => ">=",
                BinaryOperator::LtEq => ">",
                BinaryOperator::Gt => "<=",
                BinaryOperator::GtEq => "<",
                _ => return Ok(None),
            };
            expand(&format!("(NOT ($1 {opposite} ALL ($2)))"), &mut [left, right]).map(Some)
        }
        Expr::AllOp { left, compare_op: BinaryOperator::NotEq, right } => {
            in_list(left, right, true)
        }
        Expr::BinaryOp { op: op @ BinaryOperator::PGCustomBinaryOperator(_), .. } => {
            if op.to_string() == "OPERATOR(pg_catalog.~)" {
                *op = BinaryOperator::PGRegexMatch;
            }
            Ok(None)
        }
        _ => Ok(None),
    }
}

/// Recognizes an integer that exceeds `bigint` even if it is negated, or any other number that exceeds a double.
fn is_too_large(digits: &str) -> bool {
    if digits.bytes().all(|byte| byte.is_ascii_digit()) {
        format!("-{digits}").parse::<i64>().is_err()
    } else {
        digits.parse().is_ok_and(f64::is_infinite)
    }
}

/// Expresses membership in `ARRAY[...]` with `IN`, which gives quoted elements their type.
fn in_list(operand: &mut Expr, array: &mut Expr, negated: bool) -> Result<Option<Expr>> {
    let Expr::Array(Array { elem: list, .. }) = array else { return Ok(None) };

    // Unlike `IN`, an array is never compared with a `real` in that type.
    for element in list.iter_mut().filter(|element| contains(&**element, is_decimal_literal)) {
        if matches!(element, Expr::Value(_) | Expr::UnaryOp { .. }) {
            *element = expand("($1)::float8", &mut [element])?;
        }
    }
    Ok((!list.is_empty()).then(|| Expr::InList {
        expr: Box::new(take(operand)),
        list: mem::take(list),
        negated,
    }))
}

fn is_rank(call: &Function) -> bool {
    matches!(builtin_name(&call.name).as_str(), "row_number" | "rank" | "dense_rank" | "ntile")
}

fn ignores_frame(call: &Function) -> bool {
    is_rank(call)
        || matches!(
            builtin_name(&call.name).as_str(),
            "lag" | "lead" | "percent_rank" | "cume_dist"
        )
}

fn remove_schema(call: &mut Function) {
    call.name = ObjectName::from(vec![Ident::new(builtin_name(&call.name))]);
}

/// Returns the arguments of a call, unless one of them is named or a wildcard.
fn positional_arguments(arguments: &mut FunctionArguments) -> Option<Vec<&mut Expr>> {
    let FunctionArguments::List(list) = arguments else { return Some(Vec::new()) };
    let positional = list.args.iter_mut().map(|argument| match argument {
        FunctionArg::Unnamed(FunctionArgExpr::Expr(expr)) => Some(expr),
        _ => None,
    });
    positional.collect()
}

fn rewrite_call(call: &mut Function) -> Result<Option<Expr>> {
    remove_schema(call);
    let Some(mut arguments) = positional_arguments(&mut call.args) else { return Ok(None) };

    let template = match (builtin_name(&call.name).as_str(), arguments.as_mut_slice()) {
        ("time_bucket", [width, time]) => {
            // The width is copied, so it must not contain another bucket.
            if contains(&**width, |expr| matches!(expr, Expr::Function(_))) {
                return not_impl_err!(
                    "the width of time_bucket must be a constant interval, such as '5 minutes'"
                );
            }
            let mut copy = (**width).clone();
            return expand(TIME_BUCKET, &mut [&mut **width, &mut **time, &mut copy]).map(Some);
        }
        ("time_bucket", [_, _, _]) => "date_bin($1::interval, $2, $3)",
        (
            "format",
            [
                Expr::Value(ValueWithSpan { value: Value::SingleQuotedString(pattern), .. }),
                values @ ..,
            ],
        ) => return patterns::format(pattern, values).map(Some),
        ("array_length", [_, _]) => "nullif(array_length($1, $2)::int, 0::int)",
        ("array_replace", [_, _, _]) => "array_replace_all($1, $2, $3)",
        ("array_dims", [_]) => {
            return not_impl_err!("array_dims is not supported; use array_length");
        }
        ("ceiling", [_]) => "ceil($1)",
        ("date", [_]) => "$1::date",
        ("localtimestamp", []) => "now()::timestamp",
        ("log", [_]) => "log10($1)",
        ("mod", [_, _]) => "$1 % $2",
        ("sign", [_]) => "signum($1::float8)",
        // Connection pools call this function to reset a session, which cannot hold any locks.
        ("pg_advisory_unlock_all", []) => "''",
        ("current_schemas", [_]) => {
            "string_to_array(CASE WHEN $1 THEN 'pg_catalog,public' ELSE 'public' END, ',')"
        }
        _ => return Ok(None),
    };
    expand(template, &mut arguments).map(Some)
}

/// Applies the length of a string type, which DataFusion ignores.
fn truncate(operand: &mut Expr, length: u64) -> Result<Option<Expr>> {
    expand(&format!("left($1::text, {length})"), &mut [operand]).map(Some)
}

/// Resolves casts to types such as `regclass`, whose values are both an OID and a name. Clients cast a column in order
/// to display its name, and anything else in order to compare its OID.
fn rewrite_cast(operand: &mut Expr, data_type: &DataType) -> Result<Option<Expr>> {
    let type_name = match data_type {
        DataType::Varchar(Some(CharacterLength::IntegerLength { length, .. }))
        | DataType::CharacterVarying(Some(CharacterLength::IntegerLength { length, .. })) => {
            return truncate(operand, *length);
        }
        DataType::Char(None | Some(CharacterLength::IntegerLength { length: 1, .. })) => {
            return truncate(operand, 1);
        }
        DataType::Char(Some(length)) => {
            return not_impl_err!("{data_type} is not supported; use varchar({length}) or rpad()");
        }
        // In VALUES, this cast must differ from the one that DataFusion adds next to a decimal literal.
        DataType::Float(_) | DataType::Float8 | DataType::DoublePrecision => {
            if let Expr::Value(literal) = operand
                && let Value::Number(digits, _) = &literal.value
                && digits.parse::<i64>().is_ok()
            {
                literal.value = Value::SingleQuotedString(digits.clone());
            }
            return Ok(None);
        }
        DataType::Regclass => "regclass".to_owned(),
        DataType::Text => "text".to_owned(),
        DataType::Custom(name, _) => builtin_name(name),
        _ => return Ok(None),
    };
    let is_column = column_name(without_casts(operand)).is_some();
    let is_call_of =
        |name: &str| matches!(&*operand, Expr::Function(call) if builtin_name(&call.name) == name);

    let template = match type_name.as_str() {
        "regclass" if is_column => "regclassout($1)",
        "regclass" => "regclassin($1)",
        "regnamespace" if is_column => "regnamespaceout($1)",
        "regnamespace" => "to_regnamespace($1)",
        "regtype" if is_column => "format_type($1, -1)",
        "regtype" => "to_regtype($1)",
        "regproc" => "replace($1::text, 'pg_catalog.', '')",
        "text" if is_call_of("regclassin") || is_call_of("to_regclass") => "regclassout($1)",
        "text" if is_call_of("to_regtype") => "format_type($1, -1)",
        _ => return Ok(None),
    };
    expand(template, &mut [operand]).map(Some)
}

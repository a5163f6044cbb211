//! Rejects the joins, set operations, CTEs and calls for which DataFusion returns wrong rows.
//!
//! `INTERSECT ALL` and `EXCEPT ALL` ignore how often a row occurs. The common column of `USING` is taken from the left
//! table, or for `*` from the first table in alphabetical order, even if an outer join has filled that side with nulls.

use std::ops::ControlFlow;

use datafusion::common::{Result, not_impl_err};
use datafusion::functions::all_default_functions;
use datafusion::sql::sqlparser::ast::{
    Function, FunctionArg, FunctionArgExpr, FunctionArguments, JoinConstraint, JoinOperator, Query,
    SelectItem, SetExpr, SetOperator, SetQuantifier, TableFactor, TableWithJoins, Visit,
    WindowSpec, visit_relations,
};

use super::syntax::{builtin_name, contains, is_parameter, is_random, normalize};

/// Rejects the parts of a call that DataFusion would ignore.
pub fn check_call(call: &Function) -> Result<()> {
    let FunctionArguments::List(list) = &call.args else { return Ok(()) };
    let name = builtin_name(&call.name);

    if let [FunctionArg::Unnamed(FunctionArgExpr::QualifiedWildcard(table))] = list.args.as_slice()
    {
        return not_impl_err!(
            "{name}({table}.*) is not supported; name a column of {table} that is never null"
        );
    }

    let has_clause =
        call.over.is_some() || call.filter.is_some() || list.duplicate_treatment.is_some();
    if has_clause && all_default_functions().iter().any(|scalar| scalar.name() == name) {
        return not_impl_err!(
            "{name} does not support OVER, FILTER or DISTINCT; move the clause to an aggregate"
        );
    }
    Ok(())
}

/// Rejects a parameter in a frame, whose bounds DataFusion needs before any value is bound.
pub fn check_frame(window: &WindowSpec) -> Result<()> {
    if contains(&window.window_frame, is_parameter) {
        return not_impl_err!(
            "the bounds of a window frame do not support parameters; write them as constants"
        );
    }
    Ok(())
}

/// Rejects a CTE with random values that is read repeatedly, because DataFusion evaluates it for each reference.
pub fn check_ctes(query: &Query) -> Result<()> {
    let mut random_ctes: Vec<String> = Vec::new();
    for cte in query.with.iter().flat_map(|with| &with.cte_tables) {
        let reads_random_cte = random_ctes.iter().any(|other| count_references(cte, other) > 0);
        if !reads_random_cte && !contains(cte, is_random) {
            continue;
        }

        let name = normalize(&cte.alias.name);
        if count_references(query, &name) - count_references(cte, &name) > 1 {
            return not_impl_err!(
                "the CTE {name} has random values, and each reference would get other ones; refer to it only once"
            );
        }
        random_ctes.push(name);
    }
    Ok(())
}

fn count_references(tree: &impl Visit, table: &str) -> usize {
    let mut count = 0;
    let _: ControlFlow<()> = visit_relations(tree, |name| {
        count += usize::from(builtin_name(name) == table);
        ControlFlow::Continue(())
    });
    count
}

/// Checks the body of one query, without its subqueries.
pub fn check(body: &SetExpr) -> Result<()> {
    match body {
        SetExpr::SetOperation { op, set_quantifier: SetQuantifier::All, .. }
            if *op != SetOperator::Union =>
        {
            not_impl_err!(
                "{op} ALL is not supported; omit ALL, or number the duplicates with row_number()"
            )
        }
        SetExpr::SetOperation { left, right, .. } => check(left).and_then(|()| check(right)),
        SetExpr::Select(select) => {
            let has_wildcard =
                select.projection.iter().any(|item| matches!(item, SelectItem::Wildcard(_)));
            select.from.iter().try_for_each(|tables| check_joins(tables, has_wildcard))
        }
        _ => Ok(()),
    }
}

fn check_joins(tables: &TableWithJoins, has_wildcard: bool) -> Result<()> {
    use JoinOperator::{FullOuter, Left, LeftOuter, Right, RightOuter};

    for join in &tables.joins {
        match &join.join_operator {
            Right(constraint) | RightOuter(constraint) | FullOuter(constraint)
                if merges_columns(constraint) =>
            {
                return not_impl_err!(
                    "RIGHT and FULL joins do not support USING or NATURAL; use ON and coalesce()"
                );
            }
            Left(constraint) | LeftOuter(constraint)
                if has_wildcard && merges_columns(constraint) =>
            {
                return not_impl_err!(
                    "LEFT joins with USING or NATURAL do not support *; list the columns, or use ON"
                );
            }
            _ => {}
        }
    }

    for factor in tables.joins.iter().map(|join| &join.relation).chain([&tables.relation]) {
        if let TableFactor::NestedJoin { table_with_joins, .. } = factor {
            check_joins(table_with_joins, has_wildcard)?;
        }
    }
    Ok(())
}

pub fn merges_columns(constraint: &JoinConstraint) -> bool {
    matches!(constraint, JoinConstraint::Using(_) | JoinConstraint::Natural)
}

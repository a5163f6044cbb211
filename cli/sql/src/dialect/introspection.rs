//! Simplifies the catalog queries of clients, which use features that DataFusion lacks.
//!
//! Most of these features occur in searches for objects that Stela never has, such as triggers and constraints. A query
//! over a table that is always empty is therefore answered without planning it. Unlike a list of known statements, this
//! rule does not depend on the version of a client.

use std::ops::ControlFlow;

use datafusion::common::{DataFusionError, Result, TableReference};
use datafusion::sql::planner::object_name_to_table_reference;
use datafusion::sql::sqlparser::ast::{
    Expr, Function, FunctionArguments, GroupByExpr, Ident, JoinOperator, Query, Select, SelectItem,
    SetExpr, Statement, TableFactor, TableWithJoins, VisitMut, VisitorMut, visit_expressions_mut,
};

use super::names::item_name;
use super::references::calls_function;
use super::syntax::{
    builtin_name, column_name, expand, first_select, normalize, parser, stop_on_error, take,
};

/// Expressions of particular clients, and their equivalents for our system tables.
const IDIOMS: [(&str, &str); 7] = [
    // psql appends the options of the TOAST table.
    (
        "c.reloptions || array(select 'toast.' || x from pg_catalog.unnest(tc.reloptions) x)",
        "c.reloptions",
    ),
    // psql lists the privileges on columns.
    (
        "ARRAY(SELECT attname || E':\\n  ' || pg_catalog.array_to_string(attacl, E'\\n  ') \
         FROM pg_catalog.pg_attribute a WHERE attrelid = c.oid AND NOT attisdropped AND attacl IS NOT NULL)",
        "ARRAY[]::text[]",
    ),
    // ADBC compares functions by OID, but the table has their names.
    ("(typreceive != 0 OR typsend != 0)", "(typreceive <> '-' OR typsend <> '-')"),
    // pgJDBC enumerates the columns of an index.
    ("(information_schema._pg_expandarray(i.indkey)).n", "unnest(i.indpositions)"),
    ("(result.KEYS).x", "result.keys"),
    ("(i.keys).x", "i.keys"),
    (
        "tmp.I_INDOPTION[tmp.ORDINAL_POSITION - 1]",
        "split_part(tmp.i_indoption, ' ', tmp.ordinal_position)::smallint",
    ),
];

/// SQLAlchemy numbers the columns of an index with these arguments. The dimension that follows may be a parameter.
const INDEX_KEY_ARGUMENTS: &str = "(pg_catalog.pg_index.indkey, ";

/// Grafana lists the schemas of the search path with a subquery over this table.
const SEARCH_PATH_TABLE: &str = "string_to_array(current_setting('search_path'), ',') s";

/// asyncpg looks up a type with a recursion over domains, ranges and composites, under this name.
const TYPE_TREE: &str = "typeinfo_tree";
/// The result of that query for an array, which is the only type of a result that asyncpg does not know.
const TYPE_TREE_QUERY: &str = "SELECT t.oid, 'pg_catalog' AS ns, t.typname AS name, t.typtype::bytea AS kind, \
    NULL::int AS basetype, t.typelem AS elemtype, t.typdelim::bytea AS elemdelim, NULL::int AS range_subtype, \
    NULL AS attrtypoids, NULL AS attrnames, 0 AS depth, NULL AS basetype_name, \
    format_type(t.typelem, -1) AS elemtype_name, NULL AS range_subtype_name \
    FROM pg_catalog.pg_type t WHERE t.oid = ANY ($1::int unsigned[])";

/// The facts by which a query that reads only system tables is simplified.
pub struct Introspection<'a> {
    /// The statement's tables that never have rows.
    pub empty_tables: Vec<TableReference>,
    /// Returns whether a function is an aggregate.
    pub is_aggregate: &'a dyn Fn(&str) -> bool,
}

impl Introspection<'_> {
    /// Simplifies the statement.
    pub fn simplify(mut self, statement: &mut Statement) -> Result<()> {
        if let Statement::Query(query) = statement
            && let Some(with) = &query.with
        {
            if with.cte_tables.iter().any(|cte| cte.alias.name.value == TYPE_TREE) {
                *query = parser(TYPE_TREE_QUERY)?.parse_query()?;
                return Ok(());
            }
            for cte in &with.cte_tables {
                if self.is_empty(&cte.query.body) {
                    self.empty_tables.push(TableReference::bare(normalize(&cte.alias.name)));
                }
            }
        }

        if let Statement::Query(query) = statement
            && self.is_empty(&query.body)
            && let Some(select) = first_select(&query.body)
            && select.projection.iter().all(is_expression)
        {
            *query = query_without_rows(select)?;
            return Ok(());
        }

        if let Statement::Query(query) = statement
            && let SetExpr::Select(select) = query.body.as_mut()
        {
            select.projection.iter_mut().try_for_each(return_as_vector)?;
        }

        for (idiom, equivalent) in IDIOMS {
            let idiom = expand(idiom, &mut [])?;
            let equivalent = expand(equivalent, &mut [])?;
            let _: ControlFlow<()> = visit_expressions_mut(statement, |expr| {
                if *expr == idiom {
                    expr.clone_from(&equivalent);
                }
                ControlFlow::Continue(())
            });
        }

        VisitMut::visit(statement, &mut self).break_value().map_or(Ok(()), Err)
    }

    fn simplify_expr(&self, expr: &mut Expr) -> Result<()> {
        match expr {
            Expr::Subquery(query) if self.is_empty(&query.body) => *expr = expand("NULL", &mut [])?,
            Expr::Exists { subquery, negated } if self.is_empty(&subquery.body) => {
                *expr = expand(&negated.to_string(), &mut [])?;
            }
            Expr::Function(Function { args: FunctionArguments::Subquery(query), .. })
                if self.is_empty(&query.body) =>
            {
                *expr = expand("ARRAY[]::text[]", &mut [])?;
            }
            Expr::Function(call)
                if builtin_name(&call.name) == "information_schema._pg_expandarray" =>
            {
                call.name = vec![Ident::new("unnest")].into();
            }
            Expr::Function(call)
                if builtin_name(&call.name) == "generate_subscripts"
                    && call.args.to_string().starts_with(INDEX_KEY_ARGUMENTS) =>
            {
                *expr = expand("unnest(pg_catalog.pg_index.indpositions)", &mut [])?;
            }
            Expr::InSubquery { expr: schema, subquery, negated: false }
                if lists_search_path(subquery) =>
            {
                *expr = expand("$1 = 'public'", &mut [schema.as_mut()])?;
            }
            // These subqueries return sets. Extra parentheses keep them from being simplified like scalar ones.
            Expr::AnyOp { right, .. } | Expr::AllOp { right, .. } => {
                if let Expr::Subquery(query) = right.as_mut() {
                    let mut wrapper = parser("SELECT 1")?.parse_query()?;
                    std::mem::swap(query, &mut wrapper);
                    *query.body = SetExpr::Query(wrapper);
                }
            }
            Expr::Subquery(query) => self.aggregate_scalar(query)?,
            _ => {}
        }
        Ok(())
    }

    /// Aggregates the only row of a scalar subquery, as DataFusion requires if the subquery is correlated.
    fn aggregate_scalar(&self, query: &mut Query) -> Result<()> {
        if let Query { body, order_by: None, limit_clause: None, fetch: None, .. } = query
            && let SetExpr::Select(select) = body.as_mut()
            && select.selection.is_some()
            && !has_groups(select)
            && !self.has_aggregates(select)
            && let [SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. }] =
                &mut select.projection[..]
        {
            *expr = expand("max($1)", &mut [&mut *expr])?;
        }
        Ok(())
    }

    fn has_aggregates(&self, select: &Select) -> bool {
        // An aggregate within a subquery belongs to that subquery.
        let mut projection = select.projection.clone();
        let _: ControlFlow<()> = visit_expressions_mut(&mut projection, |expr| {
            if matches!(expr, Expr::Subquery(_)) {
                take(expr);
            }
            ControlFlow::Continue(())
        });
        select.having.is_some() || calls_function(&projection, self.is_aggregate)
    }

    /// Returns whether a query certainly has no rows.
    fn is_empty(&self, body: &SetExpr) -> bool {
        match body {
            SetExpr::Select(select) => {
                let has_empty_input = select.from.iter().any(|tables| self.is_empty_join(tables));
                has_empty_input && (has_groups(select) || !self.has_aggregates(select))
            }
            SetExpr::SetOperation { left, right, .. } => {
                self.is_empty(left) && self.is_empty(right)
            }
            _ => false,
        }
    }

    fn is_empty_join(&self, tables: &TableWithJoins) -> bool {
        tables.joins.iter().fold(self.is_empty_table(&tables.relation), |is_empty, join| match join
            .join_operator
        {
            JoinOperator::Join(_) | JoinOperator::Inner(_) | JoinOperator::CrossJoin(_) => {
                is_empty || self.is_empty_table(&join.relation)
            }
            JoinOperator::Left(_) | JoinOperator::LeftOuter(_) => is_empty,
            _ => false,
        })
    }

    fn is_empty_table(&self, factor: &TableFactor) -> bool {
        match factor {
            TableFactor::Table { name, args: None, .. } => {
                object_name_to_table_reference(name.clone(), true)
                    .is_ok_and(|table| self.empty_tables.contains(&table))
            }
            TableFactor::Derived { subquery, .. } => self.is_empty(&subquery.body),
            TableFactor::NestedJoin { table_with_joins, .. } => {
                self.is_empty_join(table_with_joins)
            }
            _ => false,
        }
    }
}

impl VisitorMut for Introspection<'_> {
    type Break = DataFusionError;

    fn pre_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<Self::Break> {
        stop_on_error(self.simplify_expr(expr))
    }
}

/// Gives two columns of `pg_index` the Arrow type that is sent as `int2vector`, on which psqlODBC relies.
fn return_as_vector(item: &mut SelectItem) -> Result<()> {
    let SelectItem::UnnamedExpr(column) = item else { return Ok(()) };
    let name = column_name(column).unwrap_or_default();
    let template = match name.as_str() {
        "indkey" => "$1::smallint unsigned[]",
        "indoption" => "string_to_array($1, ' ')::smallint unsigned[]",
        _ => return Ok(()),
    };

    *item = SelectItem::ExprWithAlias {
        expr: expand(template, &mut [column])?,
        alias: Ident::new(name),
    };
    Ok(())
}

fn is_expression(item: &SelectItem) -> bool {
    matches!(item, SelectItem::UnnamedExpr(_) | SelectItem::ExprWithAlias { .. })
}

fn has_groups(select: &Select) -> bool {
    matches!(&select.group_by, GroupByExpr::Expressions(keys, _) if !keys.is_empty())
}

fn lists_search_path(query: &Query) -> bool {
    let last_table = first_select(&query.body).and_then(|select| select.from.last());
    last_table.is_some_and(|table| table.to_string() == SEARCH_PATH_TABLE)
}

/// Returns a query that has the same column names, but no rows.
fn query_without_rows(original: &Select) -> Result<Box<Query>> {
    let null = expand("NULL::text", &mut [])?;
    let aliases = original.projection.iter().map(|item| Ident::with_quote('"', item_name(item)));

    let mut query = parser("SELECT 1 WHERE false")?.parse_query()?;
    if let SetExpr::Select(select) = query.body.as_mut() {
        select.projection =
            aliases.map(|alias| SelectItem::ExprWithAlias { expr: null.clone(), alias }).collect();
    }
    Ok(query)
}

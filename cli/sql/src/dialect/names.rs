//! Names result columns as PostgreSQL does: `count(*)` is `count`, and `1 + 1` is `?column?`.
//!
//! PostgreSQL allows duplicate names, but DataFusion does not. A column whose name would conflict therefore gets a
//! unique alias in the plan, which is translated back for the client.

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;

use datafusion::common::DFSchema;
use datafusion::sql::sqlparser::ast::{
    AccessExpr, Expr, Ident, OrderByExpr, OrderByKind, Query, Select, SelectItem,
    SelectItemQualifiedWildcardKind, SetExpr, Statement, VisitMut, VisitorMut, visit_expressions,
};

use super::syntax::{builtin_name, column_name, first_select, normalize, take, without_casts};

const UNNAMED: &str = "?column?";

/// The names for which the generated aliases of a statement stand.
#[derive(Default)]
pub struct ColumnNames {
    by_alias: HashMap<String, String>,
}

impl ColumnNames {
    /// Adds aliases to the select lists of a statement.
    pub fn assign(statement: &mut Statement) -> Self {
        let mut names = Self::default();
        let _ = VisitMut::visit(statement, &mut names);
        names
    }

    /// Returns the names that the client sees for the columns of the statement's plan.
    pub fn of(&self, schema: &DFSchema) -> Vec<String> {
        let aliases = schema.fields().iter().map(|field| field.name());
        aliases.map(|alias| self.by_alias.get(alias).unwrap_or(alias).clone()).collect()
    }

    fn name_body(&mut self, body: &mut SetExpr, sort_keys: &mut [OrderByExpr]) {
        match body {
            SetExpr::Select(select) => self.name_select(select, sort_keys),
            SetExpr::SetOperation { left, right, .. } => {
                self.name_body(left, &mut []);
                self.name_body(right, &mut []);
            }
            _ => {}
        }
    }

    fn name_select(&mut self, select: &mut Select, sort_keys: &mut [OrderByExpr]) {
        let wildcards: HashSet<_> = select.projection.iter().filter_map(wildcard_table).collect();
        let declared_names: HashSet<_> =
            select.projection.iter().filter_map(declared_name).collect();
        let sort_inputs = sort_inputs(sort_keys);
        // This maps each name to a reference to its column, or to nothing if several columns have the name.
        let mut outputs: HashMap<String, Option<Expr>> = HashMap::new();

        for item in &mut select.projection {
            let name = item_name(item);
            let (expr, has_alias) = match item {
                SelectItem::UnnamedExpr(expr) => (expr, false),
                SelectItem::ExprWithAlias { expr, .. } => (expr, true),
                _ => continue,
            };

            let is_column = !has_alias && column_name(expr).is_some();
            let is_duplicate = outputs.contains_key(&name);
            let is_shadowing = declared_names.contains(&name) || sort_inputs.contains(&name);
            let has_conflict = is_duplicate
                || (!has_alias && is_in_wildcard(expr, &wildcards))
                || (!has_alias && !is_column && is_shadowing);

            let reference = if is_column && !has_conflict {
                expr.clone()
            } else {
                let alias = if has_conflict { self.unique_alias(&name) } else { name.clone() };
                let alias = Ident::with_quote('"', alias);
                *item = SelectItem::ExprWithAlias { expr: take(expr), alias: alias.clone() };
                Expr::Identifier(alias)
            };
            outputs.insert(name, (!is_duplicate).then_some(reference));
        }

        // A bare name in ORDER BY refers to a result column, even if input columns have that name too.
        for key in sort_keys {
            if let Expr::Identifier(name) = &key.expr
                && let Some(Some(reference)) = outputs.remove(&normalize(name))
            {
                key.expr = reference;
            }
        }
    }

    fn unique_alias(&mut self, name: &str) -> String {
        // The name of a table's column cannot contain a slash.
        let alias = format!("{name}/{}", self.by_alias.len() + 1);
        self.by_alias.insert(alias.clone(), name.to_owned());
        alias
    }
}

impl VisitorMut for ColumnNames {
    type Break = ();

    fn pre_visit_query(&mut self, query: &mut Query) -> ControlFlow<()> {
        match query.order_by.as_mut().map(|order| &mut order.kind) {
            Some(OrderByKind::Expressions(sort_keys)) => self.name_body(&mut query.body, sort_keys),
            _ => self.name_body(&mut query.body, &mut []),
        }
        ControlFlow::Continue(())
    }
}

/// Returns the name of a result column.
pub fn item_name(item: &SelectItem) -> String {
    let name = match item {
        SelectItem::UnnamedExpr(expr) => implicit_name(expr),
        _ => declared_name(item),
    };
    name.unwrap_or_else(|| UNNAMED.to_owned())
}

fn declared_name(item: &SelectItem) -> Option<String> {
    match item {
        SelectItem::UnnamedExpr(expr) => column_name(expr),
        SelectItem::ExprWithAlias { alias, .. } => Some(normalize(alias)),
        _ => None,
    }
}

fn implicit_name(expr: &Expr) -> Option<String> {
    let keyword = match without_casts(expr) {
        Expr::Function(call) => return Some(builtin_name(&call.name)),
        Expr::Collate { expr, .. } => return implicit_name(expr),
        Expr::Subquery(query) => {
            return first_select(&query.body)?.projection.first().map(item_name);
        }
        Expr::CompoundFieldAccess { root, access_chain } => {
            let last_field = access_chain.iter().rev().find_map(|access| match access {
                AccessExpr::Dot(field) => column_name(field),
                AccessExpr::Subscript(_) => None,
            });
            return last_field.or_else(|| implicit_name(root));
        }
        Expr::Array(_) => "array",
        Expr::AtTimeZone { .. } => "timezone",
        Expr::Case { .. } => "case",
        Expr::Ceil { .. } => "ceil",
        Expr::Exists { .. } => "exists",
        Expr::Extract { .. } => "extract",
        Expr::Floor { .. } => "floor",
        Expr::Interval(_) => "interval",
        Expr::Position { .. } => "position",
        Expr::Substring { shorthand: true, .. } => "substr",
        Expr::Substring { .. } => "substring",
        Expr::Trim { .. } => "btrim",
        operand => return column_name(operand),
    };
    Some(keyword.to_owned())
}

/// Returns `t` for `t.*`, and an empty string for `*`.
fn wildcard_table(item: &SelectItem) -> Option<String> {
    match item {
        SelectItem::Wildcard(_) => Some(String::new()),
        SelectItem::QualifiedWildcard(SelectItemQualifiedWildcardKind::ObjectName(table), _) => {
            table.0.last()?.as_ident().map(normalize)
        }
        _ => None,
    }
}

/// Returns whether a wildcard certainly selects the column after which an expression is named.
fn is_in_wildcard(expr: &Expr, wildcards: &HashSet<String>) -> bool {
    match without_casts(expr) {
        Expr::Identifier(_) => wildcards.contains(""),
        Expr::CompoundIdentifier(parts) => {
            let table = parts.iter().nth_back(1).map(normalize);
            wildcards.contains("") || table.is_some_and(|table| wildcards.contains(&table))
        }
        _ => false,
    }
}

/// Returns the names in `ORDER BY` that refer to input columns, for which DataFusion would prefer an alias.
fn sort_inputs(sort_keys: &[OrderByExpr]) -> HashSet<String> {
    let mut names = HashSet::new();
    for key in sort_keys.iter().filter(|key| !matches!(key.expr, Expr::Identifier(_))) {
        let _: ControlFlow<()> = visit_expressions(key, |expr| {
            names.extend(column_name(expr));
            ControlFlow::Continue(())
        });
    }
    names
}

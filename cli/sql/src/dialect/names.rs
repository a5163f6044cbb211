//! Names result columns as PostgreSQL does: `count(*)` is `count`, and `1 + 1` is `?column?`.
//!
//! PostgreSQL allows duplicate names, but DataFusion does not. A column whose name would conflict therefore gets a
//! unique alias in the plan, which is translated back for the client.

use std::collections::{HashMap, HashSet};
use std::mem;
use std::ops::ControlFlow;

use datafusion::common::DFSchema;
use datafusion::sql::sqlparser::ast::{
    AccessExpr, Distinct, Expr, Ident, OrderByExpr, OrderByKind, PipeOperator, Query, Select,
    SelectItem, SelectItemQualifiedWildcardKind, SetExpr, Statement, Value, Values, Visit,
    VisitMut, VisitorMut, visit_expressions,
};

use super::syntax::{
    builtin_name, column_name, contains, first_select, is_window_call, normalize, parser, take,
    without_casts,
};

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

    fn name_operand(&mut self, body: &mut SetExpr) {
        match body {
            // Only a query can restore hidden names. The visitor reaches the new query later.
            SetExpr::Select(select)
                if select.having.is_some() || matches!(select.distinct, Some(Distinct::On(_))) =>
            {
                let mut query = parser("SELECT 1")
                    .and_then(|mut parser| Ok(parser.parse_query()?))
                    .expect("the template is valid");
                mem::swap(&mut *query.body, body);
                *body = SetExpr::Query(query);
            }
            SetExpr::Select(select) => drop(self.name_select(select, &mut [])),
            SetExpr::SetOperation { left, right, .. } => {
                self.name_operand(left);
                self.name_operand(right);
            }
            _ => {}
        }
    }

    /// Names the columns, and hides each name that would shadow an input column. Returns the projection that restores
    /// the hidden names for an enclosing query.
    fn name_select(
        &mut self,
        select: &mut Select,
        sort_keys: &mut [OrderByExpr],
    ) -> Option<PipeOperator> {
        let mut wildcards: HashSet<_> =
            select.projection.iter().filter_map(wildcard_table).collect();
        // With only one table, `t.*` is the same as `*`.
        if !wildcards.is_empty() && matches!(&select.from[..], [table] if table.joins.is_empty()) {
            wildcards.insert(String::new());
        }

        let declared_names: HashSet<_> =
            select.projection.iter().filter_map(declared_name).collect();

        if select.distinct == Some(Distinct::Distinct) && wildcards.is_empty() {
            sort_by_position(&select.projection, sort_keys);
        }

        let sort_key_count = sort_keys.len();
        let mut keys: Vec<_> = sort_keys.iter_mut().map(|key| &mut key.expr).collect();
        if let Some(Distinct::On(distinct_keys)) = &mut select.distinct {
            keys.extend(distinct_keys);
        }

        // These names refer to input columns, but DataFusion would prefer an alias.
        let mut inputs = column_names(&select.having);
        for key in keys.iter().filter(|key| bare_name(key).is_none()) {
            inputs.extend(column_names(&**key));
        }
        if keys.iter().any(|key| contains(&**key, is_window_call)) {
            inputs.extend(column_names(&select.named_window));
        }

        let mut restored = Vec::new();
        let mut has_hidden_names = false;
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
            let has_conflict = is_duplicate
                || (!has_alias && is_in_wildcard(expr, &wildcards))
                || (!has_alias && !is_column && declared_names.contains(&name));
            let is_hidden = !has_conflict
                && inputs.contains(&name)
                && column_name(expr).as_ref() != Some(&name);

            let reference = if is_column && !has_conflict {
                expr.clone()
            } else {
                let alias =
                    if has_conflict || is_hidden { self.unique_alias(&name) } else { name.clone() };
                let alias = Ident::with_quote('"', alias);
                *item = SelectItem::ExprWithAlias { expr: take(expr), alias: alias.clone() };
                Expr::Identifier(alias)
            };

            has_hidden_names |= is_hidden;
            restored.push(if is_hidden {
                SelectItem::ExprWithAlias {
                    expr: reference.clone(),
                    alias: Ident::with_quote('"', &name),
                }
            } else {
                SelectItem::UnnamedExpr(reference.clone())
            });
            outputs.insert(name, (!is_duplicate).then_some(reference));
        }

        // A bare name in ORDER BY or DISTINCT ON refers to a result column, even if input columns have that name too.
        // Each clause replaces a name only once, which bounds the copies.
        let (sort_keys, distinct_keys) = keys.split_at_mut(sort_key_count);
        for clause in [sort_keys, distinct_keys] {
            let mut outputs = outputs.clone();
            for key in clause {
                if let Some(reference) = bare_name(key).and_then(|name| outputs.remove(&name)?) {
                    **key = reference;
                }
            }
        }

        (has_hidden_names && wildcards.is_empty())
            .then_some(PipeOperator::Select { exprs: restored })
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
        // Parentheses must not hide the input columns from ORDER BY.
        while let SetExpr::Query(inner) = query.body.as_mut()
            && query.order_by.is_some()
            && let Query {
                with: None, order_by: None, limit_clause: None, fetch: None, body, ..
            } = inner.as_mut()
        {
            let empty = SetExpr::Values(Values {
                explicit_row: false,
                value_keyword: false,
                rows: Vec::new(),
            });
            *query.body = mem::replace(body.as_mut(), empty);
        }

        let sort_keys = match query.order_by.as_mut().map(|order| &mut order.kind) {
            Some(OrderByKind::Expressions(sort_keys)) => sort_keys.as_mut_slice(),
            _ => &mut [],
        };
        match query.body.as_mut() {
            SetExpr::Select(select) => {
                query.pipe_operators.extend(self.name_select(select, sort_keys))
            }
            body => self.name_operand(body),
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

/// Replaces sort keys that repeat a selected expression, which DataFusion does not recognize after `DISTINCT`.
fn sort_by_position(projection: &[SelectItem], sort_keys: &mut [OrderByExpr]) {
    for OrderByExpr { expr: key, .. } in sort_keys {
        let is_key = |item: &SelectItem| match item {
            SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. } => expr == key,
            _ => false,
        };
        if bare_name(key).is_none()
            && !matches!(key, Expr::Value(_))
            && let Some(index) = projection.iter().position(is_key)
        {
            *key = Expr::value(Value::Number((index + 1).to_string(), false));
        }
    }
}

fn bare_name(expr: &Expr) -> Option<String> {
    match expr {
        Expr::Identifier(name) => Some(normalize(name)),
        Expr::Nested(inner) => bare_name(inner),
        _ => None,
    }
}

fn column_names(tree: &impl Visit) -> HashSet<String> {
    let mut names = HashSet::new();
    let _: ControlFlow<()> = visit_expressions(tree, |expr| {
        names.extend(column_name(expr));
        ControlFlow::Continue(())
    });
    names
}

//! Qualifies the common columns of `JOIN ... USING`, which DataFusion finds ambiguous outside the select list.

use std::collections::HashMap;
use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    Expr, Ident, JoinConstraint, JoinOperator, ObjectName, OrderBy, OrderByKind, Query, Select,
    SetExpr, TableFactor, TableWithJoins, VisitMut, VisitorMut,
};

use crate::dialect::syntax::{column_name, normalize};

/// Qualifies the common columns within the expressions of `ORDER BY`, where a bare name may mean a result column.
pub fn qualify_sort_keys(query: &mut Query) {
    let (SetExpr::Select(select), Some(OrderBy { kind: OrderByKind::Expressions(keys), .. })) =
        (query.body.as_ref(), &mut query.order_by)
    else {
        return;
    };
    let [tables] = &select.from[..] else { return };

    let mut qualifier = Qualifier { tables: common_columns(tables), depth: 0 };
    for key in keys.iter_mut().filter(|key| column_name(&key.expr).is_none()) {
        let _ = key.visit(&mut qualifier);
    }
}

/// Replaces each unqualified common column with that of a table which the join never fills with nulls.
pub fn qualify_common_columns(select: &mut Select) {
    let [tables] = &select.from[..] else { return };
    let mut qualifier = Qualifier { tables: common_columns(tables), depth: 0 };
    if qualifier.tables.is_empty() {
        return;
    }

    let _ = select.selection.visit(&mut qualifier);
    let _ = select.having.visit(&mut qualifier);
    let _ = select.group_by.visit(&mut qualifier);
    let _ = select.named_window.visit(&mut qualifier);
    let _ = select.projection.visit(&mut qualifier);
    for join in &mut select.from[0].joins {
        let _ = join.join_operator.visit(&mut qualifier);
    }
}

/// Returns the table that stands for each common column. Right and full joins with `USING` are rejected.
fn common_columns(tables: &TableWithJoins) -> HashMap<String, Ident> {
    use JoinOperator::{Inner, Join, Left, LeftOuter};

    let mut owners = HashMap::new();
    for (position, join) in tables.joins.iter().enumerate() {
        let (columns, owner) = match &join.join_operator {
            Join(JoinConstraint::Using(columns))
            | Inner(JoinConstraint::Using(columns))
            | Left(JoinConstraint::Using(columns))
            | LeftOuter(JoinConstraint::Using(columns))
                if position == 0 =>
            {
                (columns, &tables.relation)
            }
            Join(JoinConstraint::Using(columns)) | Inner(JoinConstraint::Using(columns)) => {
                (columns, &join.relation)
            }
            _ => continue,
        };

        let Some(owner) = table_name(owner) else { continue };
        for column in columns.iter().filter_map(last_part) {
            owners.entry(normalize(column)).or_insert_with(|| owner.clone());
        }
    }
    owners
}

fn table_name(table: &TableFactor) -> Option<&Ident> {
    match table {
        TableFactor::Table { alias: Some(alias), .. }
        | TableFactor::Derived { alias: Some(alias), .. } => Some(&alias.name),
        TableFactor::Table { name, args: None, .. } => last_part(name),
        _ => None,
    }
}

fn last_part(name: &ObjectName) -> Option<&Ident> {
    name.0.last()?.as_ident()
}

struct Qualifier {
    tables: HashMap<String, Ident>,
    /// The number of enclosing subqueries, whose own columns may have the same names.
    depth: usize,
}

impl VisitorMut for Qualifier {
    type Break = ();

    fn pre_visit_query(&mut self, _: &mut Query) -> ControlFlow<()> {
        self.depth += 1;
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, _: &mut Query) -> ControlFlow<()> {
        self.depth -= 1;
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<()> {
        if self.depth == 0
            && let Expr::Identifier(column) = expr
            && let Some(table) = self.tables.get(&normalize(column))
        {
            *expr = Expr::CompoundIdentifier(vec![table.clone(), column.clone()]);
        }
        ControlFlow::Continue(())
    }
}

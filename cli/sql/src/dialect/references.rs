//! Finds the tables and functions that a statement uses.
//!
//! DataFusion's own search takes exponential time for nested `WITH` clauses, and mistakes table functions for tables.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use datafusion::common::{DataFusionError, Result, TableReference};
use datafusion::sql::planner::object_name_to_table_reference;
use datafusion::sql::sqlparser::ast::{Expr, Query, TableFactor, Visit, Visitor};

use super::syntax::{builtin_name, contains, normalize, stop_on_error};

/// Returns the tables that a tree reads, without its common table expressions (CTEs).
pub fn table_references(tree: &impl Visit) -> Result<BTreeSet<TableReference>> {
    let mut collector = Collector::default();
    let outcome = tree.visit(&mut collector);
    outcome.break_value().map_or(Ok(collector.tables), Err)
}

/// Returns whether a tree calls a function whose name satisfies the predicate.
pub fn calls_function(tree: &impl Visit, predicate: impl Fn(&str) -> bool) -> bool {
    contains(
        tree,
        |expr| matches!(expr, Expr::Function(call) if predicate(&builtin_name(&call.name))),
    )
}

/// The CTEs of an enclosing query.
struct Scope {
    names: Vec<String>,
    /// The number of leading names that are defined at the visitor's position.
    visible: usize,
}

#[derive(Default)]
struct Collector {
    scopes: Vec<Scope>,
    tables: BTreeSet<TableReference>,
}

impl Visitor for Collector {
    type Break = DataFusionError;

    fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<Self::Break> {
        let ctes = query.with.iter().flat_map(|with| &with.cte_tables);
        let names = ctes.map(|cte| normalize(&cte.alias.name)).collect();
        let is_recursive = query.with.as_ref().is_some_and(|with| with.recursive);
        self.scopes.push(Scope { names, visible: usize::from(is_recursive) });
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, _: &Query) -> ControlFlow<Self::Break> {
        self.scopes.pop();

        // The CTEs are the first subqueries of their query, and are visited in order.
        if let Some(parent) = self.scopes.last_mut() {
            parent.visible += 1;
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_table_factor(&mut self, factor: &TableFactor) -> ControlFlow<Self::Break> {
        if let TableFactor::Table { name, args: None, .. } = factor {
            let table = stop_on_error(object_name_to_table_reference(name.clone(), true))?;
            let mut ctes =
                self.scopes.iter().flat_map(|scope| scope.names.iter().take(scope.visible));
            if table.schema().is_some() || !ctes.any(|cte| cte == table.table()) {
                self.tables.insert(table);
            }
        }
        ControlFlow::Continue(())
    }
}

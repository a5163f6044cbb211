//! Rejects queries that write, or that would grow too large while they are planned.
//!
//! DataFusion copies a CTE into each reference, an expression into each filter on its column, and the operands of some
//! operators. A short query can therefore grow exponentially, so the limits apply to its size after this expansion.

use std::collections::HashMap;
use std::ops::ControlFlow;

use datafusion::common::Result;
use datafusion::common::tree_node::{TreeNode, TreeNodeRecursion};
use datafusion::logical_expr::{Expr, LogicalPlan};
use datafusion::sql::sqlparser::ast::{self, Visit, Visitor};

use crate::error::{SqlError, sqlstate};

const MAX_EXPRESSION_DEPTH: usize = 256;
const MAX_EXPRESSIONS: usize = 100_000;
const MAX_RELATIONS: usize = 500;
const MAX_JOINED_TABLES: usize = 64;
/// This limit and the next are those of PostgreSQL.
const MAX_GROUPING_SETS: usize = 4096;
const MAX_COLUMNS: usize = 1664;

/// The estimated memory of one expression, in the syntax tree and in the plan. A long literal counts as several.
const EXPRESSION_BYTES: usize = 1024;
/// The weight of a call that may be folded into a long literal.
const GENERATOR_WEIGHT: usize = 64;
/// How often the planner may repeat the operands of `ANY` and `ALL`.
const QUANTIFIER_COPIES: usize = 4;
/// The planner revisits an expression for each one that encloses it, so a deep expression counts as several.
const LEVELS_PER_COPY: usize = 16;

pub fn check_limit(items: &str, count: usize, limit: usize) -> Result<(), SqlError> {
    if count <= limit {
        return Ok(());
    }
    let message = format!(
        "the statement is too complex: it has more than {limit} {items}; simplify or split it"
    );
    Err(SqlError::new(sqlstate::STATEMENT_TOO_COMPLEX, message))
}

pub fn read_only_error(command: &str) -> SqlError {
    let message = format!(
        "cannot execute {command}: stela-sql is read-only; use stela sql or a client library"
    );
    SqlError::new(sqlstate::READ_ONLY_SQL_TRANSACTION, message)
}

/// Checks a syntax tree, and estimates how many bytes it takes once it is prepared.
pub fn check_syntax(statement: &ast::Statement) -> Result<usize, SqlError> {
    let mut checker = SyntaxChecker::default();
    match statement.visit(&mut checker) {
        ControlFlow::Break(error) => Err(error),
        ControlFlow::Continue(()) => {
            Ok((checker.size.expressions + 4 * checker.size.relations) * EXPRESSION_BYTES)
        }
    }
}

#[derive(Clone, Copy, Default)]
struct Size {
    expressions: usize,
    relations: usize,
}

#[derive(Clone, Copy)]
struct Level {
    /// How often the planner repeats the expression.
    copies: usize,
    is_case: bool,
}

#[derive(Default)]
struct SyntaxChecker {
    size: Size,
    /// The current expression and those that enclose it.
    levels: Vec<Level>,
    /// The size at the start of each enclosing query.
    query_starts: Vec<Size>,
    cte_names: HashMap<*const ast::Query, String>,
    cte_sizes: HashMap<String, Size>,
}

fn enforce(items: &str, count: usize, limit: usize) -> ControlFlow<SqlError> {
    check_limit(items, count, limit).map_or_else(ControlFlow::Break, ControlFlow::Continue)
}

/// Recognizes a type such as `int[1000000000]`, for which even a null allocates all elements.
fn has_array_size(data_type: &ast::DataType) -> bool {
    data_type.to_string().replace("[]", "").contains('[')
}

/// Rejects the optional size of a t-digest, which is allocated outside the memory pool.
fn check_digest_size(expression: &Expr) -> Result<(), SqlError> {
    let (name, arguments) = match expression {
        Expr::AggregateFunction(call) => (call.func.name(), call.params.args.len()),
        Expr::WindowFunction(call) => (call.fun.name(), call.params.args.len()),
        _ => return Ok(()),
    };
    if matches!(
        (name, arguments),
        ("approx_percentile_cont", 3..) | ("approx_percentile_cont_with_weight", 4..)
    ) {
        let message = format!("{name} does not support a number of centroids; omit it");
        return Err(SqlError::new(sqlstate::FEATURE_NOT_SUPPORTED, message));
    }
    Ok(())
}

fn grouping_sets(expression: &ast::Expr) -> usize {
    match expression {
        ast::Expr::Cube(columns) => columns.iter().fold(1, |sets, _| sets.saturating_mul(2)),
        ast::Expr::Rollup(columns) => columns.len() + 1,
        ast::Expr::GroupingSets(sets) => sets.len(),
        _ => 1,
    }
}

impl SyntaxChecker {
    fn level(&self) -> Level {
        self.levels.last().copied().unwrap_or(Level { copies: 1, is_case: false })
    }

    fn add(&mut self, size: Size) -> ControlFlow<SqlError> {
        self.size.expressions += size.expressions * self.level().copies;
        self.size.relations += size.relations;
        enforce("expressions after expansion", self.size.expressions, MAX_EXPRESSIONS)?;
        enforce("tables and subqueries after expansion", self.size.relations, MAX_RELATIONS)
    }
}

impl Visitor for SyntaxChecker {
    type Break = SqlError;

    fn pre_visit_statement(&mut self, _: &ast::Statement) -> ControlFlow<SqlError> {
        if self.query_starts.is_empty() {
            return ControlFlow::Continue(());
        }
        ControlFlow::Break(read_only_error("a write inside a query"))
    }

    fn pre_visit_query(&mut self, query: &ast::Query) -> ControlFlow<SqlError> {
        if !query.locks.is_empty() {
            return ControlFlow::Break(read_only_error("SELECT with a locking clause"));
        }

        self.query_starts.push(self.size);
        for cte in query.with.iter().flat_map(|with| &with.cte_tables) {
            self.cte_names.insert(&raw const *cte.query, cte.alias.name.value.to_lowercase());
        }

        // The visitor has no hook for set operations, so their chain is measured before it descends.
        let mut bodies = vec![query.body.as_ref()];
        while let Some(body) = bodies.pop() {
            match body {
                ast::SetExpr::SetOperation { left, right, .. } => {
                    bodies.extend([left.as_ref(), right.as_ref()])
                }
                _ => self.add(Size { expressions: 0, relations: 1 })?,
            }
        }
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, query: &ast::Query) -> ControlFlow<SqlError> {
        let start = self.query_starts.pop().unwrap_or_default();
        if let Some(name) = self.cte_names.remove(&std::ptr::from_ref(query)) {
            // Scopes are ignored, so a name stands for the largest CTE that has it.
            let size = self.cte_sizes.entry(name).or_default();
            size.expressions = size.expressions.max(self.size.expressions - start.expressions);
            size.relations = size.relations.max(self.size.relations - start.relations);

            // A CTE counts in full only where it is used.
            self.size.relations = start.relations + 1;
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_select(&mut self, select: &ast::Select) -> ControlFlow<SqlError> {
        if select.into.is_some() {
            return ControlFlow::Break(read_only_error("SELECT INTO"));
        }

        if let ast::GroupByExpr::Expressions(groups, _) = &select.group_by {
            let sets = groups.iter().map(grouping_sets).fold(1, usize::saturating_mul);
            enforce("grouping sets", sets, MAX_GROUPING_SETS)?;
        }
        enforce("columns", select.projection.len(), MAX_COLUMNS)?;
        enforce(
            "joined tables",
            select.from.iter().map(|from| 1 + from.joins.len()).sum(),
            MAX_JOINED_TABLES,
        )
    }

    fn pre_visit_table_factor(&mut self, _: &ast::TableFactor) -> ControlFlow<SqlError> {
        self.add(Size { expressions: 0, relations: 1 })
    }

    fn pre_visit_relation(&mut self, name: &ast::ObjectName) -> ControlFlow<SqlError> {
        let parts: Vec<_> =
            name.0.iter().filter_map(|part| Some(part.as_ident()?.value.to_lowercase())).collect();
        self.add(self.cte_sizes.get(&parts.join(".")).copied().unwrap_or_default())
    }

    fn pre_visit_expr(&mut self, expression: &ast::Expr) -> ControlFlow<SqlError> {
        if let ast::Expr::Cast { data_type, .. }
        | ast::Expr::TypedString(ast::TypedString { data_type, .. }) = expression
            && has_array_size(data_type)
        {
            let message = format!("the array size in {data_type} is not supported; write []");
            return ControlFlow::Break(SqlError::new(sqlstate::FEATURE_NOT_SUPPORTED, message));
        }

        let parent = self.level();
        self.levels.push(match expression {
            ast::Expr::Nested(_) => parent,
            ast::Expr::Case { .. } if parent.is_case => parent,
            // The planner resolves a CASE once for its type and once for its nullability.
            ast::Expr::Case { .. } => Level { copies: parent.copies * 2, is_case: true },
            ast::Expr::AnyOp { .. } | ast::Expr::AllOp { .. } => {
                Level { copies: parent.copies * QUANTIFIER_COPIES, is_case: false }
            }
            _ => Level { is_case: false, ..parent },
        });
        enforce("nested or chained operators", self.levels.len(), MAX_EXPRESSION_DEPTH)?;
        self.add(Size { expressions: 1 + self.levels.len() / LEVELS_PER_COPY, relations: 0 })
    }

    fn post_visit_expr(&mut self, _: &ast::Expr) -> ControlFlow<SqlError> {
        self.levels.pop();
        ControlFlow::Continue(())
    }

    fn pre_visit_value(&mut self, value: &ast::ValueWithSpan) -> ControlFlow<SqlError> {
        self.add(Size { expressions: value.to_string().len() / EXPRESSION_BYTES, relations: 0 })
    }
}

/// Checks an unoptimized plan. `parameter_bytes` returns the size of the value for a placeholder.
pub fn check_plan(plan: &LogicalPlan, parameter_bytes: impl Fn(&str) -> usize) -> Result<()> {
    PlanChecker { parameter_bytes: &parameter_bytes, total_weight: 0 }.check(plan).map(drop)
}

/// For each column name, the number of expressions that replace it if it is inlined.
type Weights = HashMap<String, usize>;

struct PlanChecker<'a> {
    parameter_bytes: &'a dyn Fn(&str) -> usize,
    total_weight: usize,
}

impl PlanChecker<'_> {
    /// Returns the weights of the plan's computed columns.
    fn check(&mut self, plan: &LogicalPlan) -> Result<Weights> {
        if matches!(
            plan,
            LogicalPlan::Ddl(_)
                | LogicalPlan::Dml(_)
                | LogicalPlan::Copy(_)
                | LogicalPlan::Statement(_)
        ) {
            return Err(read_only_error("this statement").into());
        }
        plan.apply_subqueries(|subquery| {
            self.check(subquery).map(|_| TreeNodeRecursion::Continue)
        })?;

        let mut columns = Weights::new();
        for input in plan.inputs() {
            for (name, weight) in self.check(input)? {
                let heaviest = columns.entry(name).or_default();
                *heaviest = weight.max(*heaviest);
            }
        }

        let mut weights = Vec::new();
        plan.apply_expressions(|expression| {
            let weight = self.weigh(expression, &columns)?;
            weights.push(weight);
            self.total_weight += weight;
            check_limit("expressions after expansion", self.total_weight, MAX_EXPRESSIONS)?;
            Ok(TreeNodeRecursion::Continue)
        })?;

        if matches!(plan, LogicalPlan::Projection(_)) {
            check_limit("columns", weights.len(), MAX_COLUMNS)?;
            let computed =
                plan.schema().fields().iter().zip(weights).filter(|(_, weight)| *weight > 1);
            columns = computed.map(|(field, weight)| (field.name().clone(), weight)).collect();
        }
        Ok(columns)
    }

    fn weigh(&self, expression: &Expr, columns: &Weights) -> Result<usize> {
        check_digest_size(expression)?;

        let mut operands = 0;
        expression.apply_children(|operand| {
            operands += self.weigh(operand, columns)?;
            Ok(TreeNodeRecursion::Continue)
        })?;
        check_limit("expressions after expansion", operands, MAX_EXPRESSIONS)?;

        Ok(match expression {
            Expr::Column(column) => columns.get(&column.name).copied().unwrap_or(1),
            Expr::Literal(value, _) => 1 + value.size() / EXPRESSION_BYTES,
            Expr::Placeholder(placeholder) => {
                1 + (self.parameter_bytes)(&placeholder.id) / EXPRESSION_BYTES
            }
            Expr::Between(_) => 2 * operands,
            // The simplifier turns a list of up to three values into comparisons.
            Expr::InList(list) if list.list.len() <= 3 => list.list.len().max(1) * operands,
            Expr::ScalarFunction(call) => match call.name() {
                "coalesce" | "nvl" => 2 * operands,
                "repeat" | "lpad" | "rpad" | "array_repeat" | "array_resize" | "range"
                | "generate_series" => GENERATOR_WEIGHT + operands,
                _ => 1 + operands,
            },
            // Each row would get a copy of its entire frame, outside the memory pool.
            Expr::WindowFunction(call) if matches!(call.fun.name(), "array_agg" | "string_agg") => {
                let message = format!(
                    "{} is not supported as a window function; use GROUP BY",
                    call.fun.name()
                );
                return Err(SqlError::new(sqlstate::FEATURE_NOT_SUPPORTED, message).into());
            }
            _ => 1 + operands,
        })
    }
}

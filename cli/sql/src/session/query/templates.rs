//! Reuses the plan of a key lookup for a client that does not prepare it. Planning takes longer than such a read.
//!
//! **Invariant**: constants are replaced with parameters only if the tablets then answer the entire query. A lookup
//! treats both alike, whereas DataFusion's type coercion does not.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;

use datafusion::arrow::datatypes::DataType;
use datafusion::common::ScalarValue;
use datafusion::sql::sqlparser::ast::{
    Expr, SetExpr, Statement, Value, visit_expressions, visit_expressions_mut,
};

use super::Plan;

const MAX_TEMPLATES: usize = 16;
const MAX_TEMPLATE_BYTES: usize = 2048;
const MAX_PARAMETERS: usize = 100;

/// A statement without the constants of its `WHERE` clause.
#[derive(PartialEq)]
pub struct Template {
    pub statement: Box<Statement>,
    pub parameter_types: Vec<Option<DataType>>,
}

impl Template {
    /// Returns the template of a statement, and its constants. A statement with parameters is its own template.
    pub fn new(statement: &Statement, declared: &[Option<DataType>]) -> (Self, Vec<ScalarValue>) {
        let mut statement = Box::new(statement.clone());
        if !declared.is_empty() || has_placeholders(&statement) {
            return (Self { statement, parameter_types: declared.to_vec() }, Vec::new());
        }

        let constants = take_constants(&mut statement);
        let parameter_types = constants.iter().map(|value| Some(value.data_type())).collect();
        (Self { statement, parameter_types }, constants)
    }

    /// Returns whether the template is small enough to be kept outside the memory pool.
    pub fn is_small(&self) -> bool {
        self.parameter_types.len() <= MAX_PARAMETERS
            && self.statement.to_string().len() <= MAX_TEMPLATE_BYTES
    }
}

fn has_placeholders(statement: &Statement) -> bool {
    let search = visit_expressions(statement, |expr| match expr {
        Expr::Value(literal) if matches!(literal.value, Value::Placeholder(_)) => {
            ControlFlow::Break(())
        }
        _ => ControlFlow::Continue(()),
    });
    search.is_break()
}

/// Replaces the strings and integers of the `WHERE` clause with placeholders, and returns them.
fn take_constants(statement: &mut Statement) -> Vec<ScalarValue> {
    let mut constants = Vec::new();
    let Statement::Query(query) = statement else { return constants };
    let SetExpr::Select(select) = query.body.as_mut() else { return constants };

    let _: ControlFlow<()> = visit_expressions_mut(&mut select.selection, |expr| {
        if let Expr::Value(literal) = expr
            && let Some(constant) = to_scalar(&literal.value)
        {
            constants.push(constant);
            literal.value = Value::Placeholder(format!("${}", constants.len()));
        }
        ControlFlow::Continue(())
    });
    constants
}

fn to_scalar(literal: &Value) -> Option<ScalarValue> {
    match literal {
        Value::SingleQuotedString(text) => Some(text.as_str().into()),
        Value::Number(digits, _) => digits.parse::<i64>().ok().map(Into::into),
        _ => None,
    }
}

/// The plans of a session's latest templates.
#[derive(Default)]
pub struct TemplateCache(VecDeque<(Template, Arc<Plan>)>);

impl TemplateCache {
    pub fn get(&self, template: &Template) -> Option<Arc<Plan>> {
        self.0.iter().find(|(cached, _)| cached == template).map(|(_, plan)| plan.clone())
    }

    pub fn insert(&mut self, template: Template, plan: Arc<Plan>) {
        self.0.retain(|(cached, _)| *cached != template);
        self.0.push_front((template, plan));
        self.0.truncate(MAX_TEMPLATES);
    }
}

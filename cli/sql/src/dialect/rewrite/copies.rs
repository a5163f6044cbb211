//! Bounds the growth of a statement whose rewrites repeat parts of it.

use std::fmt::Display;

use datafusion::common::{Result, not_impl_err};
use datafusion::sql::sqlparser::ast::{Expr, Visit};

use crate::dialect::syntax::{contains, is_random};
use crate::error::{SqlError, sqlstate};

const MAX_COPIED_BYTES: usize = 128 << 10;

/// Counts the SQL text that has been copied within one statement.
#[derive(Default)]
pub struct CopyBudget {
    copied_bytes: usize,
}

impl CopyBudget {
    pub fn copy<T: Clone + Display + Visit>(&mut self, tree: &T) -> Result<T> {
        self.copied_bytes += tree.to_string().len();
        if self.copied_bytes > MAX_COPIED_BYTES {
            let message = format!(
                "row comparisons, named windows and positions expand to more than {MAX_COPIED_BYTES} bytes; split \
                 the query"
            );
            return Err(SqlError::new(sqlstate::STATEMENT_TOO_COMPLEX, message).into());
        }

        if contains(tree, is_unrepeatable) {
            return not_impl_err!(
                "{tree} would be evaluated repeatedly; compute it as a column of a subquery in FROM"
            );
        }
        Ok(tree.clone())
    }
}

/// Recognizes random values, and subqueries, which can refer to a CTE of any size.
fn is_unrepeatable(expr: &Expr) -> bool {
    is_random(expr)
        || matches!(expr, Expr::Subquery(_) | Expr::InSubquery { .. } | Expr::Exists { .. })
}

//! Reads Stela's tables for DataFusion, and leaves as much of the work as possible to the tablets.
//!
//! A [`table`] has the SQL types in [`columns`]. Each filter of a query that the tablets might apply becomes a
//! [`predicate`], and the predicates become a [`selection`]: an index, its [`keys`], a time range and row filters. A
//! [`read`] streams the selected rows, either as the plan node in [`exec`] or, without an optimizer, as a [`lookup`].
//! Constants get a column's unit in [`timestamps`], and [`comparisons`] makes DataFusion treat them as the tablets do.
//! The [`simplifier`] keeps it from merging lists incorrectly. An as-of join reads single rows with [`newest`].
//!
//! **Invariant**: the rows of a table are those of its first index, and pushdown never changes a result.

mod columns;
mod comparisons;
mod exec;
mod keys;
mod lookup;
mod newest;
mod predicate;
mod read;
mod selection;
mod simplifier;
mod table;
mod timestamps;

use std::sync::Arc;

use datafusion::execution::SessionStateBuilder;
use datafusion::optimizer::OptimizerRule as _;

pub use self::columns::{index_columns, table_schema};
pub use self::lookup::KeyLookup;
pub use self::newest::{NewestRows, TimeBound};
pub use self::selection::Selection;
pub use self::table::{StelaTable, set_pushdown};
pub use self::timestamps::nanos_per;

/// Adds the optimizer rules of scans.
pub fn register(mut builder: SessionStateBuilder) -> SessionStateBuilder {
    let optimizer = builder.optimizer().get_or_insert_default();
    let simplifier = Arc::new(simplifier::Simplifier::default());
    for rule in optimizer.rules.iter_mut().filter(|rule| rule.name() == simplifier.name()) {
        *rule = simplifier.clone();
    }

    optimizer.rules.insert(0, Arc::new(comparisons::CorrectComparisons));
    builder.with_physical_optimizer_rule(Arc::new(exec::LimitRowsPerKey))
}

//! Joins each row with the newest earlier row of a table.
//!
//! [`syntax`] gives `ASOF JOIN` and OpenMLDB's `LAST JOIN` one form. The [`planner`] finds the index that a join's
//! conditions name, and builds a [`node`]. Its operator, in [`exec`], reads that index once for each row on the left.
//!
//! **Invariant**: the index applies every condition of a join, or the join is rejected.

mod exec;
mod node;
mod planner;
mod syntax;

pub use self::exec::QueryPlannerWithAsOf;
pub use self::planner::AsOfPlanner;
pub use self::syntax::{nest_joins, translate_tokens};

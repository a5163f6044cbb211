//! Features of an entity at a point in time: aggregates over windows of its recent rows, and columns of its newest row
//! in other tables.
//!
//! A [`FeatureDefinition`] is plain data. [`FeaturePlan`] checks it against the tables, and groups the windows by key.
//! A [`WindowPass`] then computes all windows of one key from a single pass over its rows, which the client fetches.
//! For a training set, a [`KeyPass`] slides the same windows over those rows for all entities of the key.

mod definition;
mod pass;
mod plan;
mod planner;
mod retention;
#[cfg(test)]
mod tests;
mod training;

pub use self::definition::{FeatureDefinition, LookupDefinition, WindowDefinition};
pub use self::pass::{Fetch, PassStep, WindowPass};
pub use self::plan::{FeaturePlan, Lookup, Source, Step, Window, nan_to_null};
pub use self::training::{Entities, KeyPass, NextRead, Results, TrainingSet};

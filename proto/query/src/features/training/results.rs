//! Collects the features of a training set, and the reasons why some may differ from what was served.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use stela_types::row::{Field, Value};
use stela_types::schema::TtlKind;

use super::Entities;
use crate::features::{FeaturePlan, Lookup, Source, Step};

/// The features of past entities.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct TrainingSet {
    /// The values of each result field, in the order of the entities.
    pub columns: Vec<Vec<Value>>,
    /// The known reasons why some values may differ from those that were served.
    pub warnings: Vec<String>,
}

/// A training set under construction.
#[derive(Debug)]
pub struct Results {
    pub(super) columns: Vec<Vec<Value>>,
    /// The events that differ from all stored rows with their key and time, although there are some.
    pub(super) unmatched: BTreeSet<usize>,
    /// The events that cannot be told from a stored row of another event.
    pub(super) ambiguous: BTreeSet<usize>,
    /// The names of the lookups that have missed a row because it arrived later, each with its table.
    late_lookups: BTreeMap<String, String>,
}

impl Results {
    /// Returns results in which every value is null.
    #[must_use]
    pub fn new(plan: &FeaturePlan, entities: &Entities) -> Self {
        let nulls = |_| std::iter::repeat_with(|| Value::Null).take(entities.count()).collect();
        Self {
            columns: plan.output.columns.iter().map(nulls).collect(),
            unmatched: BTreeSet::new(),
            ambiguous: BTreeSet::new(),
            late_lookups: BTreeMap::new(),
        }
    }

    /// Returns whether [`add_late_rows`](Self::add_late_rows) has been called for this lookup.
    #[must_use]
    pub fn has_late_rows(&self, lookup: &Lookup) -> bool {
        self.late_lookups.contains_key(&lookup.name)
    }

    /// Records that a lookup has found nothing for an entity, because the row arrived after the entity's time.
    pub fn add_late_rows(&mut self, source: &Source, lookup: &Lookup) {
        self.late_lookups.insert(lookup.name.clone(), source.table.name.clone());
    }

    /// Returns the training set. `now` is the current time since 1970.
    #[must_use]
    pub fn finish(self, plan: &FeaturePlan, entities: &Entities, now: Duration) -> TrainingSet {
        let mut warnings = Vec::new();
        warnings.extend(describe(
            self.unmatched.into_iter(),
            "the event differs from every stored row with its key and time, so it counts twice if it is one of them: pass the values that were stored",
        ));
        warnings.extend(describe(
            self.ambiguous.into_iter(),
            "the event equals several stored rows with its key and time, and is taken for the earliest: add a column that tells them apart",
        ));
        warnings.extend(earlier_events_warning(plan, entities));

        for (source, step) in &plan.steps {
            warnings.extend(expiry_warning(source, step, entities, now));
        }
        for (name, table) in self.late_lookups {
            warnings.push(format!(
                "lookup '{name}' misses rows that were written to table {table} after the entity's time: set \"latest\": true to find them"
            ));
        }
        TrainingSet { columns: self.columns, warnings }
    }
}

/// Reports the events whose own time precedes a separate time field. Their windows cover their stored rows.
fn earlier_events_warning(plan: &FeaturePlan, entities: &Entities) -> Option<String> {
    let (column, unit) =
        plan.event_columns.and(plan.event_time).filter(|column| *column != plan.time)?;
    let is_earlier = |entity: &usize| match entities.field(*entity, column) {
        Field::Whole(time) => i128::from(time) < i128::from(unit.floor(entities.times[*entity])),
        _ => false,
    };

    let [own, separate] = [column, plan.time.0].map(|at| &plan.input.columns[at].name);
    let problem = format!(
        "{own} is before {separate}, so the event counts twice if it is stored: set \"time\": \"{own}\""
    );
    describe((0..entities.count()).filter(is_earlier), &problem)
}

/// Reports the entities whose windows or lookup reach back further than the TTL keeps rows today.
fn expiry_warning(
    source: &Source,
    step: &Step,
    entities: &Entities,
    now: Duration,
) -> Option<String> {
    let ttl = source.ttl();
    if ttl.abs == 0
        || ttl.kind == TtlKind::Latest
        || (ttl.kind == TtlKind::AbsAndLat && ttl.lat == 0)
    {
        return None;
    }
    let range = match step {
        Step::Windows(windows) => windows.iter().filter_map(|window| window.range).max(),
        Step::Lookup(lookup) if lookup.is_latest => return None,
        Step::Lookup(lookup) => lookup.range,
    };

    let oldest_kept = now.saturating_sub(Duration::from_secs(ttl.abs.saturating_mul(60)));
    let is_affected = |entity: &usize| {
        entities.times[*entity].saturating_sub(range.unwrap_or_default()) < oldest_kept
    };
    let problem = format!(
        "rows that the features need may have expired, because index {} of table {} has the TTL {ttl}: use newer entities, or keep a longer history",
        source.index, source.table.name
    );
    describe((0..entities.count()).filter(is_affected), &problem)
}

/// Returns a message about some entities, if there are any.
fn describe(mut entities: impl Iterator<Item = usize>, problem: &str) -> Option<String> {
    let first = entities.next()? + 1;
    Some(match entities.count() {
        0 => format!("entity {first}: {problem}"),
        more => format!("entity {first} and {more} more: {problem}"),
    })
}

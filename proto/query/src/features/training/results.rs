//! Collects the features of a training set, and the reasons why some may differ from what was served.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use stela_types::row::{Field, Value};
use stela_types::schema::{Ttl, TtlKind};

use super::Entities;
use crate::features::{FeaturePlan, Lookup, Source, Step};

const MAX_BUFFERED_VALUES: usize = 512;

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
    columns: Vec<Vec<Value>>,
    /// The values that are not in `columns` yet, each after its field and its entity.
    buffered: Vec<(usize, usize, Value)>,
    /// The events that differ from all stored rows with their key and time, although there are some.
    pub(super) unmatched: BTreeSet<usize>,
    /// The events that cannot be told from a stored row of another event.
    pub(super) ambiguous: BTreeSet<usize>,
    /// The events that see their own row or a later one in an index without a time column.
    pub(super) ahead_of_clock: BTreeSet<usize>,
    /// The events whose lookup depends on the order of events with equal times, which its index does not keep.
    pub(super) unordered: BTreeSet<usize>,
    /// The entities for which a TTL by count may have removed rows of the current step.
    truncated: Vec<usize>,
    expiry_warnings: Vec<String>,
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
            buffered: Vec::new(),
            unmatched: BTreeSet::new(),
            ambiguous: BTreeSet::new(),
            ahead_of_clock: BTreeSet::new(),
            unordered: BTreeSet::new(),
            truncated: Vec::new(),
            expiry_warnings: Vec::new(),
            late_lookups: BTreeMap::new(),
        }
    }

    /// Sets a field of an entity. The entities of a key are scattered, so the writes are buffered to let their cache
    /// misses overlap.
    #[inline]
    pub(super) fn set(&mut self, field: usize, entity: usize, value: Value) {
        self.buffered.push((field, entity, value));
        if self.buffered.len() == MAX_BUFFERED_VALUES {
            self.flush();
        }
    }

    fn flush(&mut self) {
        for (field, entity, value) in self.buffered.drain(..) {
            self.columns[field][entity] = value;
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

    /// Records entities for which a TTL by count may have removed rows of the current step.
    pub fn add_truncated(&mut self, entities: &[usize]) {
        self.truncated.extend(entities);
    }

    /// Ends a step, and reports the entities whose rows `ttl` may have removed. `now` is the current time since 1970.
    pub fn finish_step(
        &mut self,
        source: &Source,
        step: &Step,
        entities: &Entities,
        ttl: Ttl,
        now: Duration,
    ) {
        let mut affected = expired_by_age(step, entities, ttl, now);
        affected.append(&mut self.truncated);
        affected.sort_unstable();
        affected.dedup();

        let problem = format!(
            "rows that the features need may have expired, because index {} of table {} has the TTL {ttl}: use newer entities, or keep a longer history",
            source.index, source.table.name
        );
        self.expiry_warnings.extend(describe(affected.into_iter(), &problem));
    }

    /// Returns the training set.
    #[must_use]
    pub fn finish(mut self, plan: &FeaturePlan, entities: &Entities) -> TrainingSet {
        self.flush();

        let mut warnings = Vec::new();
        warnings.extend(describe(
            self.unmatched.into_iter(),
            "the event differs from every stored row with its key and time, so it counts twice if it is one of them: pass the values that were stored",
        ));
        warnings.extend(describe(
            self.ambiguous.into_iter(),
            "the event equals several stored rows with its key and time, and is taken for the earliest: add a column that tells them apart",
        ));
        warnings.extend(describe(
            self.ahead_of_clock.into_iter(),
            "event times are ahead of the writer's clock, so an index without a time column shows the event its own row or later ones: use an index with the event's time column",
        ));
        warnings.extend(describe(
            self.unordered.into_iter(),
            "a lookup ignores another event with the same time, which serving may have found: use an index with the event's time column",
        ));
        warnings.extend(earlier_events_warning(plan, entities));

        warnings.extend(self.expiry_warnings);
        for (name, table) in self.late_lookups {
            warnings.push(format!(
                "lookup '{name}' misses rows that were written to table {table} after the entity's time: set \"latest\": true to find them"
            ));
        }
        TrainingSet { columns: self.columns, warnings }
    }
}

/// Reports the events whose own time may precede a separate time field. Their windows cover their stored rows.
fn earlier_events_warning(plan: &FeaturePlan, entities: &Entities) -> Option<String> {
    let (column, unit) =
        plan.event_columns.and(plan.event_time).filter(|column| *column != plan.time)?;
    let is_earlier = |entity: &usize| match entities.field(*entity, column) {
        Field::Whole(time) => i128::from(time) < i128::from(unit.floor(entities.times[*entity])),
        _ => false,
    };

    let [own, separate] = [column, plan.time.0].map(|field| &plan.input.columns[field].name);
    if !entities.event_mask[column] && plan.steps.iter().any(|(_, step)| step.reads_events()) {
        let problem = format!(
            "{own} is missing, so the event counts twice if it was stored with a time before {separate}: add the column '{own}'"
        );
        return describe(0..entities.count(), &problem);
    }

    let problem = format!(
        "{own} is before {separate}, so the event counts twice if it is stored: set \"time\": \"{own}\""
    );
    describe((0..entities.count()).filter(is_earlier), &problem)
}

/// Returns the entities whose windows or lookup reach back further than the TTL keeps rows today.
fn expired_by_age(step: &Step, entities: &Entities, ttl: Ttl, now: Duration) -> Vec<usize> {
    let lacks_row_limit = ttl.kind == TtlKind::AbsAndLat && ttl.lat == 0;
    let expires_by_age = ttl.abs != 0 && ttl.kind != TtlKind::Latest && !lacks_row_limit;
    if !expires_by_age {
        return Vec::new();
    }

    let range = match step {
        Step::Windows(windows) => windows.iter().filter_map(|window| window.range).max(),
        Step::Lookup(lookup) if lookup.is_latest => return Vec::new(),
        Step::Lookup(lookup) => lookup.range,
    };

    let oldest_kept = now.saturating_sub(Duration::from_secs(ttl.abs.saturating_mul(60)));
    let is_affected = |entity: &usize| {
        entities.times[*entity].saturating_sub(range.unwrap_or_default()) < oldest_kept
    };
    (0..entities.count()).filter(is_affected).collect()
}

/// Returns a message about some entities, if there are any.
fn describe(mut entities: impl Iterator<Item = usize>, problem: &str) -> Option<String> {
    let first = entities.next()? + 1;
    Some(match entities.count() {
        0 => format!("entity {first}: {problem}"),
        more => format!("entity {first} and {more} more: {problem}"),
    })
}

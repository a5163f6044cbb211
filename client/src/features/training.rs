//! Builds a training set. The entities are grouped by key, and the rows of each key are read once.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, select};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use serde::Serialize;
use stela_query::features::{
    Entities, Fetch, KeyPass, NextRead, Results, Source, Step, TrainingSet,
};
use stela_types::code::{Code, Refusal};
use stela_types::row::{Field, Value};
use stela_types::schema::{Table, TtlKind};
use tokio::sync::Semaphore;

use super::{Features, key_text};
use crate::clock::now;
use crate::{GivenKey, ScanRows, TableHandle, fields};

/// The first pages of this many keys are read concurrently, so that their requests share frames.
const MAX_CONCURRENT_KEYS: usize = 256;
/// At most this many scans read further pages concurrently, because those are much larger than the first.
const MAX_LONG_SCANS: usize = 8;
/// Each page of a scan may have this many times the rows of the one before, up to `MAX_PAGE_ROWS`.
const PAGE_GROWTH: usize = 4;
const MAX_PAGE_ROWS: usize = 16_384;
/// The longest wait for the current TTLs.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

impl Features {
    /// Computes the features that past entities had at their times, from one pass over the rows of each key. A current
    /// event that has been stored since gets the values that [`get`](Self::get) returned just before that.
    ///
    /// `columns` has the entities' values of some [`input`](Self::input) fields, by name. It must include the
    /// [`required_fields`](Self::required_fields).
    ///
    /// # Errors
    /// Fails if a column is missing, unknown or has an invalid value, or if a read fails.
    pub async fn training_set(
        &self,
        columns: BTreeMap<String, Vec<Value>>,
    ) -> Result<TrainingSet, Refusal> {
        let entities = Entities::new(&self.plan, columns)?;
        self.check_units().await?;

        let mut definitions = BTreeMap::new();
        for table in &self.tables {
            if let Entry::Vacant(entry) = definitions.entry(table.name()) {
                // Reads need no nameserver, so the cached TTLs apply if none responds.
                let fetched = fetch_definition(table).await;
                entry.insert(fetched.map_or_else(|| table.routes.definition(), Arc::new));
            }
        }

        let results = Mutex::new(Results::new(&self.plan, &entities));
        for ((source, step), table) in self.plan.steps.iter().zip(&self.tables) {
            let ttl = source.ttl_in(&definitions[table.name()]);
            let is_by_count =
                ttl.lat > 0 && matches!(ttl.kind, TtlKind::Latest | TtlKind::AbsOrLat);
            let long_scans = Semaphore::new(MAX_LONG_SCANS);
            let reader = StepReader {
                source,
                step,
                table,
                entities: &entities,
                results: &results,
                long_scans,
                max_kept_rows: is_by_count.then_some(ttl.lat),
            };

            stream::iter(group_by_key(&entities, &source.key))
                .map(Ok)
                .try_for_each_concurrent(MAX_CONCURRENT_KEYS, |group| reader.read_key(group))
                .await?;

            source.check_unchanged(&table.routes.definition())?;
            results.lock().finish_step(source, step, &entities, ttl, Duration::from_millis(now()));
        }
        Ok(results.into_inner().finish(&self.plan, &entities))
    }

    /// Returns the names of the fields that a training set needs: the time, the keys, and the columns of the current
    /// event that a window aggregates or filters on.
    pub fn required_fields(&self) -> impl Iterator<Item = &str> {
        self.plan.required_fields()
    }

    /// Converts a value to the type of the [`input`](Self::input) field at this position, as [`get`](Self::get) does.
    ///
    /// # Errors
    /// Fails if there is no such field, or if the value does not fit it.
    pub fn input_value(&self, field: usize, value: &impl Serialize) -> Result<Value, Refusal> {
        let column = self.plan.input.columns.get(field).ok_or_else(|| {
            Refusal::new(Code::InvalidParameter, format!("there is no input field {field}"))
        })?;
        Ok(fields::serialize_value(column, value)?)
    }
}

/// Fetches the current definition of a table. Unlike a refresh of its routes, this does not wait for a rate limit.
async fn fetch_definition(table: &TableHandle) -> Option<Table> {
    let admin = table.client.admin();
    let request = pin!(admin.show_table(table.db(), table.name(), false));
    let timeout = pin!(table.client.0.driver.sleep(table.client.extend_timeout(REFRESH_TIMEOUT)));
    let Either::Left((Ok(reply), _)) = select(request, timeout).await else { return None };

    let mut tables = reply.tables.iter().filter_map(|row| row.table.as_ref());
    let definition = tables.find(|other| other.db == table.db() && other.name == table.name())?;
    Table::try_from(definition).ok()
}

/// The reads of one step of the plan.
struct StepReader<'a> {
    source: &'a Source,
    step: &'a Step,
    table: &'a TableHandle,
    entities: &'a Entities,
    results: &'a Mutex<Results>,
    long_scans: Semaphore,
    /// The number of rows of a key beyond which they expire, whatever their age.
    max_kept_rows: Option<u64>,
}

impl<'a> StepReader<'a> {
    /// Evaluates the entities with these numbers, which share a key.
    async fn read_key(&self, group: Vec<usize>) -> Result<(), Refusal> {
        let text = |field: &usize| key_text(self.entities.value(group[0], *field));
        let key: Vec<Option<Bytes>> = self.source.key.iter().map(text).collect();
        if matches!(self.step, Step::Lookup(_)) && key.contains(&None) {
            return Ok(());
        }
        let key = GivenKey::Columns(key);

        let mut pass = KeyPass::new(self.source, self.step, self.entities, &group);
        if self.max_kept_rows.is_some() {
            pass.track_missing_rows();
        }
        while let Some(fetch) = pass.next_fetch() {
            self.read_pages(&key, fetch, &mut pass).await?;
            if !pass.short_of_rows().is_empty()
                && self.may_have_lost_rows(&key, fetch.oldest).await?
            {
                self.results.lock().add_truncated(pass.short_of_rows());
            }
        }

        // A lookup in an index that is ordered by arrival has found nothing. If the key has a later row, the data was
        // probably loaded after the events, which the result reports.
        if let (Step::Lookup(lookup), Some(time)) = (self.step, pass.miss_by_arrival_time()) {
            let is_reported = self.results.lock().has_late_rows(lookup);
            let later = self.scan(&key, &pass).after(time).limit(1);
            if !is_reported && !later.fetch().await?.0.is_empty() {
                self.results.lock().add_late_rows(self.source, lookup);
            }
        }
        Ok(())
    }

    /// Returns whether a TTL by count can have removed rows from `start` on, because newer ones have used it up.
    async fn may_have_lost_rows(&self, key: &GivenKey, start: u64) -> Result<bool, Refusal> {
        let rows = self.table.count(key).index(&self.source.index).start(start).await?;
        Ok(self.max_kept_rows.is_some_and(|limit| rows >= limit))
    }

    /// Feeds a pass with growing pages of a scan, for as long as it needs them.
    async fn read_pages(
        &self,
        key: &GivenKey,
        fetch: Fetch,
        pass: &mut KeyPass<'_, Bytes>,
    ) -> Result<(), Refusal> {
        let mut scan = self.scan(key, pass).start(fetch.oldest);
        if fetch.newest < u64::MAX {
            scan = scan.until(fetch.newest);
        }

        let mut limit = pass.first_page_rows();
        let mut permit = None;
        loop {
            let (mut page, mut rest) = scan.limit(limit).fetch().await?;
            // A scan cannot resume among rows with the time 0, so these are read in one piece.
            if page.len() == limit && page.last().is_some_and(|(time, _)| *time == 0) {
                page.retain(|(time, _)| *time > 0);
                let (rows_at_zero, _) =
                    self.scan(key, pass).until(0).limit(usize::MAX).fetch().await?;
                page.extend(rows_at_zero);
                rest = None;
            }

            let next = pass.add_page(page, rest.is_none(), &mut self.results.lock())?;
            let NextRead::Page = next else { return Ok(()) };
            let Some(rest) = rest else { return Ok(()) };

            // Further pages are larger, so only a few scans read them concurrently.
            scan = rest;
            limit = (limit * PAGE_GROWTH).min(MAX_PAGE_ROWS);
            if permit.is_none() {
                permit = self.long_scans.acquire().await.ok();
            }
        }
    }

    /// Returns a scan of a key in the step's index, with the filter of the pass.
    fn scan(&self, key: &GivenKey, pass: &KeyPass<'_, Bytes>) -> ScanRows<'a, ()> {
        pass.filter()
            .into_iter()
            .fold(self.table.scan(key).index(&self.source.index), ScanRows::filter)
    }
}

/// Returns the numbers of the entities that agree in these fields, for each combination of values.
fn group_by_key(entities: &Entities, fields: &[usize]) -> Vec<Vec<usize>> {
    let mut groups: Vec<Vec<usize>> = Vec::new();
    let mut numbers = HashMap::<Vec<u8>, usize>::new();
    let mut key = Vec::new();

    for entity in 0..entities.count() {
        key.clear();
        for field in fields {
            append_to_key(&mut key, entities.value(entity, *field));
        }

        if let Some(number) = numbers.get(&key) {
            groups[*number].push(entity);
        } else {
            numbers.insert(key.clone(), groups.len());
            groups.push(vec![entity]);
        }
    }
    groups
}

/// Appends bytes that identify a value among those of its column.
fn append_to_key(key: &mut Vec<u8>, value: &Value) {
    key.push(u8::from(matches!(value, Value::Null)));
    match Field::from(value) {
        Field::Null => {}
        Field::Bool(truth) => key.push(truth.into()),
        Field::Whole(number) => key.extend(number.to_le_bytes()),
        Field::Real(number) => key.extend(number.to_le_bytes()),
        Field::Text(text) => {
            key.extend_from_slice(text.as_bytes());
            // This byte never occurs in UTF-8.
            key.push(0xff);
        }
    }
}

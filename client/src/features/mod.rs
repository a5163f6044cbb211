//! Computes features: several windows and lookups for an entity, or for a batch of entities, in one call.
//!
//! An *entity* is what the features describe, such as a card at the time of a payment. A *window* aggregates its rows,
//! and a *lookup* takes fields from the newest matching row. The plan divides this work into *steps*, each of which is
//! either a lookup or a group of windows.
//!
//! The windows of one key share a scan, and all scans of a call run concurrently.

mod training;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt as _, stream};
use serde::Serialize;
use serde::de::DeserializeOwned;
use stela_query::TimedRow;
use stela_query::features::{
    FeatureDefinition, FeaturePlan, Lookup, PassStep, Source, Step, WindowPass, nan_to_null,
};
use stela_types::code::{Code, Refusal};
use stela_types::row::Value;
use stela_types::schema::Table;
use tokio::sync::watch;

use crate::fields::{self, Fields};
use crate::metering::{Pacer, Reserved};
use crate::turn::Turn;
use crate::{Client, GivenKey, ScanRows, TableHandle};

const MAX_ENTITIES: usize = 10_000;
const MAX_RESULT_BYTES: usize = 64 << 20;
const MAX_CONCURRENT_SCANS: usize = 32;
/// Replaces `MAX_CONCURRENT_SCANS` if the client runs inside a server, where each scan reserves memory for its reply.
const MAX_METERED_SCANS: usize = 4;
/// The approximate memory usage of a result field, without its string.
const FIELD_BYTES: usize = 96;

/// A feature definition that has been checked against its tables: see [`Client::features`].
pub struct Features {
    plan: FeaturePlan,
    /// The table of each step.
    tables: Vec<Arc<TableHandle>>,
    /// Whether the stored times of the indexes without a declared unit have been found to be in ms.
    are_units_checked: AtomicBool,
}

/// The input of one result.
struct Entity {
    values: Vec<Value>,
    time: Duration,
    /// The current event as an encoded row, which is fed to the windows before the stored rows.
    event: Option<Vec<u8>>,
}

/// The output of one step: its fields as `(position in the result, value)`, and the memory reserved for them.
#[derive(Default)]
struct Computed {
    fields: Vec<(usize, Value)>,
    reserved: Reserved,
}

impl Computed {
    /// Shrinks a reservation that covers the fields to their size.
    async fn new(fields: Vec<(usize, Value)>, mut reserved: Reserved) -> Result<Self, Refusal> {
        let bytes = fields.iter().map(|(_, value)| FIELD_BYTES + string_bytes(value)).sum();
        reserved.resize(bytes).await?;
        Ok(Self { fields, reserved })
    }
}

fn string_bytes(value: &Value) -> usize {
    if let Value::Varchar(text) = value { text.len() } else { 0 }
}

impl Client {
    /// Opens the tables of a feature definition in a database, and checks the definition against them.
    ///
    /// ```no_run
    /// # async fn f(client: &stela_client::Client) -> Result<(), stela_client::Refusal> {
    /// #[derive(serde::Serialize)]
    /// struct Card<'a> {
    ///     card: &'a str,
    /// }
    /// #[derive(serde::Deserialize)]
    /// struct Risk {
    ///     hour_count: u64,
    /// }
    /// let definition = r#"{"table": "payments",
    ///     "windows": [{"name": "hour", "range": "1h", "aggregates": ["count(*)"]}]}"#;
    /// let features = client.features("shop", &definition.parse()?).await?;
    /// let risk: Risk = features.get(&Card { card: "4711" }).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails if a table does not exist, or if the definition does not match it.
    pub async fn features(
        &self,
        db: &str,
        definition: &FeatureDefinition,
    ) -> Result<Features, Refusal> {
        let opening = definition.tables()?.into_iter().map(|name| async move {
            self.table(db, name).await.map_err(|error| definition.locate_table_error(name, error))
        });
        let tables = try_join_all(opening).await?;

        let features = Features::new(definition, &tables)?;
        for warning in features.warnings() {
            tracing::warn!("{warning}");
        }
        Ok(features)
    }
}

impl Features {
    /// Like [`Client::features`], for tables that are already open.
    ///
    /// # Errors
    /// Fails if a table is missing, or if the definition does not match it.
    pub fn new(
        definition: &FeatureDefinition,
        tables: &[Arc<TableHandle>],
    ) -> Result<Self, Refusal> {
        definition.tables()?;
        let tables: BTreeMap<_, _> =
            tables.iter().map(|table| (table.name(), (table, table.routes.definition()))).collect();
        let find = |name: &str| {
            tables.get(name).ok_or_else(|| {
                Refusal::new(Code::TableNotFound, format!("table {name} is not open"))
            })
        };

        let plan = FeaturePlan::new(definition, |name| Ok(find(name)?.1.clone()))?;
        let tables = plan
            .steps
            .iter()
            .map(|(source, _)| Ok(find(&source.table.name)?.0.clone()))
            .collect::<Result<_, Refusal>>()?;
        Ok(Self { plan, tables, are_units_checked: AtomicBool::new(false) })
    }

    /// Returns a message for each index whose TTL can truncate a window, with the TTL to set. [`Client::features`] also
    /// logs these messages.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        self.plan.ttl_warnings()
    }

    /// Returns the fields that an entity may have, as the columns of a table.
    #[must_use]
    pub fn input(&self) -> &Table {
        &self.plan.input
    }

    /// Returns the fields of a result, as the columns of a table.
    #[must_use]
    pub fn output(&self) -> &Table {
        &self.plan.output
    }

    /// Returns the name of the field that has an entity's time, and its unit.
    #[must_use]
    pub fn time_field(&self) -> (&str, crate::TimeUnit) {
        let (field, unit) = self.plan.time;
        (&self.plan.input.columns[field].name, unit)
    }

    /// Returns the position and the unit of each [`input`](Self::input) field whose times have a declared unit.
    pub fn time_units(&self) -> impl Iterator<Item = (usize, crate::TimeUnit)> {
        self.plan.time_units.iter().map(|(field, unit)| (*field, *unit))
    }

    /// Computes the features of an entity: a struct or a map with its keys, and optionally its time and the other
    /// columns of the current event. Without a time, the current time is used. NaN counts as null.
    ///
    /// # Errors
    /// Fails if the entity has an unknown field or an invalid value, if a read fails, or if the result cannot be
    /// converted to `T`.
    pub async fn get<T: DeserializeOwned>(
        &self,
        entity: &(impl Serialize + ?Sized),
    ) -> Result<T, Refusal> {
        self.get_all([entity]).await?.pop().ok_or_else(|| Code::Malformed.into())
    }

    /// Like [`get`](Self::get), for up to 10,000 entities. The results are in the same order.
    ///
    /// # Errors
    /// See [`get`](Self::get).
    pub async fn get_all<'e, T: DeserializeOwned, E: Serialize + ?Sized + 'e>(
        &self,
        entities: impl IntoIterator<Item = &'e E>,
    ) -> Result<Vec<T>, Refusal> {
        let results = self.compute(entities, &mut Reserved::default()).await?;
        let convert = |values| Ok(fields::deserialize_values(&self.plan.output, 0, values)?);
        results.into_iter().map(convert).collect()
    }

    /// Computes the values of each entity's result. `reserved` grows to cover them.
    pub(crate) async fn compute<'e, E: Serialize + ?Sized + 'e>(
        &self,
        entities: impl IntoIterator<Item = &'e E>,
        reserved: &mut Reserved,
    ) -> Result<Vec<Vec<Value>>, Refusal> {
        let entities = self.convert(entities)?;
        let input_bytes = entities.len() * self.plan.input.columns.len() * size_of::<Value>();
        reserved.resize(input_bytes).await?;
        self.check_units().await?;

        // Each step of each entity is a job. The jobs run concurrently, and their results arrive in order.
        let steps = self.plan.steps.len();
        let max_scans =
            if reserved.is_metered() { MAX_METERED_SCANS } else { MAX_CONCURRENT_SCANS };
        let finished_jobs = watch::Sender::new(0);
        let start_job = |job: usize| {
            let turn = Turn::new(&finished_jobs, job);
            self.run_step(&entities[job / steps], job % steps, turn)
        };
        let mut computed =
            stream::iter(0..entities.len() * steps).map(start_job).buffered(max_scans);

        let width = self.plan.output.columns.len();
        let mut results = Vec::new();
        let mut result_bytes = 0;
        let mut pacer = Pacer::default();
        for _ in &entities {
            result_bytes += FIELD_BYTES * width;
            reserved.add(size_of::<Value>() * width).await?;
            let mut values = vec![Value::Null; width];
            for _ in 0..steps {
                let Some(outcome) = computed.next().await else {
                    return Err(Code::Malformed.into());
                };
                let Computed { fields, reserved: step_memory } = outcome?;
                let strings: usize = fields.iter().map(|(_, value)| string_bytes(value)).sum();
                result_bytes += strings;
                check_result_size(result_bytes)?;

                drop(step_memory);
                finished_jobs.send_modify(|count| *count += 1);
                reserved.add(strings).await?;
                for (field, value) in fields {
                    values[field] = value;
                }
            }
            results.push(values);
            pacer.tick().await;
        }

        // Scans find their index by name, and may have picked up a new table definition that no longer fits the plan.
        for ((source, _), table) in self.plan.steps.iter().zip(&self.tables) {
            source.check_unchanged(&table.routes.definition())?;
        }
        Ok(results)
    }

    /// Rejects an index whose `bigint` times have no declared unit and are not in ms, where a window would cover other
    /// rows.
    async fn check_units(&self) -> Result<(), Refusal> {
        if !self.are_units_checked.load(Ordering::Relaxed) {
            for ((source, _), table) in self.plan.steps.iter().zip(&self.tables) {
                table.time_unit(Some(&source.index), &[]).await?;
            }
            self.are_units_checked.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Returns the names of the fields that form the keys.
    pub fn key_fields(&self) -> impl Iterator<Item = &str> {
        self.plan
            .steps
            .iter()
            .flat_map(|(source, _)| &source.key)
            .map(|field| self.plan.input.columns[*field].name.as_str())
    }

    /// Converts the application's entities. Those without a time all get the same current time.
    fn convert<'e, E: Serialize + ?Sized + 'e>(
        &self,
        entities: impl IntoIterator<Item = &'e E>,
    ) -> Result<Vec<Entity>, Refusal> {
        let now = crate::clock::since_epoch();
        let max_entities =
            MAX_ENTITIES.min(MAX_RESULT_BYTES / FIELD_BYTES / self.plan.input.columns.len());
        let mut converted = Vec::new();
        for (i, entity) in entities.into_iter().enumerate() {
            if i >= max_entities {
                let text = format!("a call must have at most {max_entities} entities");
                return Err(Refusal::new(Code::TooLarge, text));
            }
            let name_entity = |error: Refusal| {
                Refusal::new(error.code, format!("entity {}: {}", i + 1, error.text))
            };
            converted.push(self.convert_entity(entity, now).map_err(name_entity)?);
        }
        Ok(converted)
    }

    /// Converts one entity, which gets the time `now` if it has none.
    fn convert_entity<E: Serialize + ?Sized>(
        &self,
        entity: &E,
        now: Duration,
    ) -> Result<Entity, Refusal> {
        let (row, _) = fields::serialize_row(&self.plan.input, entity)?;
        let Fields::Columns(mut values) = row else { return Err(Code::Malformed.into()) };
        for value in &mut values {
            nan_to_null(value);
        }

        // The entity's field has the main table's unit, in which `now` would lose the newest rows of other tables.
        let time = self.plan.time_of(&values)?.unwrap_or(now);
        self.plan.set_missing_time(&mut values, now);
        let event = self.plan.event_of(&values);
        Ok(Entity { values, time, event })
    }

    /// Computes the fields that one step of the plan contributes to an entity's result.
    async fn run_step(
        &self,
        entity: &Entity,
        number: usize,
        turn: Turn,
    ) -> Result<Computed, Refusal> {
        let (source, step) = &self.plan.steps[number];
        let table = &self.tables[number];

        let text = |field: &usize| key_text(&entity.values[*field]);
        let key: Vec<Option<Bytes>> = source.key.iter().map(text).collect();
        let has_null = key.contains(&None);
        let key = GivenKey::Columns(key);
        let scan = || table.scan(&key).index(&source.index);

        match step {
            Step::Windows(windows) => {
                let pass = WindowPass::new(source, windows, entity.time);
                aggregate(pass, entity.event.as_deref(), scan, turn).await
            }
            // As in a join, a null matches no row.
            Step::Lookup(_) if has_null => Ok(Computed::default()),
            Step::Lookup(lookup) => look_up(source, lookup, entity.time, scan()).await,
        }
    }
}

/// Formats a value for a key. Returns `None` for null.
fn key_text(value: &Value) -> Option<Bytes> {
    (*value != Value::Null).then(|| value.text().into())
}

fn check_result_size(bytes: usize) -> Result<(), Refusal> {
    if bytes <= MAX_RESULT_BYTES {
        return Ok(());
    }
    let text = format!(
        "the features need more than {} MiB: pass fewer entities per call",
        MAX_RESULT_BYTES >> 20
    );
    Err(Refusal::new(Code::TooLarge, text))
}

/// Feeds a pass with the current event and with the scans that it needs, page by page.
async fn aggregate<'a>(
    mut pass: WindowPass<'_>,
    event: Option<&[u8]>,
    scan: impl Fn() -> ScanRows<'a, ()>,
    mut turn: Turn,
) -> Result<Computed, Refusal> {
    let mut reserved = Reserved::default();
    if let Some(event) = event {
        let (page, steps) = pass.steps_for_event(event);
        run_steps(&mut pass, steps, &page, &mut reserved, &mut turn).await?;
    }

    while let Some(fetch) = pass.next_fetch() {
        let mut rest = Some(scan().start(fetch.oldest).until(fetch.newest));
        while let Some(scan) = rest
            && pass.wanted_rows(fetch) > 0
        {
            let (page, more) = scan.limit(pass.wanted_rows(fetch)).fetch().await?;
            let rows: Vec<TimedRow<'_>> =
                page.iter().map(|(time, row)| (*time, &row[..])).collect();
            let steps = pass.steps_for_page(&rows);
            run_steps(&mut pass, steps, &rows, &mut reserved, &mut turn).await?;
            rest = more;
        }
    }
    Computed::new(pass.finish()?, reserved).await
}

/// Adds a page to a pass. The memory for each step is reserved first, and other tasks can run between the steps.
async fn run_steps(
    pass: &mut WindowPass<'_>,
    steps: Vec<PassStep>,
    page: &[TimedRow<'_>],
    reserved: &mut Reserved,
    turn: &mut Turn,
) -> Result<(), Refusal> {
    // While this scan yields, the others reuse the allowance of its reply.
    let mut page_memory = Reserved::default();
    page_memory
        .resize(page.iter().map(|(_, row)| size_of::<TimedRow<'_>>() + row.len()).sum())
        .await?;

    let mut pacer = Pacer::default();
    for step in steps {
        let bytes = pass.max_bytes_after(&step, page);
        if reserved.is_metered() {
            turn.wait_if_large(bytes).await;
        }
        reserved.resize(bytes).await?;
        pass.run(step, page)?;
        pacer.tick().await;
    }
    reserved.resize(pass.bytes()).await
}

/// Returns the fields of the newest row that matches a lookup, or no fields if there is no such row.
async fn look_up(
    source: &Source,
    lookup: &Lookup,
    time: Duration,
    scan: ScanRows<'_, ()>,
) -> Result<Computed, Refusal> {
    let oldest = source.start(time, lookup.range);
    let newest = source.unit.floor(time);
    if oldest > newest {
        return Ok(Computed::default());
    }

    let scan = if lookup.is_latest { scan } else { scan.start(oldest).until(newest) };
    let scan = lookup.filter.iter().fold(scan.limit(1), ScanRows::filter);

    let mut rest = Some(scan);
    while let Some(scan) = rest {
        let (page, more) = scan.fetch().await?;
        if let Some((_, row)) = page.first() {
            let mut reserved = Reserved::default();
            reserved.resize(row.len()).await?;
            let values = stela_types::row::decode(&source.table.columns, row).map_err(|error| {
                Refusal::new(
                    Code::Malformed,
                    format!("a row of table {}: {error}", source.table.name),
                )
            })?;

            let strings: usize =
                lookup.fields.iter().map(|(_, column)| string_bytes(&values[*column])).sum();
            reserved.add(strings).await?;
            let fields =
                lookup.fields.iter().map(|(field, column)| (*field, values[*column].clone()));
            return Computed::new(fields.collect(), reserved).await;
        }
        rest = more;
    }
    Ok(Computed::default())
}

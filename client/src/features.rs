//! Computes features: several windows and lookups for an entity, or for a batch of entities, in one call.
//!
//! The windows of one key share a scan, and all scans of a call run concurrently.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt as _, stream};
use serde::Serialize;
use serde::de::DeserializeOwned;
use stela_query::features::{FeatureDefinition, FeaturePlan, Lookup, Source, Step, WindowPass};
use stela_types::code::{Code, Refusal};
use stela_types::row::Value;
use stela_types::schema::Table;

use super::fields::{self, Fields};
use super::requests::{Meter, now};
use super::{Client, GivenKey, ScanRows, TableHandle};

const MAX_ENTITIES: usize = 10_000;
const MAX_RESULT_BYTES: usize = 64 << 20;
const MAX_CONCURRENT_SCANS: usize = 32;
/// The lower limit in a server, which can charge a page of rows to its budget only once it has arrived.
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
    event: Option<Vec<u8>>,
}

/// Some fields of a result with their positions, and the most memory that their computation used.
type Computed = (Vec<(usize, Value)>, usize);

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
    /// let definition = r#"{"table": "payments", "windows": [{"name": "hour", "range": "1h", "aggregates": ["count(*)"]}]}"#;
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
        let tables =
            try_join_all(definition.tables()?.into_iter().map(|name| self.table(db, name))).await?;
        Features::new(definition, &tables)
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
    pub fn time_field(&self) -> (&str, super::TimeUnit) {
        let (at, unit) = self.plan.time;
        (&self.plan.input.columns[at].name, unit)
    }

    /// Computes the features of an entity: a struct or a map with its keys, and optionally its time and the other
    /// columns of the current event. Without a time, the current time is used.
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
        self.compute(entities, None).await
    }

    /// Computes the features of entities. `meter` is called whenever the memory use grows.
    pub(crate) async fn compute<'e, T: DeserializeOwned, E: Serialize + ?Sized + 'e>(
        &self,
        entities: impl IntoIterator<Item = &'e E>,
        meter: Option<&Meter<'_>>,
    ) -> Result<Vec<T>, Refusal> {
        let entities = self.convert(entities)?;
        self.check_units().await?;
        let (steps, output) = (self.plan.steps.len(), &self.plan.output);
        let concurrency = if meter.is_some() { MAX_METERED_SCANS } else { MAX_CONCURRENT_SCANS }
            .min(entities.len() * steps)
            .max(1);
        let run = |job: usize| self.run_step(&entities[job / steps], job % steps);
        let mut computed = stream::iter(0..entities.len() * steps).map(run).buffered(concurrency);
        let (mut results, mut result_bytes, mut working_bytes) = (Vec::new(), 0, 0);
        for _ in &entities {
            let mut values = vec![Value::Null; output.columns.len()];
            let (earlier_bytes, mut result_growth) = (working_bytes, FIELD_BYTES * values.len());
            for _ in 0..steps {
                let (fields, bytes) = computed.next().await.ok_or(Code::Malformed)??;
                working_bytes = working_bytes.max(bytes * concurrency);
                for (at, value) in fields {
                    result_growth += if let Value::Varchar(text) = &value { text.len() } else { 0 };
                    values[at] = value;
                }
            }
            result_bytes += result_growth;
            if result_bytes > MAX_RESULT_BYTES {
                let text = format!(
                    "the features need more than {} MiB: pass fewer entities per call",
                    MAX_RESULT_BYTES >> 20
                );
                return Err(Refusal::new(Code::TooLarge, text));
            }
            // A server holds each result twice: converted, and in its response.
            meter
                .map_or(Ok(()), |meter| meter(2 * result_growth + working_bytes - earlier_bytes))?;
            results.push(values);
        }
        // A scan finds its index by name, and learns of a new definition while it runs.
        for ((source, _), table) in self.plan.steps.iter().zip(&self.tables) {
            source.check_unchanged(&table.routes.definition())?;
        }
        results
            .into_iter()
            .map(|values| Ok(fields::deserialize_values(output, 0, values)?))
            .collect()
    }

    /// Rejects an index whose `bigint` times have no declared unit and are not in ms, where a window would cover other rows.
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
            .map(|at| self.plan.input.columns[*at].name.as_str())
    }

    fn convert<'e, E: Serialize + ?Sized + 'e>(
        &self,
        entities: impl IntoIterator<Item = &'e E>,
    ) -> Result<Vec<Entity>, Refusal> {
        let now = Duration::from_millis(now());
        let convert = |entity: &E| {
            let (Fields::Columns(mut values), _) = fields::serialize_row(&self.plan.input, entity)?
            else {
                return Err(Code::Malformed.into());
            };
            self.plan.set_missing_time(&mut values, now);
            let (time, event) =
                (self.plan.time_of(&values)?.unwrap_or(now), self.plan.event_of(&values));
            Ok::<_, Refusal>(Entity { values, time, event })
        };
        let max_entities =
            MAX_ENTITIES.min(MAX_RESULT_BYTES / FIELD_BYTES / self.plan.input.columns.len());
        let converted =
            entities.into_iter().enumerate().map(|(at, entity)| match at < max_entities {
                true => convert(entity).map_err(|error| {
                    Refusal::new(error.code, format!("entity {}: {}", at + 1, error.text))
                }),
                false => Err(Refusal::new(
                    Code::TooLarge,
                    format!("a call must have at most {max_entities} entities"),
                )),
            });
        converted.collect()
    }

    async fn run_step(&self, entity: &Entity, number: usize) -> Result<Computed, Refusal> {
        let ((source, step), table) = (&self.plan.steps[number], &self.tables[number]);
        let text = |at: &usize| {
            Some(&entity.values[*at])
                .filter(|value| **value != Value::Null)
                .map(|value| value.text().into())
        };
        let key: Vec<Option<Bytes>> = source.key.iter().map(text).collect();
        let has_null = key.contains(&None);
        let key = GivenKey::Columns(key);
        let scan = || table.scan(&key).index(&source.index);
        match step {
            Step::Windows(windows) => {
                aggregate(
                    WindowPass::new(source, windows, entity.time, entity.event.as_deref())?,
                    scan,
                )
                .await
            }
            // As in a join, a null matches no row.
            Step::Lookup(_) if has_null => Ok(Computed::default()),
            Step::Lookup(lookup) => look_up(source, lookup, entity.time, scan()).await,
        }
    }
}

/// Feeds a pass with the scans that it needs, page by page.
async fn aggregate<'a>(
    mut pass: WindowPass<'_>,
    scan: impl Fn() -> ScanRows<'a, ()>,
) -> Result<Computed, Refusal> {
    let mut peak_bytes = 0;
    while let Some(fetch) = pass.next_fetch() {
        let mut rest = Some(scan().start(fetch.oldest).until(fetch.newest));
        while let Some(scan) = rest.filter(|_| pass.wanted_rows(fetch) > 0) {
            let (page, more) = scan.limit(pass.wanted_rows(fetch)).fetch().await?;
            let rows: Vec<(u64, &[u8])> =
                page.iter().map(|(time, row)| (*time, &row[..])).collect();
            pass.add(&rows)?;
            peak_bytes =
                peak_bytes.max(pass.bytes() + rows.iter().map(|(_, row)| row.len()).sum::<usize>());
            rest = more;
        }
    }
    Ok((pass.finish()?, peak_bytes))
}

async fn look_up(
    source: &Source,
    lookup: &Lookup,
    time: Duration,
    scan: ScanRows<'_, ()>,
) -> Result<Computed, Refusal> {
    let (oldest, newest) = (source.start(time, lookup.range), source.unit.floor(time));
    let scan =
        lookup.filter.iter().fold(scan.start(oldest).until(newest).limit(1), ScanRows::filter);
    let mut rest = Some(scan).filter(|_| oldest <= newest);
    while let Some(scan) = rest {
        let (page, more) = scan.fetch().await?;
        if let Some((_, row)) = page.first() {
            let values = stela_types::row::decode(&source.table.columns, row).map_err(|error| {
                Refusal::new(
                    Code::Malformed,
                    format!("a row of table {}: {error}", source.table.name),
                )
            })?;
            return Ok((
                lookup
                    .fields
                    .iter()
                    .map(|(field, column)| (*field, values[*column].clone()))
                    .collect(),
                row.len(),
            ));
        }
        rest = more;
    }
    Ok(Computed::default())
}

//! Presents a table to DataFusion.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::logical_expr::utils::conjunction;
use datafusion::logical_expr::{Expr, TableProviderFilterPushDown, TableType};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::filter::FilterExecBuilder;
use datafusion::prelude::SessionConfig;
use stela_client::TableHandle;
use stela_types::schema::{Index, Table};

use super::columns::{DEFAULT_ZONE, index_schema, scan_column, shows_request_time};
use super::exec::ScanExec;
use super::predicate::Translator;
use super::read::Read;
use super::selection::{Selection, select};

/// The number of filters that are considered for pushdown. The tablets accept no more comparisons than this.
const MAX_PREDICATES: usize = 100;

struct PushdownEnabled(bool);

/// Enables or disables the pushdown of filters, limits and aggregates, for the statements that are planned afterwards.
pub fn set_pushdown(config: &mut SessionConfig, is_enabled: bool) {
    config.set_extension(Arc::new(PushdownEnabled(is_enabled)));
}

/// A table, with the definition and the session settings that applied when a statement was planned.
#[derive(Clone)]
pub struct StelaTable {
    handle: Arc<TableHandle>,
    definition: Arc<Table>,
    /// The number of the index that is read unless a filter names the keys of another.
    base_index: usize,
    /// Whether the statement has named that index, which rules out the others.
    is_index_named: bool,
    schema: SchemaRef,
    is_pushdown_enabled: bool,
    row_estimate: Option<usize>,
}

impl StelaTable {
    /// Presents the rows of the table's first index, or of the one whose keys a filter names.
    pub fn new(handle: Arc<TableHandle>, config: &SessionConfig) -> Self {
        let base_index = handle.first_index() as usize;
        Self::with_base_index(handle, base_index, config)
    }

    /// Presents the rows of the named index, or returns `None` if the table has no such index.
    pub fn of_index(handle: Arc<TableHandle>, index: &str, config: &SessionConfig) -> Option<Self> {
        let base_index = handle.schema().index(index)?;
        Some(Self { is_index_named: true, ..Self::with_base_index(handle, base_index, config) })
    }

    fn with_base_index(
        handle: Arc<TableHandle>,
        base_index: usize,
        config: &SessionConfig,
    ) -> Self {
        let definition = Arc::new(handle.schema().clone());
        let zone = config.options().execution.time_zone.as_deref().unwrap_or(DEFAULT_ZONE);
        let schema = index_schema(&definition, base_index, &zone.into());
        let is_pushdown_enabled =
            config.get_extension::<PushdownEnabled>().is_none_or(|enabled| enabled.0);
        Self {
            handle,
            definition,
            base_index,
            is_index_named: false,
            schema,
            is_pushdown_enabled,
            row_estimate: None,
        }
    }

    /// Sets the approximate number of rows, so that a join keeps its smaller input in memory.
    pub fn with_row_estimate(self, rows: u64) -> Self {
        Self { row_estimate: usize::try_from(rows).ok(), ..self }
    }

    /// Returns the handle through which the table is read.
    pub fn handle(&self) -> &Arc<TableHandle> {
        &self.handle
    }

    /// Returns the definition, whose columns are the leading SQL columns.
    pub fn definition(&self) -> &Table {
        &self.definition
    }

    /// Selects the rows that satisfy the filters. Returns `None` if pushdown is disabled or cannot apply all of them.
    pub fn select_exactly(&self, filters: &[Expr]) -> Option<Selection> {
        let (selection, remaining) = self.select(filters, &[]);
        (self.is_pushdown_enabled && remaining.is_empty()).then_some(selection)
    }

    pub(super) fn base_index(&self) -> &Index {
        &self.definition.indexes[self.base_index]
    }

    /// Returns the complete indexes that have all SQL columns, with their numbers. The base index comes first.
    pub(super) fn readable_indexes(&self) -> impl Iterator<Item = (usize, &Index)> {
        let base = self.base_index();
        let others = self.definition.live_indexes().filter(move |(_, index)| {
            let has_all_columns =
                index.ts == base.ts || !shows_request_time(&self.definition, base);
            !self.is_index_named && has_all_columns
        });
        [(self.base_index, base)]
            .into_iter()
            .chain(others)
            .filter(|(_, index)| !index.added.filling)
    }

    pub(super) fn translator<'a>(&'a self, parameters: &'a [ScalarValue]) -> Translator<'a> {
        Translator { schema: &self.schema, parameters }
    }

    /// Divides the filters into a selection and those that the tablets cannot apply.
    pub(super) fn select<'a>(
        &self,
        filters: &'a [Expr],
        parameters: &[ScalarValue],
    ) -> (Selection, Vec<&'a Expr>) {
        let translator = self.translator(parameters);
        let offered = filters.iter().enumerate();
        let translated =
            offered.filter_map(|(number, filter)| Some((number, translator.predicate(filter)?)));
        let predicates: Vec<_> = translated.take(MAX_PREDICATES).collect();

        let base = self.base_index();
        let candidates = if self.is_index_named { &[] } else { &self.definition.indexes[..] };
        let (selection, applied) =
            select(&self.definition, base, candidates, &self.schema, &predicates);
        if !self.is_pushdown_enabled {
            // The filters still choose the index, because that can change the result.
            return (selection.unrestricted(), filters.iter().collect());
        }

        let remaining = filters.iter().enumerate().filter(|(number, _)| !applied.contains(number));
        (selection, remaining.map(|(_, filter)| filter).collect())
    }

    /// Prepares to read the columns at these distinct positions, as batches with the given schema.
    pub(super) fn read(
        &self,
        selection: Selection,
        positions: &[usize],
        schema: SchemaRef,
    ) -> Read {
        let column =
            |position: &usize| scan_column(&self.definition, self.schema.field(*position).name());
        Read {
            handle: self.handle.clone(),
            columns: positions.iter().map(column).collect(),
            time_output: positions
                .iter()
                .position(|position| Some(*position) == selection.time_column),
            selection: Arc::new(selection),
            schema,
            limit: None,
            limit_per_key: None,
        }
    }
}

impl fmt::Debug for StelaTable {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.definition.full_name())
    }
}

#[async_trait]
impl TableProvider for StelaTable {
    fn schema(&self) -> SchemaRef {
        self.schema.clone()
    }

    fn table_type(&self) -> TableType {
        TableType::Base
    }

    /// DataFusion offers a scan's filters in several calls, but the tablets' limits apply to all of them together.
    /// Every predicate is therefore accepted, and `scan` adds a plan node for those that the tablets do not apply.
    fn supports_filters_pushdown(
        &self,
        filters: &[&Expr],
    ) -> Result<Vec<TableProviderFilterPushDown>> {
        let support = |filter: &&Expr| match self.translator(&[]).predicate(filter) {
            None => TableProviderFilterPushDown::Unsupported,
            Some(_) if self.is_pushdown_enabled => TableProviderFilterPushDown::Exact,
            Some(_) => TableProviderFilterPushDown::Inexact,
        };
        Ok(filters.iter().map(support).collect())
    }

    /// The limit is ignored, because the physical optimizer passes it to the plan node wherever that is correct.
    async fn scan(
        &self,
        state: &dyn Session,
        projection: Option<&Vec<usize>>,
        filters: &[Expr],
        _limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let (selection, remaining) = self.select(filters, &[]);

        // The columns that only the remaining filters need follow the requested ones.
        let mut positions =
            projection.cloned().unwrap_or_else(|| (0..self.schema.fields().len()).collect());
        let requested = (0..positions.len()).collect();
        for column in remaining.iter().flat_map(|filter| filter.column_refs()) {
            let position = self.schema.index_of(&column.name)?;
            if !positions.contains(&position) {
                positions.push(position);
            }
        }

        let schema = Arc::new(self.schema.project(&positions)?);
        let read = self.read(selection, &positions, schema.clone());
        let scan = Arc::new(ScanExec::new(read, self.is_pushdown_enabled, self.row_estimate));
        let Some(filter) = conjunction(remaining.into_iter().cloned()) else { return Ok(scan) };

        let filter = state.create_physical_expr(filter, &DFSchema::try_from(schema)?)?;
        let builder =
            FilterExecBuilder::new(filter, scan).with_batch_size(state.config().batch_size());
        Ok(Arc::new(builder.apply_projection(Some(requested))?.build()?))
    }
}

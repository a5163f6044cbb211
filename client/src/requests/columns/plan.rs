//! Compiles a scan against the table's schema.

use std::sync::Arc;

use stela_query::scan::{Output, Projection};
use stela_query::{Condition, RowFilter};
use stela_types::code::{Code, Refusal};
use stela_types::level::Level;
use stela_types::schema::{Table, TimeUnit};

use super::{RowSelector, ScanColumn, ScanColumns};
use crate::fields;
use crate::requests::filters::check_time_units;

/// The format level from which every tablet serves columnar scans.
const COLUMNAR_LEVEL: Level = Level(5);

/// The parameters that all requests of a scan share.
pub(super) struct Plan<'a> {
    pub(super) selector: RowSelector<'a>,
    pub(super) index: u32,
    pub(super) projection: Projection,
    /// The inclusive start of the time range.
    pub(super) start: u64,
    /// The exclusive end of the time range.
    pub(super) end: Option<u64>,
    /// Whether the tablets build the batches.
    pub(super) is_columnar: bool,
    /// The position of the field `time`, if it is a `bigint` because the index does not count milliseconds.
    pub(super) bigint_time: Option<usize>,
}

impl<'a> Plan<'a> {
    pub(super) async fn new(request: &ScanColumns<'a>) -> Result<Self, Refusal> {
        let ScanColumns { start, end, .. } = *request;
        let selector = request.selector.clone();
        let index = selector.resolve().await?.index;
        if let [Some(start), Some(end)] = selector.times
            && start > end
        {
            let text = format!("the start of the range, {start}, must not be after its end, {end}");
            return Err(Refusal::new(Code::InvalidParameter, text));
        }

        let projection = selector.table.compile(|schema| project(request, schema)).await?;
        let is_columnar = selector.table.routes.reported_level() >= COLUMNAR_LEVEL;
        let bigint_time = find_bigint_time(request, &projection, index);
        Ok(Self { selector, index, projection, start, end, is_columnar, bigint_time })
    }
}

fn find_bigint_time(
    request: &ScanColumns<'_>,
    projection: &Projection,
    index: u32,
) -> Option<usize> {
    let unit = projection.table().indexes.get(index as usize)?.retention().unit;
    let is_named_field =
        !request.columns.iter().flatten().any(|column| *column == ScanColumn::Time);
    if unit == TimeUnit::Milliseconds || !is_named_field || !projection.selects(Output::Time) {
        return None;
    }
    projection.fields().position(|(name, _)| name == fields::TIME)
}

fn project(request: &ScanColumns<'_>, schema: Arc<Table>) -> Result<Projection, Refusal> {
    let resolve = |column: &ScanColumn| match column {
        ScanColumn::Named(name) => output_named(&schema, name),
        ScanColumn::Key => Ok(Output::Key),
        ScanColumn::Time => Ok(Output::Time),
    };
    let outputs: Result<Vec<Output>, Refusal> = match &request.columns {
        Some(columns) => columns.iter().map(resolve).collect(),
        None => {
            fields::names(&schema).into_iter().map(|name| output_named(&schema, name)).collect()
        }
    };

    check_time_units(&request.selector.conditions, &schema)?;
    let condition = Condition::parse_all(&request.selector.conditions, &schema.columns)?;
    let filter =
        condition.map(|condition| RowFilter::new(condition, schema.clone())).transpose()?;
    Projection::new(schema, outputs?, filter)
}

fn output_named(schema: &Table, name: &str) -> Result<Output, Refusal> {
    if let Some(position) = schema.column(name) {
        return Ok(Output::Column(position));
    }

    match fields::names(schema).into_iter().find(|field| *field == name) {
        Some(fields::KEY) => Ok(Output::Key),
        Some(fields::VALUE) => Ok(Output::Value),
        Some(fields::TIME) => Ok(Output::Time),
        _ => Err(fields::unknown_column_error(schema, name).into()),
    }
}

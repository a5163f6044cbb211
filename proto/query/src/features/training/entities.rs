//! The entities of a training set, by column.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_types::code::Refusal;
use stela_types::row::{Field, Value};
use stela_types::schema::{Column, ColumnType, TimeUnit};

use crate::features::{FeaturePlan, nan_to_null};
use crate::invalid_parameter;
use crate::parse::column_number;

/// Entities that have been checked against a plan.
#[derive(Debug)]
pub struct Entities {
    /// The values of each field of the plan's input. A field that was not given has none.
    columns: Vec<Vec<Value>>,
    /// The time of each entity since 1970.
    pub(super) times: Vec<Duration>,
    /// Whether each column of the main table was given, if the entities are events.
    pub(super) event_mask: Vec<bool>,
    /// The column of the main table that has the event's time, and its unit.
    pub(super) event_time: Option<(usize, TimeUnit)>,
}

impl Entities {
    /// Checks the values of each given field.
    ///
    /// # Errors
    /// A field is unknown, has an invalid value, or is missing although the definition reads it.
    pub fn new(
        plan: &FeaturePlan,
        values_by_field: BTreeMap<String, Vec<Value>>,
    ) -> Result<Self, Refusal> {
        let fields = &plan.input.columns;
        if let Some(name) = plan.required_fields().find(|name| !values_by_field.contains_key(*name))
        {
            return Err(invalid_parameter(format!(
                "the entities lack the column '{name}', which the definition reads"
            )));
        }

        let count = values_by_field[&fields[plan.time.0].name].len();
        let mut columns = vec![Vec::new(); fields.len()];
        for (name, mut values) in values_by_field {
            let position = column_number(&name, fields)?;
            check_values(&fields[position], &values, count)?;
            for value in &mut values {
                nan_to_null(value);
            }
            columns[position] = values;
        }

        let event_columns = &columns[..plan.event_columns.unwrap_or(0)];
        let event_mask = event_columns.iter().map(|values| !values.is_empty()).collect();

        let mut times = Vec::with_capacity(count);
        for (entity, value) in columns[plan.time.0].iter().enumerate() {
            let time = plan.time_from(value).map_err(|error| entity_error(entity, &error.text))?;
            times.push(time.ok_or_else(|| {
                entity_error(entity, "it needs a time, or it would see later rows")
            })?);
        }

        // As in serving, a separate time field is the default of the event's time column.
        if let Some(column) = plan.event_time.filter(|column| *column != plan.time) {
            columns[column.0].resize(count, Value::Null);
            for (value, time) in columns[column.0].iter_mut().zip(&times) {
                plan.set_time_if_null(value, column, *time);
            }
        }

        Ok(Self { columns, times, event_mask, event_time: plan.event_time })
    }

    /// Returns the number of entities.
    #[must_use]
    pub fn count(&self) -> usize {
        self.times.len()
    }

    /// Returns an entity's value of the field at this position of the plan's input.
    #[must_use]
    #[inline]
    pub fn value(&self, entity: usize, field: usize) -> &Value {
        self.columns[field].get(entity).unwrap_or(&Value::Null)
    }

    #[inline]
    pub(super) fn field(&self, entity: usize, field: usize) -> Field<'_> {
        self.value(entity, field).into()
    }
}

fn check_values(column: &Column, values: &[Value], count: usize) -> Result<(), Refusal> {
    let Column { name, kind, .. } = column;
    if values.len() != count {
        return Err(invalid_parameter(format!(
            "column {name} has {} values for {count} entities",
            values.len()
        )));
    }

    let has_type = |value: &Value| match value {
        Value::Null => true,
        Value::Bool(_) => *kind == ColumnType::Bool,
        Value::SmallInt(_) => *kind == ColumnType::SmallInt,
        Value::Int(_) => *kind == ColumnType::Int,
        Value::BigInt(_) => *kind == ColumnType::BigInt,
        Value::Float(_) => *kind == ColumnType::Float,
        Value::Double(_) => *kind == ColumnType::Double,
        Value::Varchar(_) => *kind == ColumnType::Varchar,
        Value::Date(_) => *kind == ColumnType::Date,
        Value::Timestamp(_) => *kind == ColumnType::Timestamp,
    };

    match values.iter().position(|value| !has_type(value)) {
        Some(entity) => Err(entity_error(
            entity,
            &format!("column {name} takes a {kind}, not {:?}", values[entity]),
        )),
        None => Ok(()),
    }
}

fn entity_error(entity: usize, reason: &str) -> Refusal {
    invalid_parameter(format!("entity {}: {reason}", entity + 1))
}

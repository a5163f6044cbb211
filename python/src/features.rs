//! A feature definition that has been checked against its tables.

use std::collections::BTreeMap;
use std::sync::Arc;

use pyo3::IntoPyObjectExt as _;
use pyo3::exceptions::PyKeyError;
use pyo3::prelude::*;
use pyo3::types::PyList;
use stela_client::{ColumnType, Refusal, TimeUnit, Value as ColumnValue};

use super::arrow::{self, Array, Element};
use super::fields::{column_fields, dicts, type_name};
use super::run::run;
use super::time::{Instant, Rounding, parse_unit};
use super::value::{Fields, InputRow, ReadRow, Value, with_context};
use super::{ConnectionState, request_error};

/// The values of a data frame's column.
#[derive(FromPyObject)]
enum FrameColumn<'py> {
    Objects(Bound<'py, PyList>),
    Array(Array<'py>),
}

/// The open tables and the plan of a definition.
#[pyclass(frozen)]
pub(crate) struct Features {
    features: Arc<stela_client::Features>,
    fields: Fields,
    state: Arc<ConnectionState>,
}

impl Features {
    pub(crate) fn new(
        py: Python<'_>,
        features: stela_client::Features,
        state: Arc<ConnectionState>,
    ) -> Self {
        let columns = features.output().columns.iter().map(|column| (&*column.name, column.kind));
        Self {
            fields: Arc::new(column_fields(py, columns).collect()),
            features: Arc::new(features),
            state,
        }
    }
}

#[pymethods]
impl Features {
    /// The name and type of each field of an entity.
    #[getter]
    fn inputs(&self) -> Vec<(&str, String)> {
        self.features
            .input()
            .columns
            .iter()
            .map(|column| (&*column.name, type_name(column.kind)))
            .collect()
    }

    /// The name and type of each field of a result.
    #[getter]
    fn fields(&self) -> Vec<(&str, String)> {
        self.features
            .output()
            .columns
            .iter()
            .map(|column| (&*column.name, type_name(column.kind)))
            .collect()
    }

    /// The names of the fields that form the keys.
    #[getter]
    fn key_fields(&self) -> Vec<&str> {
        self.features.key_fields().collect()
    }

    /// The names of the fields that a training set needs.
    #[getter]
    fn required_fields(&self) -> Vec<&str> {
        self.features.required_fields().collect()
    }

    /// The name of the field that has an entity's time.
    #[getter]
    fn time_field(&self) -> &str {
        self.features.time_field().0
    }

    /// The unit of each field that declares one.
    #[getter]
    fn time_units(&self) -> BTreeMap<&str, String> {
        let columns = &self.features.input().columns;
        self.features
            .time_units()
            .map(|(field, unit)| (&*columns[field].name, unit.to_string()))
            .collect()
    }

    /// A message for each index whose TTL can truncate a window.
    #[getter]
    fn warnings(&self) -> Vec<String> {
        self.features.warnings()
    }

    fn get_all<'py>(
        &self,
        py: Python<'py>,
        entities: &Bound<'py, PyAny>,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.state.check_usable()?;

        let mut entities = InputRow::all_from_python(entities)?;
        for entity in &mut entities {
            entity.clear_nans();
        }
        for (field, unit) in self.features.time_units() {
            let name = &self.features.input().columns[field].name;
            for time in entities.iter_mut().filter_map(|entity| entity.value_mut(name, field)) {
                convert_instant(time, unit);
            }
        }

        let features = self.features.clone();
        let fields = self.fields.clone();
        let compute =
            async move { features.get_all::<ReadRow, _>(&entities).await.map_err(request_error) };
        run(py, blocking, compute, move |py, rows| dicts(py, &fields, &rows))
    }

    /// Takes each column with the unit of its integers, if they are times. Returns the Arrow buffers of each result
    /// field, and the warnings.
    fn training_set<'py>(
        &self,
        py: Python<'py>,
        columns: BTreeMap<String, (FrameColumn<'py>, Option<String>)>,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.state.check_usable()?;

        let mut entities = BTreeMap::new();
        for (name, (column, unit)) in columns {
            let values = self.convert_column(&name, &column, parse_unit(unit.as_deref())?)?;
            entities.insert(name, values);
        }

        let features = self.features.clone();
        let kinds: Vec<ColumnType> =
            features.output().columns.iter().map(|column| column.kind).collect();
        let compute = async move { features.training_set(entities).await.map_err(request_error) };
        let blocking = true;
        run(py, blocking, compute, move |py, set| {
            let columns = kinds.into_iter().zip(set.columns);
            let buffers: Vec<_> =
                columns.map(|(kind, values)| arrow::to_buffers(py, kind, &values)).collect();
            (buffers, set.warnings).into_py_any(py)
        })
    }
}

impl Features {
    /// Converts a column of a data frame by the rules for the fields of a single entity.
    fn convert_column(
        &self,
        name: &str,
        column: &FrameColumn<'_>,
        frame_unit: Option<TimeUnit>,
    ) -> PyResult<Vec<ColumnValue>> {
        let input = self.features.input();
        let field = input.column(name).ok_or_else(|| PyKeyError::new_err(name.to_owned()))?;
        let kind = input.columns[field].kind;
        let unit = self
            .features
            .time_units()
            .find_map(|(position, unit)| (position == field).then_some(unit));

        let convert = |entity: usize, mut value: Value| {
            if let (Value::Int(count), Some(frame_unit)) = (&value, frame_unit) {
                value = Value::Instant(Instant::from_count(*count, frame_unit));
            }
            value.clear_nan();
            convert_instant(&mut value, unit.unwrap_or_default());
            self.features.input_value(field, &value).map_err(|Refusal { code, text }| {
                request_error(Refusal::new(code, format!("entity {}: {text}", entity + 1)))
            })
        };
        let convert_object = |(entity, object): (usize, Bound<'_, PyAny>)| {
            let add_context = |error| {
                with_context(object.py(), &format!("row {}: column {name}", entity + 1), &error)
            };
            convert(entity, Value::from_python(&object).map_err(add_context)?)
        };

        match column {
            FrameColumn::Objects(objects) => {
                objects.iter().enumerate().map(convert_object).collect()
            }
            FrameColumn::Array(array) => array.convert(|entity, element| match (element, kind) {
                (Element::Null, _) => Ok(ColumnValue::Null),
                (Element::Text(text), ColumnType::Varchar) => Ok(ColumnValue::Varchar(text.into())),
                (Element::Float(number), ColumnType::Double) => Ok(ColumnValue::Double(number)),
                (Element::Text(text), _) => convert(entity, Value::Text(text.into())),
                (Element::Float(number), _) => convert(entity, Value::Float(number)),
                (Element::Int(number), _) => convert(entity, Value::Int(number)),
            }),
        }
    }
}

/// Converts a point in time to an integer in the unit of its column, as a put does.
fn convert_instant(value: &mut Value, unit: TimeUnit) {
    if let Value::Instant(instant) = *value {
        *value = Value::Int(instant.in_unit(unit, Rounding::Down));
    }
}

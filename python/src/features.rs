//! A feature definition that has been checked against its tables.

use std::sync::Arc;

use pyo3::prelude::*;

use super::run::run;
use super::table::{Fields, column_fields, dicts, type_name};
use super::time::Rounding;
use super::value::{InputColumn, InputRow, ReadRow, Value};
use super::{ConnectionState, request_error};

/// The open tables and the plan of a definition.
#[pyclass(frozen)]
pub(crate) struct Features {
    features: Arc<stela_client::Features>,
    fields: Fields,
    life: Arc<ConnectionState>,
}

impl Features {
    pub(crate) fn new(
        py: Python<'_>,
        features: stela_client::Features,
        life: Arc<ConnectionState>,
    ) -> Self {
        let columns = features.output().columns.iter().map(|column| (&*column.name, column.kind));
        Self {
            fields: Arc::new(column_fields(py, columns).collect()),
            features: Arc::new(features),
            life,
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

    /// The name of the field that has an entity's time.
    #[getter]
    fn time_field(&self) -> &str {
        self.features.time_field().0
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
        self.compute(py, InputRow::all_from_python(entities)?, blocking)
    }

    fn get_columns<'py>(
        &self,
        py: Python<'py>,
        names: Vec<String>,
        columns: Vec<InputColumn<'py>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.compute(py, InputRow::from_columns(py, &names, &columns)?, true)
    }
}

impl Features {
    fn compute<'py>(
        &self,
        py: Python<'py>,
        mut entities: Vec<InputRow>,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.life.check_usable()?;
        let (features, fields) = (self.features.clone(), self.fields.clone());
        let (name, unit) = features.time_field();
        let position = features.input().column(name).unwrap_or_default();
        for time in entities.iter_mut().filter_map(|entity| entity.value_mut(name, position)) {
            if let Value::Instant(instant) = *time {
                *time = Value::Int(instant.in_unit(unit, Rounding::Down));
            }
        }
        let compute =
            async move { features.get_all::<ReadRow, _>(&entities).await.map_err(request_error) };
        run(py, blocking, compute, move |py, rows| dicts(py, &fields, &rows))
    }
}

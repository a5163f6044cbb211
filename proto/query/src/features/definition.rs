//! The definition of features, which has the same JSON form in every client.

use std::collections::BTreeSet;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize};
use stela_types::code::{Code, Refusal};

use crate::invalid_parameter;

/// The windows and lookups that are computed for each entity.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct FeatureDefinition {
    /// The main table. An entity may have its columns, and windows read it unless they name another one.
    pub table: String,
    /// The field of an entity that has its time. The default is the time column of the main table's first index.
    pub time: Option<String>,
    /// Whether an entity is an event, which counts in the windows of the main table without being stored.
    #[serde(default)]
    pub current_event: bool,
    /// The windows.
    #[serde(default)]
    pub windows: Vec<WindowDefinition>,
    /// The lookups.
    #[serde(default)]
    pub lookups: Vec<LookupDefinition>,
}

/// Aggregates over the recent rows of one key.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct WindowDefinition {
    /// The prefix of the result fields.
    pub name: String,
    /// The table, if it is not the main one.
    pub table: Option<String>,
    /// The index, if it is not the table's first.
    pub index: Option<String>,
    /// The entity's fields that form the key, if they are not named like the index's columns.
    pub key: Option<Vec<String>>,
    /// The greatest age of a row, such as `1h`.
    pub range: Option<String>,
    /// The greatest number of rows, counted before the filter.
    pub rows: Option<u32>,
    /// Whether stored rows with exactly the entity's time count. By default they do unless the current event counts.
    /// In a training set, a stored event sees only those that were stored before it.
    pub include_current_time: Option<bool>,
    /// A filter on the window's rows.
    #[serde(rename = "where")]
    pub filter: Option<String>,
    /// The aggregates, such as `sum(amount)` or `count(*)`.
    pub aggregates: Vec<String>,
}

/// Columns of the newest matching row of one key, as of the entity's time.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct LookupDefinition {
    /// The prefix of the result fields.
    pub name: String,
    /// The table.
    pub table: String,
    /// The index, if it is not the table's first.
    pub index: Option<String>,
    /// The entity's fields that form the key, if they are not named like the index's columns.
    pub key: Option<Vec<String>>,
    /// The greatest age of the row, such as `30d`.
    pub range: Option<String>,
    /// Whether the newest row counts even if it is after the entity's time, as in a join without a time condition.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub latest: bool,
    /// A filter that the row must match.
    #[serde(rename = "where")]
    pub filter: Option<String>,
    /// The columns to return.
    pub columns: Vec<String>,
}

/// The limit for the windows and lookups of a definition together.
const MAX_WINDOWS_AND_LOOKUPS: usize = 64;

impl FeatureDefinition {
    /// Deserializes a definition like [`Deserialize`], for use with `#[serde(deserialize_with)]`.
    ///
    /// # Errors
    /// The input is not a definition. The message starts with the path of the field, such as `windows[1].rows`.
    pub fn deserialize_with_path<'de, D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        serde_path_to_error::deserialize(input).map_err(serde::de::Error::custom)
    }

    /// Prefixes the error for a table that does not exist with the first field that names the table.
    #[must_use]
    pub fn locate_table_error(&self, table: &str, mut error: Refusal) -> Refusal {
        if error.code != Code::TableNotFound {
            return error;
        }

        let window = self.windows.iter().find(|window| window.table.as_deref() == Some(table));
        let lookup = self.lookups.iter().find(|lookup| lookup.table == table);
        let owner = match (window, lookup) {
            (Some(window), _) if self.table != table => format!("window '{}'", window.name),
            (_, Some(lookup)) if self.table != table => format!("lookup '{}'", lookup.name),
            _ => "feature definition".to_owned(),
        };

        error.text = format!("{owner}: 'table': {}", error.text);
        error
    }

    /// Returns the names of all tables that the definition reads.
    ///
    /// # Errors
    /// The definition has no windows and lookups, or too many.
    pub fn tables(&self) -> Result<BTreeSet<&str>, Refusal> {
        let count = self.windows.len() + self.lookups.len();
        if !(1..=MAX_WINDOWS_AND_LOOKUPS).contains(&count) {
            return Err(invalid_parameter(format!(
                "a feature definition must have 1 to {MAX_WINDOWS_AND_LOOKUPS} windows and lookups, not {count}"
            )));
        }

        let window_tables = self.windows.iter().filter_map(|window| window.table.as_ref());
        let lookup_tables = self.lookups.iter().map(|lookup| &lookup.table);
        Ok(window_tables.chain(lookup_tables).chain([&self.table]).map(String::as_str).collect())
    }
}

/// Parses JSON, with or without a byte order mark.
impl FromStr for FeatureDefinition {
    type Err = Refusal;

    fn from_str(json: &str) -> Result<Self, Refusal> {
        let mut input = serde_json::Deserializer::from_str(json.trim_start_matches('\u{feff}'));
        Self::deserialize_with_path(&mut input)
            .and_then(|definition| input.end().map(|()| definition))
            .map_err(|error| invalid_parameter(format!("invalid feature definition: {error}")))
    }
}

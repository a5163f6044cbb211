//! Finds numbers whose comma or point can be read in two ways. The wrong one is off by a factor of 1,000.

use std::collections::BTreeMap;

use stela_types::schema::Column;

use super::super::record::{Field, Kind};
use super::value::{Numbers, Point};

/// What the numbers of a file have shown so far.
#[derive(Clone, Debug, Default)]
pub(super) struct Separators {
    /// For each field, the first number that says something about points.
    first: BTreeMap<usize, (Point, String)>,
    /// The first doubt, with its cure.
    pub(super) doubt: Option<String>,
}

impl Separators {
    /// Takes the field into account that has the place `at` and goes into a column.
    pub(super) fn look(&mut self, numbers: &Numbers, column: &Column, at: usize, field: Field<'_>) {
        if self.doubt.is_some() || field.kind == Kind::Number {
            return;
        }
        let Ok(text) = std::str::from_utf8(field.bytes).map(str::trim) else { return };
        let name = &column.name;
        if numbers.asks(column, text) {
            self.doubt = Some(format!(
                "'{text}' in column {name}: --decimal comma or --decimal point says what the comma is"
            ));
        } else if let Some(point) =
            numbers.point(column, text).filter(|_| !numbers.is_null(field, text))
        {
            let (known, first) = self.first.entry(at).or_insert_with(|| (point, text.into()));
            let cure = match numbers.decimal {
                None => "--decimal comma or --decimal point says what the point is",
                Some(_) => "with --decimal comma, a point must separate thousands in all of them",
            };
            self.doubt = (*known != point)
                .then(|| format!("'{first}' and '{text}' in column {name}: {cure}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use stela_types::schema::ColumnType::{Double, Int, Varchar};

    use super::super::Decimal::{Comma, Point};
    use super::*;

    #[test]
    fn a_point_that_other_numbers_contradict_is_asked_about() {
        for (kind, decimal, texts, asks) in [
            (Int, None, ["12.000", "850"], true),
            (Int, None, ["12.000", "850.000"], false),
            (Int, Some(Point), ["12.000", "850"], false),
            (Int, Some(Comma), ["12.000", "850"], false),
            (Double, Some(Comma), ["48.2", "48.137"], true),
            (Double, Some(Comma), ["48,2", "48.137"], false),
            (Double, None, ["48", "48.137"], false),
            (Varchar, Some(Comma), ["48.2", "48.137"], false),
        ] {
            let column = Column { name: "v".into(), kind, not_null: false };
            let (numbers, mut seen) = (Numbers { decimal, nulls: vec![] }, Separators::default());
            for text in texts {
                seen.look(
                    &numbers,
                    &column,
                    0,
                    Field { bytes: text.as_bytes(), kind: Kind::Plain },
                );
            }
            assert_eq!(seen.doubt.is_some(), asks, "{texts:?} with {decimal:?}");
        }
    }
}

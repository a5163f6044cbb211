//! Detects numbers whose comma or point could be either a decimal or a thousands separator. A wrong guess would be off
//! by a factor of 1,000.

use std::collections::BTreeMap;

use stela_types::schema::Column;

use super::super::record::{Field, FieldKind};
use super::value::{NumberFormat, PointEvidence};

/// The evidence about separators in the numbers seen so far.
#[derive(Clone, Debug, Default)]
pub(super) struct SeparatorCheck {
    /// For each field, the first number that gave evidence about the meaning of a point.
    first: BTreeMap<usize, (PointEvidence, String)>,
    /// The first ambiguity found, as a message with the remedy.
    pub(super) ambiguity: Option<String>,
}

impl SeparatorCheck {
    /// Examines the field at position `position`, which is imported into `column`.
    pub(super) fn observe(
        &mut self,
        numbers: &NumberFormat,
        column: &Column,
        position: usize,
        field: Field<'_>,
    ) {
        if self.ambiguity.is_some() || field.kind == FieldKind::Number {
            return;
        }
        let Ok(text) = std::str::from_utf8(field.bytes).map(str::trim) else { return };

        let name = &column.name;
        if numbers.has_ambiguous_comma(column, text) {
            self.ambiguity = Some(format!(
                "'{text}' in column {name}: the comma is ambiguous; give --decimal comma or --decimal point"
            ));
        } else if let Some(evidence) = numbers.point_evidence(column, text)
            && !numbers.is_null(field, text)
        {
            let (first_evidence, first) =
                self.first.entry(position).or_insert_with(|| (evidence, text.into()));
            let remedy = match numbers.decimal {
                None => "the point is ambiguous; give --decimal comma or --decimal point",
                Some(_) => "with --decimal comma, a point must separate thousands in all of them",
            };
            if *first_evidence != evidence {
                self.ambiguity = Some(format!("'{first}' and '{text}' in column {name}: {remedy}"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use stela_types::schema::ColumnType::{Double, Int, Varchar};

    use super::super::Decimal::{Comma, Point};
    use super::*;

    #[test]
    fn point_contradicted_by_other_numbers_is_ambiguous() {
        for (kind, decimal, texts, is_ambiguous) in [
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
            let numbers = NumberFormat { decimal, nulls: vec![] };
            let mut seen = SeparatorCheck::default();
            for text in texts {
                seen.observe(
                    &numbers,
                    &column,
                    0,
                    Field { bytes: text.as_bytes(), kind: FieldKind::Plain },
                );
            }
            assert_eq!(seen.ambiguity.is_some(), is_ambiguous, "{texts:?} with {decimal:?}");
        }
    }
}

//! Derives the keys of an index from equalities, `IN` and `IS NULL`, combined with `AND` and `OR`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use datafusion::logical_expr::Operator;
use stela_client::GivenKey;
use stela_types::schema::{Index, Table, limits};

use super::predicate::Predicate;

/// Limits on the keys of one scan. Lists multiply, so a short statement could otherwise name billions of keys.
const MAX_KEYS: usize = 10_000;
const MAX_TOTAL_KEY_BYTES: usize = 4 << 20;
/// The maximum number of partial keys that are built for one index. A long one counts as several.
const MAX_SEARCH_STEPS: usize = 5 * MAX_KEYS;
const KEY_BYTES_PER_STEP: usize = 256;

/// The values of some key columns by position in the schema, with `None` for null.
type PartialKey = BTreeMap<usize, Option<Bytes>>;

/// The keys whose rows are exactly those that satisfy some predicates.
pub(super) struct KeyMatch {
    pub(super) keys: Vec<GivenKey>,
    /// The numbers of these predicates.
    pub(super) applied: Vec<usize>,
}

/// Finds the keys of an index with these columns. Returns `None` unless the predicates determine every column.
pub(super) fn find_keys(
    table: &Table,
    index: &Index,
    columns: &[usize],
    predicates: &[(usize, Predicate)],
) -> Option<KeyMatch> {
    let mut search = Search { columns, remaining_steps: MAX_SEARCH_STEPS };
    let mut candidates = BTreeSet::from([PartialKey::new()]);
    let mut applied = Vec::new();
    for (number, predicate) in predicates {
        if let Some(restricted) = search.restrict(&candidates, predicate) {
            candidates = restricted;
            applied.push(*number);
        }
    }

    let mut keys = Vec::new();
    let mut total_bytes = 0;
    for candidate in candidates {
        let values: Vec<_> =
            columns.iter().map(|column| candidate.get(column).cloned()).collect::<Option<_>>()?;
        let (encoded, exact_key) = if table.has_schema() {
            table.key_of(index, &values)
        } else {
            (values.first()?.clone()?, None)
        };
        total_bytes += encoded.len();

        // In an index without escaping, several keys can share an encoding, and only a filter separates their rows.
        if exact_key.is_some() || total_bytes > MAX_TOTAL_KEY_BYTES {
            return None;
        }
        // No row has a key of any other length, and a tablet would reject the read.
        if (1..=limits::KEY).contains(&encoded.len()) {
            keys.push(GivenKey::Stored(encoded));
        }
    }
    Some(KeyMatch { keys, applied })
}

struct Search<'a> {
    columns: &'a [usize],
    remaining_steps: usize,
}

impl Search<'_> {
    /// Returns the extensions of the candidates that satisfy a predicate, or `None` if keys cannot express it.
    fn restrict(
        &mut self,
        candidates: &BTreeSet<PartialKey>,
        predicate: &Predicate,
    ) -> Option<BTreeSet<PartialKey>> {
        let restricted = match predicate {
            Predicate::IsNull(column) => self.assign(candidates, *column, [None].into_iter())?,
            Predicate::Compare(column, Operator::Eq, value) => {
                self.assign(candidates, *column, [Some(value.to_bytes())].into_iter())?
            }
            Predicate::In(column, values) => {
                self.assign(candidates, *column, values.iter().map(|value| Some(value.to_bytes())))?
            }
            Predicate::All(operands) => {
                let (first, others) = operands.split_first()?;
                let first = self.restrict(candidates, first)?;
                others.iter().try_fold(first, |keys, operand| self.restrict(&keys, operand))?
            }
            Predicate::Any(operands) => {
                let mut alternatives = BTreeSet::new();
                for operand in operands {
                    alternatives.extend(self.restrict(candidates, operand)?);
                }
                alternatives
            }
            _ => return None,
        };
        (restricted.len() <= MAX_KEYS).then_some(restricted)
    }

    /// Combines each candidate with each value of a column, unless it already has another.
    fn assign(
        &mut self,
        candidates: &BTreeSet<PartialKey>,
        column: usize,
        values: impl ExactSizeIterator<Item = Option<Bytes>>,
    ) -> Option<BTreeSet<PartialKey>> {
        if !self.columns.contains(&column) {
            return None;
        }
        self.spend(candidates.len().checked_mul(values.len())?)?;

        let mut assigned = BTreeSet::new();
        for value in values {
            for mut key in candidates.iter().cloned() {
                if key.insert(column, value.clone()).is_none_or(|previous| previous == value) {
                    let bytes: usize = key.values().flatten().map(Bytes::len).sum();
                    self.spend(bytes / KEY_BYTES_PER_STEP)?;
                    assigned.insert(key);
                }
            }
        }
        Some(assigned)
    }

    fn spend(&mut self, steps: usize) -> Option<()> {
        self.remaining_steps = self.remaining_steps.checked_sub(steps)?;
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use stela_types::schema::{Column, ColumnType};

    use super::*;

    /// A current cluster escapes every new index, so an end-to-end test cannot create this one.
    #[test]
    fn an_ambiguous_key_is_left_to_a_filter() {
        let mut table = Table::new("readings", 1, 1);
        table.columns.push(Column {
            name: "sensor".into(),
            kind: ColumnType::Varchar,
            not_null: false,
        });
        let unescaped = Index::new("sensor", &["sensor"]);
        let escaped = Index { escaped: true, ..unescaped.clone() };
        let is_null = [(0, Predicate::IsNull(0))];

        assert!(find_keys(&table, &unescaped, &[0], &is_null).is_none());
        assert_eq!(
            find_keys(&table, &escaped, &[0], &is_null).unwrap().keys,
            [GivenKey::Stored("-".into())]
        );
    }
}

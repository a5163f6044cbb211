//! Finds the newest row of each key in an index without escaping, where several keys can have the same encoding.

use std::collections::HashSet;

use bytes::Bytes;
use stela_types::code::Refusal;
use stela_types::row;
use stela_types::schema::Table;

use super::{RowSelector, ScanRows};
use crate::TableHandle;
use crate::key::ExactKeyMatcher;
use crate::read::{Range, Traversed};

/// Returns whether a value in this key contains `|`, so that other column values may have the same encoding. Null and
/// the string `-` collide too, but that case is ignored: it would require reading all rows of the key, and null keys
/// can have many.
fn is_ambiguous_key(table: &Table, index: usize, key: &[u8]) -> bool {
    may_have_ambiguous_keys(table, index)
        && key.iter().filter(|b| **b == b'|').count() >= table.indexes[index].columns.len()
}

/// Returns whether an index can have ambiguous keys.
pub(crate) fn may_have_ambiguous_keys(table: &Table, index: usize) -> bool {
    table.indexes.get(index).is_some_and(|index| !index.escaped && index.columns.len() > 1)
}

/// Expands each ambiguous key in a page of newest rows into the newest row of every key that shares its encoding. The
/// expanded rows have escaped keys.
pub(crate) async fn split_ambiguous_keys(
    table: &TableHandle,
    index: u32,
    page: Traversed,
) -> Result<Traversed, Refusal> {
    let definition = table.routes.definition();
    let position = index as usize;
    if !page.rows.iter().any(|(key, ..)| is_ambiguous_key(&definition, position, key)) {
        return Ok(page);
    }

    let mut rows = Vec::with_capacity(page.rows.len());
    let mut last_key = Bytes::new();
    for (key, time, value) in page.rows {
        if !is_ambiguous_key(&definition, position, &key)
            || ExactKeyMatcher::for_row(&definition, index, &value).is_none()
        {
            rows.push((key, time, value));
            continue;
        }

        // Tablets of the first release return the older rows as well.
        if std::mem::replace(&mut last_key, key.clone()) == key {
            continue;
        }

        // The scan returns the newest rows first, so the first row of each exact key is its newest.
        let selector = RowSelector {
            index: Some(definition.indexes[position].name.clone()),
            ..table.selector(key)
        };
        let range = Range::default();
        let scan = ScanRows::<()>::new(selector, range, usize::MAX);
        let mut rest = Some(scan);
        let mut seen = HashSet::new();
        while let Some(scan) = rest {
            let (scanned, more) = scan.fetch().await?;
            for (time, value) in scanned {
                let values = row::decode(&definition.columns, &value).unwrap_or_default();
                let key = definition.exact_key(&definition.indexes[position], &values);
                if seen.insert(key.clone()) {
                    rows.push((key, time, value));
                }
            }
            rest = more;
        }
    }
    Ok(Traversed { rows, next: page.next })
}

//! The newest row of each key, where an index without escapes has several keys in one.

use std::collections::HashSet;

use bytes::Bytes;
use stela_types::code::Refusal;
use stela_types::row;
use stela_types::schema::Table;

use super::super::TableHandle;
use super::super::key::Only;
use super::super::read::{Range, Traversed};
use super::{Place, ScanRows};

/// Whether a text in this key has a `|`, so that rows with other columns may have the same key. Null and the text `-` have the same
/// key as well. But there all rows of a key would have to be read, of which there are many where null is common.
fn is_shared(table: &Table, index: usize, key: &[u8]) -> bool {
    may_share(table, index)
        && key.iter().filter(|b| **b == b'|').count() >= table.indexes[index].columns.len()
}

/// Whether an index can have such keys.
pub(crate) fn may_share(table: &Table, index: usize) -> bool {
    table.indexes.get(index).is_some_and(|index| !index.escaped && index.columns.len() > 1)
}

/// Adds the newest rows of other columns to a page that has the newest row of each key. Their keys have escapes.
pub(crate) async fn apart(
    table: &TableHandle,
    index: u32,
    page: Traversed,
) -> Result<Traversed, Refusal> {
    let (definition, at) = (table.routes.definition(), index as usize);
    if !page.rows.iter().any(|(key, ..)| is_shared(&definition, at, key)) {
        return Ok(page);
    }
    let (mut rows, mut last) = (Vec::with_capacity(page.rows.len()), Bytes::new());
    for (key, time, value) in page.rows {
        if !is_shared(&definition, at, &key) || Only::like(&definition, index, &value).is_none() {
            rows.push((key, time, value));
            continue;
        }
        // Tablets of the first release return the older rows as well.
        if std::mem::replace(&mut last, key.clone()) == key {
            continue;
        }
        let place = Place { index: Some(definition.indexes[at].name.clone()), ..table.place(key) };
        let range = Range::default();
        let scan = ScanRows::<()>::new(place, range, usize::MAX);
        let (mut rest, mut seen) = (Some(scan), HashSet::new());
        while let Some(scan) = rest {
            let (found, more) = scan.fetch().await?;
            for (time, value) in found {
                let values = row::decode(&definition.columns, &value).unwrap_or_default();
                let key = definition.exact_key(&definition.indexes[at], &values);
                if seen.insert(key.clone()) {
                    rows.push((key, time, value));
                }
            }
            rest = more;
        }
    }
    Ok(Traversed { rows, next: page.next })
}

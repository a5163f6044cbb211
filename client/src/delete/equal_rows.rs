//! Rejects a deletion by time that would also remove a row outside its range.
//!
//! In an index without a time column, rows with equal values can differ in their time. An index that has a time column
//! cannot tell them apart, so a partition that deletes one of them by value deletes all.

use bytes::Bytes;
use foldhash::{HashMap, HashMapExt as _};
use stela_types::code::{Code, Refusal};
use stela_types::point;

use super::DeletePlan;
use crate::metering::Reserved;
use crate::{Deletion, TableHandle};

/// The memory of one row in the map of the values that have been seen, including its spare capacity.
const SEEN_ROW_BYTES: usize = 48;

/// Fails if the plan's key has equal rows inside and outside of its range, which another index cannot tell apart.
pub(super) async fn check(table: &TableHandle, plan: &DeletePlan<'_>) -> Result<(), Refusal> {
    let Deletion { oldest, newest, .. } = plan.deletion;
    let own = &plan.definition.indexes[plan.index as usize];
    let has_range = oldest.is_some() || newest.is_some();
    let other = plan.definition.live_indexes().find(|(_, other)| other.ts.is_some());
    let Some((_, other)) = other.filter(|_| has_range && own.ts.is_none()) else { return Ok(()) };

    let mut seen = HashMap::new();
    let mut reserved = Reserved::default();
    let mut rest = Some(table.scan::<()>(Bytes::copy_from_slice(plan.key)).index(&own.name));
    while let Some(scan) = rest {
        let (rows, more) = scan.fetch().await?;
        reserved.resize((seen.len() + rows.len()) * SEEN_ROW_BYTES).await?;

        for (time, value) in rows {
            let is_selected = oldest.is_none_or(|oldest| time > oldest)
                && newest.is_none_or(|newest| time <= newest);
            if seen.insert(point::version(&value), is_selected) == Some(!is_selected) {
                let text = format!(
                    "index {} cannot tell a row in the range from an equal one outside it: delete both, and put one again",
                    other.name
                );
                return Err(Refusal::new(Code::InvalidParameter, text));
            }
        }
        rest = more;
    }
    Ok(())
}

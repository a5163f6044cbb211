//! Finds the unexpired entries that an index lacks although another index has their row.

use anyhow::Result;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};

use super::entries::{Entry, Indexes, MAX_CONCURRENT_READS};

/// The memory of a gap besides its keys and its value, including its share of the lookup tables.
const GAP_OVERHEAD_BYTES: usize = 512;

/// A row that one index has and another lacks.
#[derive(Debug)]
pub(super) struct Gap {
    pub(super) present: Entry,
    pub(super) absent: Entry,
}

impl Gap {
    /// Copies the row, so that the gap does not keep the buffer of a whole page alive.
    fn new(present: &Entry, absent: &Entry) -> Self {
        let key = Bytes::copy_from_slice(&present.key);
        let value = Bytes::copy_from_slice(&present.value);
        Self {
            present: Entry { key, value: value.clone(), ..*present },
            absent: Entry { value, ..absent.clone() },
        }
    }

    pub(super) fn memory(&self) -> usize {
        GAP_OVERHEAD_BYTES
            + self.present.key.len()
            + self.absent.key.len()
            + self.absent.value.len()
    }
}

/// Returns the gaps of a page of rows.
pub(super) async fn find(indexes: &Indexes, rows: &[Entry]) -> Result<Vec<Gap>> {
    let counterparts = rows.iter().map(|row| indexes.counterparts(row));
    let counterparts: Vec<Vec<Entry>> = counterparts.collect::<Result<_>>()?;
    let mut is_present = indexes.contain(counterparts.iter().flatten()).await?.into_iter();

    // If several indexes have a row, only one reports its gaps. An index without a time column is preferred, because
    // the row's times in all other indexes can be derived from it.
    let rank = |entry: &Entry| (indexes.definition(entry.index).ts.is_some(), entry.index);
    let mut gaps = Vec::new();
    for (row, others) in rows.iter().zip(&counterparts) {
        let (present, absent): (Vec<&Entry>, Vec<&Entry>) =
            others.iter().partition(|_| is_present.next() == Some(true));
        if present.iter().all(|other| rank(row) < rank(other)) {
            gaps.extend(absent.into_iter().map(|absent| Gap::new(row, absent)));
        }
    }

    without_expired(indexes, gaps).await
}

/// Returns the gaps that still exist.
pub(super) async fn recheck(indexes: &Indexes, gaps: Vec<Gap>) -> Result<Vec<Gap>> {
    let has_arrived = indexes.contain(gaps.iter().map(|gap| &gap.absent)).await?;
    let (_, gaps) = split(gaps, has_arrived);
    let (gaps, _) = split_by_source(indexes, gaps).await?;
    without_expired(indexes, gaps).await
}

/// Separates the gaps whose row is still in the index in which it was found from those whose row is gone.
pub(super) async fn split_by_source(
    indexes: &Indexes,
    gaps: Vec<Gap>,
) -> Result<(Vec<Gap>, Vec<Gap>)> {
    let is_present = indexes.contain(gaps.iter().map(|gap| &gap.present)).await?;
    Ok(split(gaps, is_present))
}

async fn without_expired(indexes: &Indexes, gaps: Vec<Gap>) -> Result<Vec<Gap>> {
    let checks = futures::stream::iter(&gaps).map(|gap| indexes.has_expired(&gap.absent));
    let has_expired = checks.buffered(MAX_CONCURRENT_READS).try_collect().await?;
    let (_, unexpired) = split(gaps, has_expired);
    Ok(unexpired)
}

/// Returns the gaps whose flag is set, and the others.
fn split(gaps: Vec<Gap>, flags: Vec<bool>) -> (Vec<Gap>, Vec<Gap>) {
    let mut flags = flags.into_iter();
    gaps.into_iter().partition(|_| flags.next() == Some(true))
}

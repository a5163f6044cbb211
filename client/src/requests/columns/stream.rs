//! Reads the sources of a scan in rounds, each of which takes one page from several partitions concurrently.
//!
//! **Invariant**: no request is pending while the application has control. It may therefore pause for any time, without
//! using up a timeout or holding the client's resources.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _};
use stela_query::scan::FieldType;
use stela_types::code::Refusal;
use stela_types::schema::ColumnType;

use super::plan::Plan;
use super::source::Source;
use super::{ScanBatch, ScanColumns, ScanField};

/// A round should take at most the timeout divided by this number.
const ROUNDS_PER_TIMEOUT: u32 = 4;
const BIGINT: FieldType = FieldType::Column(ColumnType::BigInt);

/// The batches of a [columnar scan](crate::TableHandle::scan_columns). The stream ends after an error.
#[must_use = "a stream does nothing unless it is polled"]
pub struct ColumnScan<'a> {
    fields: Vec<ScanField>,
    batches: BoxStream<'a, Result<ScanBatch, Refusal>>,
}

impl<'a> ColumnScan<'a> {
    /// Starts a scan. Its first round shows whether the table has gained columns, so that most scans need no
    /// nameserver.
    pub(super) async fn open(request: ScanColumns<'a>) -> Result<Self, Refusal> {
        let table = request.selector.table;
        let mut rounds = Rounds::new(&request).await?;
        let known_columns = rounds.plan.projection.table().columns.len();
        let reported_columns = rounds.read_round().await?;

        if request.columns.is_none() {
            // The fallback learns of added columns only from rows, and these may be in a later page.
            let may_find_columns = !rounds.plan.is_columnar && !rounds.sources.is_empty();
            if reported_columns > table.schema().columns.len() || may_find_columns {
                Box::pin(table.try_refresh()).await;
            }
            if table.routes.definition().columns.len() > known_columns {
                rounds = Rounds::new(&request).await?;
            }
        }

        let outputs = rounds.plan.projection.fields();
        let mut fields: Vec<_> =
            outputs.map(|(name, kind)| ScanField { name: name.to_owned(), kind }).collect();
        if let Some(position) = rounds.plan.bigint_time {
            fields[position].kind = BIGINT;
        }

        Ok(Self { fields, batches: rounds.into_stream() })
    }

    /// Returns the columns that every batch has.
    #[must_use]
    pub fn fields(&self) -> &[ScanField] {
        &self.fields
    }
}

impl Stream for ColumnScan<'_> {
    type Item = Result<ScanBatch, Refusal>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.batches.poll_next_unpin(context)
    }
}

/// The state of a scan between two rounds.
struct Rounds<'a> {
    plan: Plan<'a>,
    /// The unfinished sources. A round reads the leading ones.
    sources: VecDeque<Source<'a>>,
    /// The number of sources that the next round reads. It starts at 1, because the bandwidth is still unknown.
    concurrency: usize,
    max_concurrency: usize,
    /// The number of rows that the limit still allows.
    remaining_rows: usize,
    /// The batches that have been read but not returned.
    ready: VecDeque<ScanBatch>,
}

impl<'a> Rounds<'a> {
    async fn new(request: &ScanColumns<'a>) -> Result<Self, Refusal> {
        let plan = Box::pin(Plan::new(request)).await?;

        // The fallback cannot resume within a page, so its sources cannot share a limit.
        let is_sequential = !plan.is_columnar && request.limit.is_some();
        Ok(Self {
            plan,
            sources: Source::all_of(request)?,
            concurrency: 1,
            max_concurrency: if is_sequential { 1 } else { request.concurrency },
            remaining_rows: request.limit.unwrap_or(usize::MAX),
            ready: VecDeque::new(),
        })
    }

    fn is_finished(&self) -> bool {
        self.sources.is_empty() || self.remaining_rows == 0
    }

    /// Reads a page from each leading source. Returns the highest number of columns that a tablet has reported.
    async fn read_round(&mut self) -> Result<usize, Refusal> {
        let count = self.concurrency.min(self.sources.len()).min(self.remaining_rows);
        let mut active: Vec<Source<'a>> = self.sources.drain(..count).collect();

        // Each source gets an equal share of the limit, so that no batch has to be truncated.
        let mut reads = Vec::with_capacity(count);
        for source in &mut active {
            reads.push(source.read(&self.plan, self.remaining_rows / count));
        }

        let started = Instant::now();
        let pages = try_join_all(reads).await?;
        let timeout = self.plan.selector.table.client.0.timeout;
        self.concurrency =
            pages_per_round(count, started.elapsed(), timeout).min(self.max_concurrency);

        let mut reported_columns = 0;
        for page in pages {
            reported_columns = page.table_columns.max(reported_columns);
            self.remaining_rows -= page.batches.iter().map(|batch| batch.rows).sum::<usize>();
            self.ready.extend(page.batches);
        }

        for source in active.into_iter().rev().filter(|source| !source.is_finished) {
            self.sources.push_front(source);
        }
        Ok(reported_columns)
    }

    fn into_stream(self) -> BoxStream<'a, Result<ScanBatch, Refusal>> {
        let batches = stream::try_unfold(self, |mut rounds| async move {
            while rounds.ready.is_empty() && !rounds.is_finished() {
                rounds.read_round().await?;
            }

            let mut batch = rounds.ready.pop_front();
            if let Some((batch, position)) = batch.as_mut().zip(rounds.plan.bigint_time) {
                batch.columns[position].kind = BIGINT;
            }
            Ok::<_, Refusal>(batch.map(|batch| (batch, rounds)))
        });
        batches.boxed()
    }
}

/// Returns how many pages may share the network without timing out, if `pages` of them have taken `elapsed`.
fn pages_per_round(pages: usize, elapsed: Duration, timeout: Duration) -> usize {
    let headroom = (timeout / ROUNDS_PER_TIMEOUT).div_duration_f64(elapsed);
    ((pages as f64 * headroom) as usize).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_network_gets_fewer_concurrent_pages() {
        let timeout = Duration::from_secs(20);
        assert_eq!(pages_per_round(1, Duration::from_secs(1), timeout), 5);
        assert_eq!(pages_per_round(4, Duration::from_secs(10), timeout), 2);
        assert_eq!(pages_per_round(1, Duration::from_secs(7), timeout), 1);
        assert_eq!(pages_per_round(0, Duration::ZERO, timeout), 1);
    }
}

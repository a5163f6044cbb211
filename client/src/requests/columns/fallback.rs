//! Builds batches on the client, from traversals and scans, while a tablet may lack columnar scans.

use bytes::Bytes;
use stela_query::scan::{BatchBuilder, Projection};
use stela_types::code::Refusal;

use super::plan::Plan;
use super::source::{Source, SourcePage};
use crate::key::Key as _;
use crate::read::{Range, Selection};
use crate::requests::filters::FILTER_LEVEL;
use crate::requests::{RowSelector, ScanRows, ScannedRow};

impl<'a> Source<'a> {
    /// Reads the next page of rows. Those beyond `limit` are dropped, so the scan must end if it is reached.
    pub(super) async fn read_rows(
        &mut self,
        plan: &Plan<'a>,
        projection: &Projection,
        limit: usize,
    ) -> Result<SourcePage, Refusal> {
        let rows = match self.keys.front().cloned() {
            Some((key, _)) => self.scan_key(plan, key).await?,
            None => self.traverse(plan).await?,
        };

        plan.selector.table.refresh_if_wider(rows.iter().map(|(_, _, value)| value)).await;
        build_batches(self.key_space.pid.0, projection, &rows, limit)
    }

    async fn traverse(&mut self, plan: &Plan<'a>) -> Result<Vec<ScannedRow>, Refusal> {
        let table = plan.selector.table;
        let filter = plan.projection.filter().filter(|_| table.routes.level() >= FILTER_LEVEL);
        let selection = Selection { newest: false, filter };
        let cursor = self.cursor.clone();
        let mut page = table
            .client
            .traverse_page(table, self.key_space, plan.index, 0, cursor, selection)
            .await?;

        self.is_finished = page.next.is_none();
        self.cursor = page.next.unwrap_or_default();
        page.rows
            .retain(|(_, time, _)| *time >= plan.start && plan.end.is_none_or(|end| *time < end));
        Ok(page.rows)
    }

    async fn scan_key(&mut self, plan: &Plan<'a>, key: Bytes) -> Result<Vec<ScannedRow>, Refusal> {
        let scan = self.key_scan.take().unwrap_or_else(|| start_key_scan(plan, &key));
        let (rows, rest) = scan.fetch().await?;

        if rest.is_none() {
            self.keys.pop_front();
        }
        self.key_scan = rest;
        self.is_finished = self.keys.is_empty();
        Ok(rows.into_iter().map(|(time, value)| (key.clone(), time, value)).collect())
    }
}

fn start_key_scan<'a>(plan: &Plan<'a>, key: &Bytes) -> ScanRows<'a, ()> {
    let mut selector = RowSelector { key: key.given(), ..plan.selector.clone() };
    if selector.table.routes.level() < FILTER_LEVEL {
        selector.conditions.clear();
    }

    let mut scan = ScanRows::<()>::new(selector, Range::default(), usize::MAX);
    if plan.start > 0 {
        scan = scan.start(plan.start);
    }
    if let Some(end) = plan.end {
        scan = scan.end(end);
    }
    scan
}

/// Converts at most `limit` matching rows. The filter is applied here too, because the oldest tablets have none.
fn build_batches(
    pid: u32,
    projection: &Projection,
    rows: &[ScannedRow],
    mut limit: usize,
) -> Result<SourcePage, Refusal> {
    let keys: Vec<&[u8]> = rows.iter().map(|(key, ..)| &key[..]).collect();
    let values: Vec<(u64, &[u8])> =
        rows.iter().map(|(_, time, value)| (*time, &value[..])).collect();

    let mut page = SourcePage::default();
    let mut examined = 0;
    while examined < rows.len() && limit > 0 {
        let mut builder = BatchBuilder::new(projection, limit);
        examined += builder.add_rows(&values[examined..], &keys[examined..])?;
        let reply = builder.finish();
        limit -= reply.rows as usize;
        page.push(pid, projection, reply)?;
    }
    Ok(page)
}

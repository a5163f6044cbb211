//! Reads all rows of an index in one partition, a page at a time.

use bytes::Bytes;
use stela_proto::tablet as pb;
use stela_query::RowFilter;
use stela_types::code::Refusal;

use super::newest::{may_have_ambiguous_keys, split_ambiguous_keys};
use crate::read::{ReadTarget, Selection, with_epoch};
use crate::{Client, ReadFrom, TableHandle, Traversed};

impl Client {
    /// Reads a page of all rows of an index in one partition, except expired ones. `limit` is the maximum number of
    /// rows; 0 means 1000, which is also the highest limit. `cursor` is [`Traversed::next`] of the previous page, or
    /// empty for the first one.
    ///
    /// # Errors
    /// See [`get`](Self::get).
    pub async fn traverse(
        &self,
        table: &TableHandle,
        pid: u32,
        index: u32,
        limit: u32,
        cursor: Bytes,
    ) -> Result<Traversed, Refusal> {
        self.traverse_page(table, pid, index, limit, cursor, Selection::default()).await
    }

    /// Like [`traverse`](Self::traverse), but returns only the selected rows.
    pub(crate) async fn traverse_page(
        &self,
        table: &TableHandle,
        pid: u32,
        index: u32,
        limit: u32,
        cursor: Bytes,
        Selection { newest, filter }: Selection<'_>,
    ) -> Result<Traversed, Refusal> {
        let partition = ReadTarget { table, pid, index, key: &[], size: cursor.len() };
        let target = Some(partition.target());

        // If an encoded key can stand for several keys, find the newest row of each first, and filter on the client.
        let filters_on_client = filter.is_some()
            && newest
            && may_have_ambiguous_keys(&table.routes.definition(), index as usize);
        let tablet_filter = if filters_on_client { None } else { filter.map(RowFilter::to_wire) };

        let request = pb::TraverseRequest {
            target,
            index,
            limit,
            cursor,
            newest,
            filter: tablet_filter,
            ..Default::default()
        };
        let reply: pb::TraverseReply = self
            .send_read(&partition, ReadFrom::Leader, |epoch| {
                pb::call::Kind::Traverse(with_epoch(&request, epoch, |copy| &mut copy.target))
            })
            .await?;

        let rows = reply.rows.into_iter().map(|row| (row.key, row.ts, row.value)).collect();
        let page = Traversed { rows, next: (!reply.finished).then_some(reply.cursor) };
        let mut page =
            if newest { Box::pin(split_ambiguous_keys(table, index, page)).await? } else { page };
        if filters_on_client && let Some(filter) = filter {
            page.rows.retain(|(_, _, value)| filter.passes(value));
        }
        Ok(page)
    }
}

//! Reads all rows of an index in one partition, a page at a time.

use bytes::Bytes;
use stela_proto::tablet as pb;
use stela_query::RowFilter;
use stela_types::code::{Code, Refusal};
use stela_types::ids::PartitionId;
use stela_types::split::KeySpace;

use super::newest::{may_have_ambiguous_keys, split_ambiguous_keys};
use crate::read::{KeySpaceCursor, ReadTarget, Scope, Selection, with_epoch};
use crate::{Client, ReadFrom, TableHandle, Traversed};

impl Client {
    /// Reads a page of all rows of an index in one partition, except expired ones. `limit` is the maximum number of
    /// rows; 0 means 1000, which is also the highest limit. `cursor` is [`Traversed::next`] of the previous page, or
    /// empty for the first one.
    ///
    /// `pid` is one of the partitions that the table had when `table` was opened, and includes those that have split
    /// off since. A traversal must therefore continue with a handle that has the same partition count.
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
        table.check_partition(pid)?;
        let key_space = table.schema().partitioning().key_space(PartitionId(pid));
        self.traverse_page(table, key_space, index, limit, cursor, Selection::default()).await
    }

    /// Like [`traverse`](Self::traverse), but returns only the selected rows.
    pub(crate) async fn traverse_page(
        &self,
        table: &TableHandle,
        root: KeySpace,
        index: u32,
        limit: u32,
        cursor: Bytes,
        selection: Selection<'_>,
    ) -> Result<Traversed, Refusal> {
        let mut position = KeySpaceCursor::decode(root, cursor)?;
        while let Some((key_space, cursor)) = position.next_page() {
            let page =
                self.traverse_partition(table, key_space, index, limit, cursor, selection).await;
            match page {
                Err(error) if error.code == Code::PartitionSplit => position.split(),
                Err(error) => return Err(error),
                Ok(Traversed { rows, next }) => {
                    position.advance(next.as_deref().unwrap_or_default());
                    // A caller that samples one page must not take an empty half for an empty partition.
                    if !rows.is_empty() || next.is_some() {
                        return Ok(Traversed { rows, next: position.encode(root) });
                    }
                }
            }
        }
        Ok(Traversed::default())
    }

    /// Reads a page from the partition that has exactly this key space.
    async fn traverse_partition(
        &self,
        table: &TableHandle,
        key_space: KeySpace,
        index: u32,
        limit: u32,
        cursor: Bytes,
        Selection { newest, filter }: Selection<'_>,
    ) -> Result<Traversed, Refusal> {
        let scope = Scope::KeySpace(key_space);
        let partition = ReadTarget { table, scope, index, size: cursor.len() };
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

//! Requests for the entries of a single index, with which Stela's tools compare and repair indexes.

use stela_proto::tablet as pb;
use stela_types::code::Refusal;
use stela_types::ids::PartitionId;

use crate::read::{ReadTarget, Scope};
use crate::table::destination::Destination;
use crate::write::PartitionWrite;
use crate::{Client, ReadFrom, TableHandle, WriteError};

impl Client {
    /// Reads a page of a partition's log as `request` describes it. The request's target is filled in.
    ///
    /// # Errors
    /// Fails like [`get`](Self::get), or with [`HistoryGone`](crate::Code::HistoryGone) if the log was trimmed. If
    /// the handle learns that the keys have moved, the error is [`PartitionSplit`](crate::Code::PartitionSplit).
    pub async fn logged_entries(
        &self,
        table: &TableHandle,
        pid: u32,
        request: pb::ChangesRequest,
    ) -> Result<pb::ChangesReply, Refusal> {
        let scope = Scope::KeySpace(table.routes.partitioning().key_space(PartitionId(pid)));
        let partition = ReadTarget { table, scope, index: request.index, size: 0 };
        let call = |epoch| {
            let target = Some(pb::Target { epoch, ..partition.target() });
            pb::call::Kind::Changes(pb::ChangesRequest { target, ..request.clone() })
        };
        self.send_read(&partition, ReadFrom::Leader, call).await
    }

    /// Deletes one row from one index.
    ///
    /// # Errors
    /// See [`put`](Self::put).
    pub async fn delete_entry(
        &self,
        table: &TableHandle,
        entry: pb::DeletedRow,
    ) -> Result<(), WriteError> {
        let destination = Destination::of_key(table.routes.partitioning(), &entry.key);
        let size = entry.key.len() + entry.value.len();
        let table_version = table.routes.definition().version();
        let request = pb::DeleteRequest { rows: vec![entry], table_version, ..Default::default() };
        self.write(table, vec![(destination, PartitionWrite::Delete(request))], size)
            .await
            .map(drop)
    }
}

//! Requests that split the partitions of a table.

use stela_proto::nameserver as pb;
use stela_types::code::Refusal;

use super::Admin;
use crate::sending::Sending;

impl Admin {
    /// Starts a job that splits a table into `partitions`, which must be its current count multiplied by a power of
    /// two. The reply has the job's id, for [`show_jobs`](Self::show_jobs) and [`cancel_job`](Self::cancel_job).
    ///
    /// # Errors
    /// Returns the reason why the table cannot split, which is [`LevelTooLow`](crate::Code::LevelTooLow) below format
    /// level 5. After [`SetFailed`](crate::Code::SetFailed), the job may have started.
    pub async fn split_table(
        &self,
        db: &str,
        name: &str,
        partitions: u32,
    ) -> Result<pb::SplitTableReply, Refusal> {
        let id = self.0.request_ids.next();
        let reply = self.send_split(db, name, partitions, Some(id)).await;
        self.0.request_ids.release(id);
        reply
    }

    /// Checks that [`split_table`](Self::split_table) would start, and returns the disk space that it needs.
    ///
    /// # Errors
    /// Returns the reason why the table cannot split.
    pub async fn plan_split(
        &self,
        db: &str,
        name: &str,
        partitions: u32,
    ) -> Result<pb::SplitTableReply, Refusal> {
        self.send_split(db, name, partitions, None).await
    }

    /// Sends the request, which is a dry run if it has no id.
    fn send_split(
        &self,
        db: &str,
        name: &str,
        partitions: u32,
        id: Option<pb::RequestId>,
    ) -> Sending<'_, Result<pb::SplitTableReply, Refusal>> {
        let dry_run = id.is_none();
        let request = pb::SplitTableRequest {
            db: db.into(),
            name: name.into(),
            partitions,
            dry_run,
            request: id,
        };
        self.0.nameservers.send_request(!dry_run, self.deadline(), "split_table", &request)
    }
}

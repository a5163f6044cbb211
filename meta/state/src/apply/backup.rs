//! Stores the backup settings and records the progress of the running backup.
//!
//! Invariant: at most one backup operation is open. It belongs to no partition.

use stela_types::code::{Code, Refusal};
use stela_types::ids::PartitionKey;

use super::ops::OpParams;
use super::{Outcome, Step};
use crate::object::Key;
use crate::op::{OpKind, OpStatus};
use crate::reply::Reply;
use crate::state::Setting;

/// The setting that holds the backup schedule. An empty value means no schedule.
pub const SCHEDULE: &str = "backup_schedule";
/// The setting that holds the time of the last successful scheduled backup, in Unix milliseconds.
pub const LAST: &str = "backup_last";
/// The setting that identifies the cluster in its backups. Only its first value is kept.
const IDENTITY: &str = "backup_id";
/// The backup settings that exist from level 2 on.
pub const SETTINGS: [&str; 3] = [SCHEDULE, LAST, IDENTITY];
/// The setting that describes the last backup of the entire cluster, as JSON.
pub const MADE: &str = "backup_made";
/// The setting that describes the last backup verified by a test restore, as JSON.
pub const PROVEN: &str = "backup_proven";
/// The backup settings that exist from level 3 on.
pub const NEWER_SETTINGS: [&str; 2] = [MADE, PROVEN];
/// The size limit of a backup setting.
const MAX_SETTING_BYTES: usize = 4096;

impl Step<'_> {
    pub(super) fn set_backup(&mut self, key: &str, value: &str, by: &str) -> Outcome {
        if value.len() > MAX_SETTING_BYTES {
            return Err(Refusal::new(Code::InvalidParameter, "the value is too long"));
        }
        if key == IDENTITY && self.state.config.contains_key(key) {
            return Ok(Reply::Done);
        }
        let (value, by) = (value.to_owned(), by.to_owned());
        self.state.config.insert(key.to_owned(), Setting { value, by, at: self.now });
        self.changed.insert(Key::Config(key.to_owned()));
        Ok(Reply::Done)
    }

    /// Records the progress of a scheduled backup to the given location.
    pub(super) fn record_backup(
        &mut self,
        location: &str,
        status: OpStatus,
        task: &str,
        reason: &str,
    ) -> Outcome {
        let is_open = |op: &crate::op::Op| op.kind == OpKind::Backup && !op.status.is_final();
        let open = self.state.ops.iter().find(|(_, op)| is_open(op)).map(|(id, _)| *id);
        let id = match open {
            Some(id) => id,
            None => {
                let id = self.insert_op(
                    OpKind::Backup,
                    PartitionKey::default(),
                    OpParams::default(),
                    true,
                );
                self.mark_started(id);
                id
            }
        };
        let version = self.version();
        if let Some(op) = self.state.ops.get_mut(&id) {
            (op.name, op.task, op.version) = (location.to_owned(), task.to_owned(), version);
            self.changed.insert(Key::Op(id));
        }
        if status.is_final() {
            self.end_op(id, status, reason);
        }
        Ok(Reply::Done)
    }
}

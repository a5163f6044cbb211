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
use crate::state::{BACKUP_IDENTITY, Setting};

/// The size limit of a backup setting.
const MAX_SETTING_BYTES: usize = 4096;

impl Step<'_> {
    pub(super) fn set_backup(&mut self, key: &str, value: &str, by: &str) -> Outcome {
        if value.len() > MAX_SETTING_BYTES {
            return Err(Refusal::new(Code::InvalidParameter, "the value is too long"));
        }
        // The identity is set once. Later values are ignored.
        if key == BACKUP_IDENTITY && self.state.config.contains_key(key) {
            return Ok(Reply::Done);
        }

        let setting = Setting { value: value.to_owned(), by: by.to_owned(), at: self.now };
        self.state.config.insert(key.to_owned(), setting);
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
                let no_partition = PartitionKey::default();
                let auto = true;
                let id = self.insert_op(OpKind::Backup, no_partition, OpParams::default(), auto);
                self.mark_started(id);
                id
            }
        };

        let version = self.version();
        if let Some(op) = self.state.ops.get_mut(&id) {
            location.clone_into(&mut op.name);
            task.clone_into(&mut op.task);
            op.version = version;
            self.changed.insert(Key::Op(id));
        }

        if status.is_final() {
            self.end_op(id, status, reason);
        }
        Ok(Reply::Done)
    }
}

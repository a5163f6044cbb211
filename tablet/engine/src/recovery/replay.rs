//! Reapplies committed entries from the log, to build a store for a snapshot or to rebuild one after entries were
//! rolled back.

use std::ops::RangeInclusive;

use stela_runs::DiskAccess;
use stela_shard::dedup::Dedup;
use stela_shard::replica::{Applied, ApplyError};
use stela_storage::log::{self, Log, RecordRef};
use stela_types::ids::{Offset, PartitionKey};

use super::offset_index::{self, LookupError, OffsetIndex};
use crate::entry::{Content, Entry, Malformed};
use crate::store::Store;

/// The number of bytes that are read from the log at a time.
const READ_BATCH_BYTES: usize = 1 << 20;

/// The reason why committed entries cannot be reapplied.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    /// The entries cannot be read from the log.
    #[error(transparent)]
    Read(#[from] LookupError),
    /// A log record failed verification.
    #[error("entry {offset}: {cause}")]
    CorruptRecord {
        /// The offset of the entry.
        offset: Offset,
        /// The defect of the record.
        cause: log::Malformed,
    },
    /// The log returned no record for an entry.
    #[error("entry {offset}: it is not there")]
    Missing {
        /// The offset of the entry.
        offset: Offset,
    },
    /// The body of a record is not a valid entry.
    #[error("entry {offset}: {cause}")]
    MalformedEntry {
        /// The offset of the entry.
        offset: Offset,
        /// The defect of the entry.
        cause: Malformed,
    },
    /// The store rejected an entry.
    #[error("entry {offset}: {cause}")]
    Apply {
        /// The offset of the entry.
        offset: Offset,
        /// The error of the store.
        cause: ApplyError,
    },
    /// An entry refers to an index that the table definition does not have.
    #[error("entry {offset}: it refers to an index that is not in the table definition")]
    UnknownIndex {
        /// The offset of the entry.
        offset: Offset,
    },
}

/// The entries of one partition in the log.
#[derive(Clone, Copy)]
pub struct ReplaySource<'a> {
    /// The log that contains the entries.
    pub log: &'a Log,
    /// The positions of the entries.
    pub offset_index: &'a OffsetIndex,
    /// The partition.
    pub key: PartitionKey,
}

impl ReplaySource<'_> {
    /// Returns whether any of the entries `from..=to` is a deletion from before format level 4 that finds its rows in
    /// other indexes by the positions of their values. Runs do not have these positions.
    ///
    /// # Errors
    /// Fails if an entry cannot be read.
    pub fn has_deletion_by_position(self, from: Offset, to: Offset) -> Result<bool, ReplayError> {
        let mut next = from;
        while next <= to {
            let records = offset_index::read_entries(
                self.log,
                self.offset_index,
                self.key,
                next,
                to,
                READ_BATCH_BYTES,
            )?;
            for record in records {
                // The replay reports malformed entries.
                if let Ok(entry) = Entry::parse(record.body())
                    && let Content::Deletes(deletes) = entry.content()
                    && deletes.everywhere
                    && !deletes.by_value
                {
                    return Ok(true);
                }
                next = next.next();
            }
        }
        Ok(false)
    }

    /// Verifies and applies the entries `from..=to`, and records their request IDs in `dedup`. Stops early if
    /// `should_continue` returns false, which is called before each batch and during a long entry. Returns the offset
    /// of the last completely applied entry, after which another call can resume.
    ///
    /// # Errors
    /// Fails if an entry cannot be read or applied, or refers to an index that the store's table does not have.
    pub fn replay(
        self,
        from: Offset,
        to: Offset,
        store: &mut Store,
        dedup: Option<&mut Dedup>,
        should_continue: &dyn Fn(&Store) -> bool,
    ) -> Result<Offset, ReplayError> {
        self.replay_with(from..=to, store, dedup, should_continue, &mut |_, _, _| ())
    }

    /// Like [`replay`](Self::replay), but passes the offset and the outcome of each entry to `on_applied`.
    ///
    /// # Errors
    /// Fails for the same reasons as [`replay`](Self::replay).
    pub(crate) fn replay_with(
        self,
        entries: RangeInclusive<Offset>,
        store: &mut Store,
        mut dedup: Option<&mut Dedup>,
        should_continue: &dyn Fn(&Store) -> bool,
        on_applied: &mut dyn FnMut(Offset, Applied, &mut Store),
    ) -> Result<Offset, ReplayError> {
        let mut next = *entries.start();
        let to = *entries.end();

        while next <= to && should_continue(store) {
            let records = offset_index::read_entries(
                self.log,
                self.offset_index,
                self.key,
                next,
                to,
                READ_BATCH_BYTES,
            )?;

            for record in records {
                let offset = next;
                let Some(outcome) = self.apply_record(offset, &record, store, should_continue)?
                else {
                    return Ok(Offset(offset.0 - 1));
                };
                on_applied(offset, outcome, store);

                if let Some(dedup) = dedup.as_deref_mut() {
                    let entry = Entry::parse(record.body())
                        .map_err(|cause| ReplayError::MalformedEntry { offset, cause })?;
                    dedup.appended(next, entry.session(), entry.seq());
                    dedup.applied(next, entry.accepted_at());
                    dedup.committed(next);
                }
                next = next.next();
            }
        }
        Ok(Offset(next.0.saturating_sub(1)))
    }

    /// Verifies and applies one record. Returns `None` if `should_continue` has interrupted a long entry.
    fn apply_record(
        self,
        offset: Offset,
        record: &RecordRef,
        store: &mut Store,
        should_continue: &dyn Fn(&Store) -> bool,
    ) -> Result<Option<Applied>, ReplayError> {
        match log::parse(record.raw()).next() {
            Some(Ok(_)) => {}
            Some(Err(cause)) => return Err(ReplayError::CorruptRecord { offset, cause }),
            None => return Err(ReplayError::Missing { offset }),
        }

        loop {
            let applied =
                store.apply_step(self.log, record.position(), record.body(), DiskAccess::Wait);
            match applied.map_err(|cause| ReplayError::Apply { offset, cause })? {
                outcome @ (Applied::Done | Applied::Existed) => return Ok(Some(outcome)),
                Applied::NotYet | Applied::AwaitsSeed => {
                    return Err(ReplayError::UnknownIndex { offset });
                }
                Applied::Partly => {}
            }

            if store.is_applying_long_entry() && !should_continue(store) {
                return Ok(None);
            }
        }
    }
}

//! Applies committed entries from the log again, to a store for a snapshot, or after entries were taken back.

use stela_common::log::{self, Log};
use stela_types::ids::{Offset, PartitionKey};

use super::entry::{Entry, Malformed};
use super::places::{self, Places, Unreadable};
use super::{Applied, Store};
use stela_shard::dedup::Dedup;
use stela_shard::replica::Unapplied;

/// The bytes that are read at a time.
const BUDGET: usize = 1 << 20;

/// The reason why committed entries cannot be applied again.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    /// The entries cannot be read from the log.
    #[error(transparent)]
    Read(#[from] Unreadable),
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
        cause: Unapplied,
    },
    /// An entry refers to an index that the table definition does not have.
    #[error("entry {offset}: the table does not have its index")]
    UnknownIndex {
        /// The offset of the entry.
        offset: Offset,
    },
}

/// The entries of one partition in the log.
#[derive(Clone, Copy)]
pub struct Source<'a> {
    /// The log that has them.
    pub log: &'a Log,
    /// Their places.
    pub places: &'a Places,
    /// The partition.
    pub key: PartitionKey,
}

impl Source<'_> {
    /// Applies the entries `from..=to` and their request ids, as long as `go_on` allows it, and verifies their
    /// checksums. Returns the last one that was applied.
    ///
    /// # Errors
    /// One cannot be read, or names an index that the table of the store does not have.
    pub fn replay(
        self,
        from: Offset,
        to: Offset,
        store: &mut Store,
        mut dedup: Option<&mut Dedup>,
        go_on: &dyn Fn() -> bool,
    ) -> Result<Offset, ReplayError> {
        let mut next = from;
        while next <= to && go_on() {
            let records = places::read_entries(self.log, self.places, self.key, next, to, BUDGET)?;
            for record in records {
                let offset = next;
                match log::parse(record.raw()).next() {
                    Some(Ok(_)) => {}
                    Some(Err(cause)) => return Err(ReplayError::CorruptRecord { offset, cause }),
                    None => return Err(ReplayError::Missing { offset }),
                }
                let applied = store.apply(self.log, record.position(), record.body());
                if applied.map_err(|cause| ReplayError::Apply { offset, cause })? == Applied::NotYet
                {
                    return Err(ReplayError::UnknownIndex { offset });
                }
                if let Some(dedup) = dedup.as_deref_mut() {
                    let entry = Entry::parse(record.body())
                        .map_err(|cause| ReplayError::MalformedEntry { offset, cause })?;
                    dedup.appended(next, entry.session(), entry.seq());
                    dedup.committed(next);
                }
                next = next.next();
            }
        }
        Ok(Offset(next.0.saturating_sub(1)))
    }
}

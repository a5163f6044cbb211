//! Turns requests into log entries, according to the table definition and the expiry setting of a store.

use std::borrow::Cow;

use bytes::Bytes;
use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::level::Level;
use stela_types::schema::{Table, Ttl};
use stela_types::time_unit::Retention;

use super::validate;
use crate::entry::with_content_comparison;
use crate::entry::{self, Expected, RowSelector};
use crate::format::{CONTENT_COMPARISON_LEVEL, Format, TIMED_ENTRIES_LEVEL};
use crate::store::Store;

impl Store {
    /// Returns the table definition whose TTLs go into new entries. It has no TTLs while expiry is disabled.
    fn effective_table(&self) -> Cow<'_, Table> {
        if self.expires {
            return Cow::Borrowed(&self.table);
        }

        let mut table = Table::clone(&self.table);
        for index in &mut table.indexes {
            index.ttl = Ttl::default();
        }
        Cow::Owned(table)
    }

    /// Returns an empty store that validates and encodes writes as this one does.
    #[must_use]
    pub fn without_rows(&self) -> Self {
        let mut store = Self::new(self.table.clone());
        store.set_expires(self.expires);
        store
    }

    /// Validates a put and returns its encoded entry.
    ///
    /// # Errors
    /// Fails if the request is invalid.
    pub fn encode_put(
        &self,
        request: &pb::PutRequest,
        expected: Option<&Expected>,
        format: Format,
        now: u64,
        level: Level,
    ) -> Result<Bytes, Refusal> {
        let timed = level >= TIMED_ENTRIES_LEVEL;
        let body = validate::put(
            &self.effective_table(),
            &self.ts_columns,
            request,
            expected,
            format,
            now,
            timed,
        )?;

        let has_rows_of_other_widths =
            self.table.added_columns > 0 && level >= CONTENT_COMPARISON_LEVEL;
        Ok(if has_rows_of_other_widths { with_content_comparison(body) } else { body })
    }

    /// Validates a deletion and returns its encoded entry.
    ///
    /// # Errors
    /// Fails if the request is invalid or an index is being backfilled.
    pub fn encode_delete(
        &self,
        request: &pb::DeleteRequest,
        format: Format,
        now: u64,
        level: Level,
    ) -> Result<Bytes, Refusal> {
        // A running backfill could bring back the deleted rows.
        if self.table.filling().is_some() {
            return Err(Code::IndexFilling.into());
        }
        validate::delete(&self.effective_table(), request, format, now, level)
    }

    /// Returns an entry with the wall-clock time `now` (ms) that removes the rows of deleted indexes, or `None` if they
    /// are all empty.
    #[must_use]
    pub fn purge_deleted_indexes_entry(&self, now: u64) -> Option<Bytes> {
        let indexes = (0u16..).zip(&self.table.indexes);
        let purged =
            indexes.filter(|(number, index)| index.deleted && self.rows_in((*number).into()) > 0);
        let mut purged = purged.map(|(number, _)| number).peekable();
        purged.peek()?;

        // The entry has no request ID, and must leave the rows in the other indexes.
        let everywhere = false;
        let mut writer = entry::Writer::delete(0, 0, now, everywhere);
        for number in purged {
            writer.deletion(number, RowSelector::ALL, &Retention::default());
        }
        Some(writer.finish())
    }
}

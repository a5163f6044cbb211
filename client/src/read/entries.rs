//! Visits the rows of a key in one index, for writes that depend on them and for Stela's own tools.

use bytes::Bytes;
use stela_types::code::Refusal;

use super::{Range, ReadFrom, ScanOptions};
use crate::{Client, TableHandle};

impl Client {
    /// Visits the stored bytes of a key's unexpired rows, oldest first, for as long as `visit` returns `true`. With
    /// `time`, only the rows of exactly that time are visited.
    ///
    /// # Errors
    /// See [`get`](Self::get).
    #[doc(hidden)]
    pub async fn visit_entries(
        &self,
        table: &TableHandle,
        index: u32,
        key: &[u8],
        time: Option<u64>,
        mut visit: impl FnMut(&Bytes) -> bool,
    ) -> Result<(), Refusal> {
        // An upper bound of 0 would select all rows.
        let mut range = time
            .map_or_else(Range::default, |time| Range::default().oldest(time).newest(time.max(1)));
        let options = ScanOptions { oldest_first: true, ..ScanOptions::default() };

        loop {
            let (page, _) =
                self.scan_page(table, index, key, range, options, ReadFrom::Leader).await?;
            for (row_time, value) in &page.rows {
                if time.is_some_and(|time| time != *row_time) || !visit(value) {
                    return Ok(());
                }

                // The next page starts at this time, after the rows of it that were visited.
                range.skip = if *row_time == range.et { range.skip + 1 } else { 1 };
                range.et = *row_time;
            }

            if page.finished || page.rows.is_empty() {
                return Ok(());
            }
        }
    }
}

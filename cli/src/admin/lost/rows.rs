//! Reads the rows of a file one [`ReplayBuffer`] at a time, and replays the tails of the same save over each buffer.

use std::collections::VecDeque;

use anyhow::Result;
use stela_proto::tablet::{LostFile, LostRow};

use super::file::{Pages, SavedFile};
use super::replay::{ReplayBuffer, SavedRow};

/// The size of a buffer. In a snapshot, it also takes all further rows with the key and time of its last one.
const BUFFER_BYTES: usize = 128 << 20;

/// A reader of the rows of one file.
pub(super) struct RowReader<'a> {
    file: &'a SavedFile,
    pages: Pages<'a>,
    unread: VecDeque<LostRow>,
    /// The number of rows in the previous buffers.
    rows_before: usize,
    /// Whether a compare-and-put with an unknown outcome counts as successful.
    assumes_success: bool,
}

impl<'a> RowReader<'a> {
    pub(super) fn new(file: &'a SavedFile, assumes_success: bool) -> Self {
        let pages = file.pages(&file.listing);
        Self { file, pages, unread: VecDeque::new(), rows_before: 0, assumes_success }
    }

    /// Returns a note if some of the rows so far were unreadable.
    pub(super) fn damage_note(&self) -> Option<String> {
        (!self.pages.damage.is_empty()).then(|| self.file.damage_note(&self.pages.damage))
    }

    /// Returns the next rows, or `None` at the end of the file.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<SavedRow>>> {
        let mut buffer = self.fill_buffer().await?;
        if buffer.len() == 0 {
            return Ok(None);
        }

        // The rows of a snapshot or a run were stored before any tail begins.
        if !self.file.is_tail() {
            for position in 0..buffer.len() {
                buffer.store(position);
            }
        }

        // A tail with rows of other times cannot affect the buffer, unless it has deletions.
        let times = buffer.times();
        for tail in &self.file.tails {
            let overlaps = tail.oldest.is_none_or(|oldest| oldest <= *times.end())
                && tail.newest.is_none_or(|newest| newest >= *times.start());
            if tail.deletes > 0 || (tail.rows > 0 && overlaps) {
                self.replay(tail, &mut buffer).await?;
            }
        }

        self.rows_before += buffer.len();
        Ok(Some(buffer.finish()))
    }

    async fn fill_buffer(&mut self) -> Result<ReplayBuffer<'a>> {
        let mut buffer = ReplayBuffer::new(&self.file.table);
        let mut previous = Vec::new();
        loop {
            let Some(row) = self.unread.pop_front() else {
                let Some(entries) = self.pages.next().await? else { return Ok(buffer) };
                self.unread.extend(entries.into_iter().flat_map(|entry| entry.rows));
                continue;
            };

            // A snapshot is not replayed, so its identical rows can be counted only within one buffer.
            let may_end = self.file.is_tail() || row.dimensions != previous;
            if buffer.bytes >= BUFFER_BYTES && may_end {
                self.unread.push_front(row);
                return Ok(buffer);
            }
            buffer.push(&row);
            previous = row.dimensions;
        }
    }

    /// Replays a tail over the buffer. Only rows of the file itself can have a position in the buffer.
    async fn replay(&self, tail: &LostFile, buffer: &mut ReplayBuffer<'_>) -> Result<()> {
        let own_rows = if tail.name == self.file.listing.name { buffer.len() } else { 0 };
        let mut positions =
            std::iter::repeat_n(None, self.rows_before).chain((0..own_rows).map(Some));
        let snapshot_end = if self.file.is_tail() { 0 } else { self.file.listing.last };

        let mut pages = self.file.pages(tail);
        while let Some(entries) = pages.next().await? {
            for mut entry in entries.into_iter().filter(|entry| entry.offset > snapshot_end) {
                entry.if_newest &= !self.assumes_success;
                buffer.replay(&entry, || positions.next().flatten());
            }
        }
        Ok(())
    }
}

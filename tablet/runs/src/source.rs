//! Access to the bytes of a run, and the checksums of its items.

use std::cell::Cell;
use std::ops::Range;

use crate::RunError;

/// The granularity at which a reader remembers that bytes are in memory.
const PAGE_BYTES: usize = 4096;
const REMEMBERED_PAGES: usize = 4;
/// Marks a slot that remembers no page yet.
const NO_PAGE: usize = usize::MAX;

/// The storage of a run.
pub trait RunBytes: Send + Sync {
    /// Returns the entire run. The result must always be the same.
    fn bytes(&self) -> &[u8];

    /// Returns whether a range can be read without waiting for the disk.
    fn is_resident(&self, _range: Range<usize>) -> bool {
        true
    }

    /// Announces that a range, which may extend past the end, will be read soon.
    fn read_ahead(&self, _range: Range<usize>) {}
}

impl RunBytes for Vec<u8> {
    fn bytes(&self) -> &[u8] {
        self
    }
}

/// Whether a reader may wait for the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskAccess {
    /// Reads block until the disk has delivered the data.
    Wait,
    /// Reads fail with [`RunError::NotResident`] instead of blocking. A thread that holds a lock uses this mode.
    NoWait,
}

/// Hands out ranges of a run, subject to a [`DiskAccess`] mode.
pub(crate) struct Source<'a> {
    storage: &'a dyn RunBytes,
    bytes: &'a [u8],
    access: DiskAccess,
    /// Pages that were found in memory, by their number modulo the length. This saves system calls.
    resident_pages: [Cell<usize>; REMEMBERED_PAGES],
}

impl<'a> Source<'a> {
    pub(crate) fn new(storage: &'a dyn RunBytes, access: DiskAccess) -> Self {
        let resident_pages = [const { Cell::new(NO_PAGE) }; REMEMBERED_PAGES];
        Self { storage, bytes: storage.bytes(), access, resident_pages }
    }

    /// Returns `len` bytes at `offset`, which belong to an item of the kind `part`.
    #[inline]
    pub(crate) fn get(
        &self,
        part: &'static str,
        offset: usize,
        len: usize,
    ) -> Result<&'a [u8], RunError> {
        let bytes = self.bytes.get(offset..).and_then(|rest| rest.get(..len));
        let bytes = bytes.ok_or_else(|| RunError::corrupt(part, offset))?;
        if self.access == DiskAccess::NoWait && len > 0 {
            self.check_resident(offset..offset + len)?;
        }
        Ok(bytes)
    }

    fn check_resident(&self, range: Range<usize>) -> Result<(), RunError> {
        let pages = range.start / PAGE_BYTES..=(range.end - 1) / PAGE_BYTES;
        let slot = |page: usize| &self.resident_pages[page % REMEMBERED_PAGES];
        if pages.clone().all(|page| slot(page).get() == page) {
            return Ok(());
        }

        let last = self.bytes.len().min((pages.end() + 1) * PAGE_BYTES);
        let whole_pages = pages.start() * PAGE_BYTES..last;
        if !self.storage.is_resident(whole_pages.clone()) {
            return Err(RunError::NotResident(whole_pages));
        }

        for page in pages {
            slot(page).set(page);
        }
        Ok(())
    }

    /// Returns the content of an item that consists of `len` bytes and their checksum.
    #[inline]
    pub(crate) fn get_verified(
        &self,
        part: &'static str,
        offset: usize,
        len: usize,
    ) -> Result<&'a [u8], RunError> {
        let item = self.get(part, offset, len.saturating_add(CHECKSUM_BYTES))?;
        verified(item, offset).ok_or_else(|| RunError::corrupt(part, offset))
    }

    pub(crate) fn read_ahead(&self, range: Range<usize>) {
        // Even a request for read-ahead can block if the device is busy.
        if self.access == DiskAccess::Wait {
            self.storage.read_ahead(range);
        }
    }
}

pub(crate) const CHECKSUM_BYTES: usize = 4;

/// Returns the checksum of an item at `offset`: its CRC-32C, exclusive-ored with the low bits of the offset.
#[inline]
pub(crate) fn checksum(content: &[u8], offset: usize) -> [u8; CHECKSUM_BYTES] {
    (stela_storage::log::checksum(content) ^ offset as u32).to_le_bytes()
}

/// Returns whether a stored checksum is valid.
#[inline]
pub(crate) fn has_checksum(content: &[u8], offset: usize, stored: &[u8]) -> bool {
    #[cfg(any(test, feature = "fuzz"))]
    if crate::fuzz::accepts_any_checksum() {
        return true;
    }
    *stored == checksum(content, offset)
}

/// Splits the checksum off the end of an item, and returns the content if it is valid.
#[inline]
pub(crate) fn verified(item: &[u8], offset: usize) -> Option<&[u8]> {
    let (content, stored) = item.split_last_chunk::<CHECKSUM_BYTES>()?;
    has_checksum(content, offset, stored).then_some(content)
}

/// Appends the checksum of `out[start..]`, an item that will be at `offset`.
pub(crate) fn seal(out: &mut Vec<u8>, start: usize, offset: usize) {
    let sum = checksum(&out[start..], offset);
    out.extend_from_slice(&sum);
}

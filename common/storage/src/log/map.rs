//! The memory map of a file.
//!
//! **Invariants**: the map is read-only and as long as the file was when it was mapped. The file is never shortened
//! while it is mapped. Slices are only taken of bytes that no longer change. Pages that the disk cannot read have other
//! content, which no checksum fits.
#![allow(unsafe_code)]

use std::io;
use std::ops::Range;

use super::unreadable::Registered;
use crate::fs::File;

/// A read-only map of a whole file, such as a segment or a snapshot.
pub struct Map {
    /// Dropped before the map. `None`: a page that the disk cannot read ends the process.
    registered: Option<Registered>,
    /// `None`: a file without bytes cannot be mapped.
    map: Option<memmap2::Mmap>,
}

impl Map {
    /// Maps the file at its current length. The owner of the file must not shorten it while a map exists, nor change
    /// bytes that may be borrowed as a slice. The log writes only after its end, and recovery writes the same bytes
    /// again; snapshots are complete before they are mapped.
    pub fn new(file: &File) -> io::Result<Self> {
        if file.is_empty()? {
            return Ok(Self { registered: None, map: None });
        }
        // SAFETY: the file is ours (directory lock), and nobody in this process shortens a mapped file or changes
        // bytes of which a slice was handed out (see above; slices are taken below the published end only).
        let map = unsafe { memmap2::Mmap::map(file.inner())? };
        Ok(Self { registered: Registered::new(&map), map: Some(map) })
    }

    /// The length of the map in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.map.as_ref().map_or(0, |map| map.len())
    }

    /// Whether there are no bytes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The bytes of this range, if the file has them.
    #[inline]
    #[must_use]
    pub fn get(&self, range: Range<usize>) -> Option<&[u8]> {
        match &self.map {
            Some(map) => map.get(range),
            None => range.is_empty().then_some(&[]),
        }
    }

    /// [Prefetches](prefetch) the bytes at this place.
    #[inline]
    pub fn fetch(&self, at: usize) {
        prefetch(self.get(at..(at + 128).min(self.len())).unwrap_or_default());
    }

    /// All bytes, for a reader that is done with them before the file is written to again.
    #[must_use]
    pub fn all(&self) -> &[u8] {
        self.map.as_deref().unwrap_or_default()
    }

    /// From the first to the last page that the disk could not read so far.
    #[must_use]
    pub fn unreadable(&self) -> Option<Range<usize>> {
        let unreadable = self.registered.as_ref()?.unreadable()?;
        Some(unreadable.start..unreadable.end.min(self.len()))
    }

    /// Whether some of these bytes may have been replaced because the disk could not read them.
    #[must_use]
    pub fn is_unreadable(&self, range: Range<usize>) -> bool {
        self.unreadable().is_some_and(|pages| pages.start < range.end && range.start < pages.end)
    }

    /// Hints that the map is now read sequentially, or (`false`) at random places.
    pub fn sequential(&self, sequential: bool) {
        let advice = if sequential { memmap2::Advice::Sequential } else { memmap2::Advice::Normal };
        if let Some(Err(error)) = self.map.as_ref().map(|map| map.advise(advice)) {
            tracing::debug!(%error, "madvise");
        }
    }
}

impl std::fmt::Debug for Map {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Map({} bytes)", self.len())
    }
}

/// Asks for these bytes to be loaded into the processor's cache, and does not wait for them.
#[inline]
pub fn prefetch(bytes: &[u8]) {
    const LINE: usize = 64;
    // The last byte may be in a line of its own.
    for byte in bytes.iter().step_by(LINE).chain(bytes.last()) {
        #[cfg(target_arch = "x86_64")]
        {
            use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
            // SAFETY: it reads nothing that the program sees, and the address is that of a byte.
            unsafe { _mm_prefetch::<_MM_HINT_T0>(std::ptr::from_ref(byte).cast()) };
        }
        #[cfg(not(target_arch = "x86_64"))]
        std::hint::black_box(*byte);
    }
}

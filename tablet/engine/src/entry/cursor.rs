//! Reads the fields of an entry, and checks each against the end of the body.

use stela_types::schema::{TimeUnit, Ttl, TtlKind};
use stela_types::time_unit::Retention;

use super::Dimension;

/// A read position in the body, with the number of remaining items.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Cursor<'a> {
    pub(super) body: &'a [u8],
    pub(super) position: usize,
    pub(super) remaining: u32,
}

impl<'a> Cursor<'a> {
    /// Returns a copy of the cursor for reading the next item, or `None` if no items remain.
    pub(super) fn item(&self) -> Option<Self> {
        #[cfg(test)]
        crate::tests::ITEMS_READ.with(|count| count.set(count.get() + 1));
        Some(Self { remaining: self.remaining.checked_sub(1)?, ..*self })
    }

    pub(super) fn bookmark(&self) -> Bookmark {
        Bookmark { position: self.position, remaining: self.remaining }
    }

    /// Continues at a bookmark of the same body, if there is one.
    pub(super) fn resume(self, bookmark: Option<Bookmark>) -> Self {
        let Some(Bookmark { position, remaining }) = bookmark else { return self };
        Self { position, remaining, ..self }
    }

    fn unread(&self) -> &'a [u8] {
        if self.position <= self.body.len() { &self.body[self.position..] } else { &[] }
    }

    pub(super) fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let bytes = self.unread().get(..len)?;
        self.position += len;
        Some(bytes)
    }

    pub(super) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let bytes = self.unread().first_chunk()?;
        self.position += N;
        Some(*bytes)
    }

    pub(super) fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_le_bytes)
    }

    pub(super) fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    pub(super) fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    pub(super) fn length_prefixed(&mut self) -> Option<&'a [u8]> {
        let len = self.u32()? as usize;
        self.take(len)
    }

    /// Reads a TTL, whose first byte has the time unit in its high half and the kind in its low half.
    pub(super) fn ttl(&mut self) -> Option<Retention> {
        let [unit_and_kind] = self.array()?;
        let unit = match unit_and_kind >> 4 {
            0 => TimeUnit::Milliseconds,
            1 => TimeUnit::Seconds,
            2 => TimeUnit::Microseconds,
            3 => TimeUnit::Nanoseconds,
            _ => return None,
        };
        let kind = match unit_and_kind & 0xf {
            0 => TtlKind::Absolute,
            1 => TtlKind::Latest,
            2 => TtlKind::AbsAndLat,
            3 => TtlKind::AbsOrLat,
            _ => return None,
        };

        Some(Retention { ttl: Ttl { kind, abs: self.u64()?, lat: self.u64()? }, unit })
    }

    pub(super) fn dimension(&mut self) -> Option<Dimension<'a>> {
        let index = usize::from(self.u16()?);
        let ts = self.u64()?;
        Some(Dimension { index, ts, key: self.length_prefixed()? })
    }
}

/// The place of an item in a body, from which an iterator can continue without reading the earlier items.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Bookmark {
    position: usize,
    remaining: u32,
}

//! Puts in which each row is a new version of a [point](stela_types::point). This kind requires format level 5.
//!
//! ```text
//! put (kind 13): as kind 9 up to the times to live, always with the condition "if absent"
//!                | mode u8 | replaces u8 | layout: length u32, bytes | expected versions: length u32, each u64
//!                | as kind 3
//! ```

use stela_proto::tablet::MergeMode;
use stela_types::point::Layout;
use stela_types::time_unit::Retention;

use super::{Cursor, MERGING, PutCondition, Rows, Writer, replacing};

/// The conditions under which the rows of a put replace the stored versions of their points.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MergeTerms<'a> {
    /// The versions that a row replaces besides the expected one.
    pub mode: MergeMode,
    /// Whether the table has `replace=time`.
    pub replaces: bool,
    /// The location of the identity in a row.
    pub layout: Layout<'a>,
    /// The expected version for each of the first rows, as little-endian numbers.
    pub expected: &'a [u8],
}

impl MergeTerms<'_> {
    /// Returns the version that the row at this position expects, or 0 if it expects no point.
    #[must_use]
    pub fn expected_version(&self, position: usize) -> u64 {
        self.expected.as_chunks().0.get(position).map_or(0, |bytes| u64::from_le_bytes(*bytes))
    }
}

impl Writer {
    /// Starts a put of points at the wall-clock time `now` (ms). `ttls` yields the TTL of each index.
    #[must_use]
    pub fn merging(
        session: u64,
        seq: u64,
        bytes: usize,
        now: u64,
        terms: &MergeTerms<'_>,
        ttls: impl ExactSizeIterator<Item = Retention>,
    ) -> Self {
        // The entry starts like a replacing put, so only the kind in its first byte must be overwritten.
        let mut writer =
            Self::replacing(session, seq, bytes, now, &PutCondition::Absent(now), ttls);
        writer.kind = MERGING;
        writer.bytes[0] = MERGING;

        writer.bytes.extend([terms.mode as u8, terms.replaces.into()]);
        writer.length_prefixed(terms.layout.0);
        writer.length_prefixed(terms.expected);
        writer
    }
}

/// Parses the remainder of an entry after its common header.
pub(super) fn parse(cursor: Cursor<'_>) -> Option<Rows<'_>> {
    let mut rows =
        replacing::parse(cursor).filter(|rows| matches!(rows.when, PutCondition::Absent(_)))?;

    let [mode, replaces] = rows.cursor.array()?;
    rows.merge = Some(MergeTerms {
        mode: MergeMode::try_from(i32::from(mode)).ok()?,
        replaces: replaces != 0,
        layout: Layout(rows.cursor.length_prefixed()?),
        expected: rows.cursor.length_prefixed()?,
    });
    Some(rows)
}

impl<'a> Rows<'a> {
    /// Returns the conditions of a put of points, or `None` for any other put.
    #[must_use]
    pub fn merge_terms(&self) -> Option<MergeTerms<'a>> {
        self.merge
    }
}

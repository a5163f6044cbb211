//! Puts for tables in which a row replaces the earlier row with the same key and timestamp.
//!
//! ```text
//! put (kind 9): now u64 | when u8, ts u64, hash u64 | times to live: count u16, each as in a deletion, by index
//!               | as kind 3
//! when: 0 always, 1 if absent, 2 if there is no newest row, 3 if it has this time and hash
//! ```
//!
//! Like a deletion, the entry records the TTL of every index, because the earlier row is removed from all of them. This
//! kind requires format level 3.

use stela_types::time_unit::Retention;

use super::{Cursor, Expected, PutCondition, REPLACING, Rows, Writer};

/// The time and the TTL of each index that apply when replaced rows are removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplaceTerms<'a> {
    /// The wall-clock time at which the leader accepted the entry, in milliseconds.
    pub now: u64,
    ttls: Cursor<'a>,
}

impl<'a> ReplaceTerms<'a> {
    /// Returns the TTLs in index order.
    pub fn ttls(self) -> impl Iterator<Item = Retention> + use<'a> {
        let mut cursor = self.ttls;
        (0..self.ttls.remaining).map_while(move |_| cursor.ttl())
    }
}

impl Writer {
    /// Starts a put whose rows replace earlier ones, at the wall-clock time `now` (ms). `ttls` yields the TTL of each
    /// index.
    #[must_use]
    pub fn replacing(
        session: u64,
        seq: u64,
        bytes: usize,
        now: u64,
        when: &PutCondition,
        ttls: impl ExactSizeIterator<Item = Retention>,
    ) -> Self {
        let mut writer = Self::new(REPLACING, session, seq, bytes);

        let (when, ts, hash) = match *when {
            PutCondition::Always => (0, 0, 0),
            PutCondition::Absent(_) => (1, 0, 0),
            PutCondition::Newest(_, Expected::Nothing) => (2, 0, 0),
            PutCondition::Newest(_, Expected::Row { ts, hash }) => (3, ts, hash),
        };

        writer.bytes.extend(now.to_le_bytes());
        writer.bytes.push(when);
        writer.bytes.extend(ts.to_le_bytes());
        writer.bytes.extend(hash.to_le_bytes());

        // A table has at most 200 indexes.
        writer.bytes.extend(u16::try_from(ttls.len()).unwrap_or(u16::MAX).to_le_bytes());
        for ttl in ttls {
            writer.ttl(&ttl);
        }
        writer
    }
}

/// Parses the remainder of an entry after its common header.
pub(super) fn parse(mut cursor: Cursor<'_>) -> Option<Rows<'_>> {
    let now = cursor.u64()?;
    let [when] = cursor.array()?;
    let ts = cursor.u64()?;
    let hash = cursor.u64()?;
    let when = match when {
        0 => PutCondition::Always,
        1 => PutCondition::Absent(now),
        2 => PutCondition::Newest(now, Expected::Nothing),
        3 => PutCondition::Newest(now, Expected::Row { ts, hash }),
        _ => return None,
    };

    let count = cursor.u16()?;
    let ttls = Cursor { remaining: count.into(), ..cursor };
    for _ in 0..count {
        cursor.ttl()?;
    }

    Some(Rows {
        cursor,
        checksummed: true,
        when,
        terms: Some(ReplaceTerms { now, ttls }),
        merge: None,
    })
}

impl<'a> Rows<'a> {
    /// Returns the terms for removing replaced rows, or `None` if this put replaces none.
    #[must_use]
    pub fn terms(&self) -> Option<ReplaceTerms<'a>> {
        self.terms
    }
}

#[cfg(test)]
mod tests {
    use stela_types::schema::{TimeUnit, Ttl, TtlKind};

    use super::*;
    use crate::entry::{Content, Entry, Malformed, accepted_at};

    #[test]
    fn rows_and_terms_round_trip() {
        let ttl = |lat| Retention {
            ttl: Ttl { kind: TtlKind::Latest, abs: 0, lat },
            unit: TimeUnit::Nanoseconds,
        };
        let row = Expected::Row { ts: 5, hash: 6 };

        for when in [
            PutCondition::Always,
            PutCondition::Absent(77),
            PutCondition::Newest(77, Expected::Nothing),
            PutCondition::Newest(77, row),
        ] {
            let ttls = [ttl(3), ttl(9)];
            let mut writer = Writer::replacing(7, 9, 0, 77, &when, ttls.into_iter());
            for value in [b"v", b"w"] {
                writer.row(1, &Ttl::default().into());
                writer.dimension(1, 4, b"k");
                writer.value(value);
            }
            let body = writer.finish();

            let entry = Entry::parse(&body).unwrap();
            assert_eq!((entry.session(), entry.seq(), accepted_at(&body)), (7, 9, 77));
            let Content::Rows(rows) = entry.content() else { panic!("not a put") };
            let terms = rows.terms().unwrap();
            assert_eq!((rows.when(), terms.now), (when, 77));
            assert!(terms.ttls().eq(ttls));
            let rows: Vec<_> = rows.map(|row| (row.ttl, row.value)).collect();
            assert_eq!(rows, [(Some(ttl(9)), &b"v"[..]), (Some(ttl(9)), b"w")]);

            for len in 0..body.len() {
                assert_eq!(
                    Entry::parse(&body[..len]),
                    Err(Malformed("shorter than its declared length"))
                );
            }
        }
    }
}

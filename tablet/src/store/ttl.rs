//! Evaluates a TTL to determine which rows of a key have expired.
//!
//! Rows always expire from the oldest end of a list, so a row count describes the result completely.

use std::convert::Infallible;

use stela_types::schema::TtlKind;
use stela_types::time_unit::Retention;

use super::list::List;

/// A key with up to this many rows is trimmed as soon as one row has expired.
const SHORT_LIST_ROWS: usize = 256;

/// Returns the number of rows at the newest end of `list` that have not expired at wall-clock time `now` (ms).
#[must_use]
pub fn count_live_rows(list: &List, retention: &Retention, now: u64) -> usize {
    let newer_than = |ts| Ok::<_, Infallible>(list.newer_than(ts));
    let Ok(live) = count_live(list.len(), retention, now, newer_than);
    live
}

/// Like [`count_live_rows`], for a key with `len` rows. `newer_than` counts the rows that are newer than a timestamp.
pub(super) fn count_live<E>(
    len: usize,
    retention: &Retention,
    now: u64,
    newer_than: impl FnOnce(u64) -> Result<usize, E>,
) -> Result<usize, E> {
    let ttl = &retention.ttl;
    let by_age = || retention.cutoff(now).map_or(Ok(len), newer_than);
    let by_count = match ttl.lat {
        0 => len,
        lat => usize::try_from(lat).unwrap_or(usize::MAX).min(len),
    };
    Ok(match ttl.kind {
        TtlKind::Absolute => by_age()?,
        TtlKind::Latest => by_count,
        TtlKind::AbsAndLat => by_age()?.max(by_count),
        TtlKind::AbsOrLat => by_age()?.min(by_count),
    })
}

/// Returns whether a sweep removes the expired rows of a key that has `live` unexpired ones among `len`. A long list is
/// trimmed only once enough rows have expired to justify the work.
pub(super) fn should_trim(live: usize, len: usize) -> bool {
    let are_few = len > SHORT_LIST_ROWS && live > 0 && len - live <= live / 8;
    live < len && !are_few
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use stela_types::schema::Ttl;

    use super::*;
    use crate::store::list::RowPointer;

    proptest! {
        #[test]
        fn agrees_with_the_definition_row_by_row(
            minutes in prop::collection::vec(0u64..12, 1..30), abs in 0u64..8, lat in 0u64..8, now in 0u64..14,
        ) {
            let mut list = List::new(RowPointer { ts: minutes[0] * 60_000, position: 0 });
            for minute in &minutes[1..] {
                list.insert(RowPointer { ts: minute * 60_000, position: 0 });
            }
            for kind in [TtlKind::Absolute, TtlKind::Latest, TtlKind::AbsAndLat, TtlKind::AbsOrLat] {
                let (ttl, now) = (Retention::from(Ttl { kind, abs, lat }), now * 60_000);
                let expired: Vec<bool> =
                    (0u64..).zip(list.iter_from(0)).map(|(position, p)| ttl.expired(p.ts, position, now)).collect();
                let live = count_live_rows(&list, &ttl, now);
                prop_assert!(expired[..live].iter().all(|e| !e), "{ttl:?} at {now}: {expired:?}, {live}");
                prop_assert!(expired[live..].iter().all(|e| *e), "{ttl:?} at {now}: {expired:?}, {live}");
            }
        }
    }

    #[test]
    fn row_expires_exactly_at_the_age_limit() {
        let list = List::new(RowPointer { ts: 60_000, position: 0 });
        let absolute = Retention::from(Ttl { kind: TtlKind::Absolute, abs: 1, lat: 0 });
        assert_eq!(
            (
                count_live_rows(&list, &absolute, 119_999),
                count_live_rows(&list, &absolute, 120_000)
            ),
            (1, 0)
        );
    }
}

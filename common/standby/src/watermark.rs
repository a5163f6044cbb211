//! Tracks the time up to which a standby's partition is complete (X8). That time is the staleness of its reads, and
//! bounds what a failover loses.

use stela_types::ids::Offset;

use crate::generation::Generation;
use crate::history::{History, Marker};

/// The statement that every write which a lineage acknowledged before a time is in the log up to an offset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Watermark {
    /// The marker that covers the offset.
    pub marker: Marker,
    /// The primary's cluster time, in milliseconds.
    pub time_ms: u64,
    /// The commit offset at that time.
    pub offset: Offset,
    /// The table version up to which the backfills of added indexes are in the log up to that offset (X12).
    pub filled_version: u32,
}

impl Watermark {
    /// Creates a watermark on the primary. As for a read, the leader must then check its permits (R11), because a newer
    /// leader may have acknowledged more. A sealed log has no watermark, because the successor may have done so.
    #[must_use]
    pub fn new(committed: &History, time_ms: u64) -> Option<Self> {
        let marker = committed.last_marker().filter(|marker| !marker.is_seal)?;
        Some(Self { marker, time_ms, offset: committed.last(), filled_version: 0 })
    }

    fn is_reached_by(&self, committed: &History) -> bool {
        committed.marker_at(self.offset) == Some(self.marker)
    }
}

/// The watermarks that a standby's partition has received.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Completeness {
    /// The latest watermark whose entries were committed.
    reached: Option<Watermark>,
    /// The oldest watermark whose entries are still missing. Under steady lag, the newest one is never reached.
    pending: Option<Watermark>,
}

impl Completeness {
    /// Records a watermark from the primary, given the standby's committed history.
    pub fn receive(&mut self, watermark: Watermark, committed: &History) {
        if let Some(pending) = self.pending.take_if(|pending| pending.is_reached_by(committed)) {
            let has_later = self.reached.is_some_and(|reached| {
                reached.is_reached_by(committed) && reached.offset > pending.offset
            });
            if !has_later {
                self.reached = Some(pending);
            }
        }

        // A pending watermark is kept until it is reached, unless the primary's marker has changed: the entries of the
        // old marker may never arrive.
        if self.pending.is_none_or(|pending| pending.marker != watermark.marker) {
            self.pending = Some(watermark);
        }
    }

    /// Returns the latest watermark of the lineage of `generation` whose entries are committed.
    #[must_use]
    pub fn latest(&self, generation: Generation, committed: &History) -> Option<Watermark> {
        let is_valid = |watermark: &Watermark| {
            watermark.marker.generation.lineage == generation.lineage
                && watermark.is_reached_by(committed)
        };
        self.reached
            .into_iter()
            .chain(self.pending)
            .filter(is_valid)
            .max_by_key(|watermark| watermark.offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generation::ClusterId;
    use crate::history::tests::history;

    #[test]
    fn completeness_advances_under_steady_lag_and_ends_with_its_lineage() {
        let (generation, mut completeness) =
            (Generation::first(ClusterId(1)), Completeness::default());
        let log = |entries: u64| history(&format!("0{}", ".".repeat(entries as usize)));
        for time_ms in 3..=20 {
            completeness
                .receive(Watermark::new(&log(time_ms), time_ms).unwrap(), &log(time_ms - 3));
        }
        let until = |generation, log| completeness.latest(generation, &log).map(|w| w.time_ms);
        assert_eq!([17, 18, 14].map(|n| until(generation, log(n))), [Some(15), Some(18), None]);
        assert_eq!(until(generation.after_switchover(ClusterId(2)), log(17)), Some(15));
        assert_eq!(until(generation.after_failover(ClusterId(2)), log(17)), None);
    }

    #[test]
    fn time_follows_a_clock_that_is_set_back() {
        let log = history("0.");
        let mut completeness = Completeness::default();
        for time_ms in [900, 5, 6] {
            completeness.receive(Watermark::new(&log, time_ms).unwrap(), &log);
            assert_eq!(
                completeness.latest(Generation::first(ClusterId(1)), &log).unwrap().time_ms,
                time_ms
            );
        }
    }

    #[test]
    fn sealed_log_has_no_watermark() {
        assert_eq!(Watermark::new(&history("0.s"), 9), None);
    }
}

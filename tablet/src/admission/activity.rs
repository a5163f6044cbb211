//! Detects whether more than one table is being written on a tablet.

use std::time::{Duration, Instant};

use stela_types::ids::TableId;

/// A table counts as active for this long after a write, so that a slow writer also finds the pipeline short.
const ACTIVITY_DURATION: Duration = Duration::from_secs(10);

/// The two tables that were written most recently.
#[derive(Debug, Default)]
pub(crate) struct WriteActivity {
    latest: Option<(TableId, Instant)>,
    /// The time of the last write to any other table.
    other: Option<Instant>,
}

impl WriteActivity {
    pub(crate) fn record(&mut self, table: TableId, now: Instant) {
        if let Some((previous, written_at)) = self.latest.replace((table, now))
            && previous != table
        {
            self.other = Some(written_at);
        }
    }

    /// Returns whether any table is active.
    pub(crate) fn is_active(&self, now: Instant) -> bool {
        self.latest
            .is_some_and(|(_, written_at)| now.duration_since(written_at) < ACTIVITY_DURATION)
    }

    /// Returns whether at least two tables are active.
    pub(crate) fn is_shared(&self, now: Instant) -> bool {
        self.other.is_some_and(|written_at| now.duration_since(written_at) < ACTIVITY_DURATION)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tablet_is_shared_until_the_second_table_has_been_idle_for_a_while() {
        let mut activity = WriteActivity::default();
        let start = Instant::now();
        activity.record(TableId(1), start);
        activity.record(TableId(1), start);
        assert!(!activity.is_shared(start));
        activity.record(TableId(2), start);
        assert!(activity.is_shared(start));
        activity.record(TableId(1), start + ACTIVITY_DURATION / 2);
        assert!(activity.is_shared(start + ACTIVITY_DURATION / 2));
        assert!(!activity.is_shared(start + ACTIVITY_DURATION));
    }
}

//! Adds events to the timeline, groups similar ones, and evicts the oldest.
//!
//! Invariant: IDs follow the order of the last occurrences. A group that grows therefore gets a new ID, so that the
//! newest event about a flapping server always shows its current state.

use super::{Event, EventKind, Partitions};
use crate::object::{Changed, Key};
use crate::state::State;

/// The number of retained events of each kind. A flood of one kind never evicts another.
pub const MAX_EVENTS_PER_KIND: usize = 500;
/// A group ends after a pause of this length.
const MAX_GROUP_PAUSE_MS: u64 = 10 * 60_000;
/// A group ends at this age.
const MAX_GROUP_DURATION_MS: u64 = 60 * 60_000;
/// The number of open groups that differ only in their reason or table. Further ones join the newest.
const MAX_SIMILAR_GROUPS: usize = 8;
/// The longest time by which a command is expected to be overtaken by later ones.
const MAX_REORDERING_MS: u64 = 10_000;

impl State {
    /// Records an event that occurred at `now`.
    pub(crate) fn record_event(&mut self, mut event: Event, now: u64, changed: &mut Changed) {
        let now = self.ordered_time(now);
        event.time = now;
        if event.first_time == 0 {
            event.first_time = now;
        }
        let mut id = self.timeline.last_key_value().map_or(1, |(id, _)| id + 1);

        match self.find_group(&event).and_then(|id| self.timeline.remove_entry(&id)) {
            Some((group_id, group)) => {
                // The partitions of one batch change a single stored object.
                if group.time == now
                    && group.partitions.is_some_and(|own| Some(own) != event.partitions)
                {
                    id = group_id;
                }
                changed.insert(Key::Event(group_id));
                event = merge(group, event);
            }
            None => self.evict_if_full(event.kind, changed),
        }

        self.timeline.insert(id, event);
        changed.insert(Key::Event(id));
    }

    /// Returns the time of the newest event instead of a slightly earlier `now`. Commands get their time before they
    /// are ordered. A larger step back is a correction of the clock, and is kept.
    fn ordered_time(&self, now: u64) -> u64 {
        let newest = self.timeline.last_key_value().map_or(0, |(_, event)| event.time);
        if newest.abs_diff(now) <= MAX_REORDERING_MS { newest.max(now) } else { now }
    }

    /// Returns the ID of the open group to which an event belongs.
    fn find_group(&self, event: &Event) -> Option<u64> {
        let newest_first = self.timeline.iter().rev();
        let recent = newest_first
            .take_while(|(_, group)| group.time.abs_diff(event.time) <= MAX_GROUP_PAUSE_MS);
        let similar = recent.filter(|(_, group)| {
            group.kind == event.kind
                && group.is_warning == event.is_warning
                && group.server == event.server
                && group.text == event.text
                && group.first_time.abs_diff(event.time) <= MAX_GROUP_DURATION_MS
        });

        let mut similar_ids = Vec::new();
        for (id, group) in similar {
            if group.reason == event.reason
                && (event.partitions.is_some() || group.tables == event.tables)
            {
                return Some(*id);
            }
            similar_ids.push(*id);
        }
        (similar_ids.len() >= MAX_SIMILAR_GROUPS).then(|| similar_ids[0])
    }

    fn evict_if_full(&mut self, kind: EventKind, changed: &mut Changed) {
        if let Some((id, _)) = self.oldest_event_if_full(kind) {
            self.timeline.remove(&id);
            changed.insert(Key::Event(id));
        }
    }

    /// Returns the oldest event of a kind that has reached its limit. Earlier ones may have been evicted.
    #[must_use]
    pub fn oldest_event_if_full(&self, kind: EventKind) -> Option<(u64, &Event)> {
        let mut newest_first = self.timeline.iter().rev().filter(|(_, event)| event.kind == kind);
        newest_first.nth(MAX_EVENTS_PER_KIND - 1).map(|(id, event)| (*id, event))
    }
}

fn merge(mut group: Event, event: Event) -> Event {
    group.count += 1;
    group.first_time = group.first_time.min(event.first_time);
    group.time = group.time.max(event.time);

    if group.reason != event.reason {
        group.reason = "several different reasons".to_owned();
    }
    if group.partitions != event.partitions {
        group.partitions = Some(Partitions::Several);
    }
    event.targets.listed.into_iter().for_each(|endpoint| group.targets.insert(endpoint));
    event.tables.listed.into_iter().for_each(|name| group.tables.insert(name));
    group
}

//! Adds events to the timeline, and evicts the oldest.
//!
//! A *group* is a stored event into which similar ones are merged. That happens in two cases:
//! * An *incident* is one change that affects many partitions, such as the elections after a tablet has failed.
//! * A *series* is an incident that keeps repeating. Its first few incidents stay separate, and the rest are merged.
//!
//! Invariant: IDs follow the order of the last occurrences. A group that grows therefore gets a new ID, so that the
//! newest event about a flapping server always shows its current state.

use crate::event::{Event, EventKind, Partitions};
use crate::object::{Changed, Key};
use crate::state::State;

/// The number of retained events of each kind. A flood of one kind never evicts another.
pub const MAX_EVENTS_PER_KIND: usize = 500;
/// An incident ends after a pause of this length.
const MAX_INCIDENT_PAUSE_MS: u64 = 60_000;
/// A series of similar incidents ends after a pause of this length.
const MAX_SERIES_PAUSE_MS: u64 = 10 * 60_000;
/// The number of incidents at the start of a series that remain individual events. Further ones count as flapping.
const INDIVIDUAL_INCIDENTS: usize = 5;
/// A group ends at this age.
const MAX_GROUP_DURATION_MS: u64 = 60 * 60_000;
/// The number of open groups that differ only in their reason. Further ones join the newest.
const MAX_SIMILAR_GROUPS: usize = 8;
/// The longest time by which a command is expected to be overtaken by later ones.
const MAX_REORDERING_MS: u64 = 10_000;

impl State {
    /// Records an event that occurred at `now`.
    pub fn record_event(&mut self, mut event: Event, now: u64, changed: &mut Changed) {
        let now = self.ordered_time(now);
        event.time = now;
        if event.first_time == 0 {
            event.first_time = now;
        }
        let mut id = self.timeline.last_key_value().map_or(1, |(id, _)| id + 1);

        let group_id = self.find_incident(&event).or_else(|| self.find_flapping_group(&event));
        match group_id.and_then(|id| self.timeline.remove_entry(&id)) {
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

    /// Returns the ID of the event that describes the same incident for other partitions.
    fn find_incident(&self, event: &Event) -> Option<u64> {
        let partitions = event.partitions?;
        let newest_first = self.timeline.iter().rev();
        let (id, group) = newest_first
            .take_while(|(_, group)| group.time.abs_diff(event.time) <= MAX_INCIDENT_PAUSE_MS)
            .find(|(_, group)| is_similar(group, event) && group.reason == event.reason)?;

        // The changes of one batch have the same time, and may be interleaved.
        let has_ended = group.time != event.time
            && self.timeline.range(id + 1..).any(|(_, later)| ends_incident(later, group));
        let is_repetition = group.partitions == Some(partitions);
        (is_open(group, event.time) && !has_ended && !is_repetition).then_some(*id)
    }

    /// Returns the ID of the open group to which an event belongs because it keeps repeating.
    fn find_flapping_group(&self, event: &Event) -> Option<u64> {
        if matches!(event.kind, EventKind::Setting | EventKind::Drill) {
            return None;
        }

        // The series is ordered newest first, so truncating it excludes the incidents that stay separate.
        let mut groups = self.series_before(event);
        groups.truncate(groups.len().saturating_sub(INDIVIDUAL_INCIDENTS));
        groups.retain(|(_, group)| is_open(group, event.time));

        let same_reason = groups.iter().find(|(_, group)| group.reason == event.reason);
        let overflow = groups.first().filter(|_| groups.len() >= MAX_SIMILAR_GROUPS);
        same_reason.or(overflow).map(|(id, _)| *id)
    }

    /// Returns the similar events that precede an event without a long pause, newest first.
    fn series_before(&self, event: &Event) -> Vec<(u64, &Event)> {
        let mut series = Vec::new();
        let mut started_at = event.time;
        for (id, earlier) in self.timeline.iter().rev() {
            if started_at.saturating_sub(earlier.time) > MAX_SERIES_PAUSE_MS {
                break;
            }
            if is_similar(earlier, event) {
                started_at = started_at.min(earlier.first_time);
                series.push((*id, earlier));
            }
        }
        series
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

/// Returns whether two events describe the same change, apart from its reason, partitions and targets.
fn is_similar(group: &Event, event: &Event) -> bool {
    group.kind == event.kind
        && group.is_warning == event.is_warning
        && group.server == event.server
        && group.text == event.text
        && (event.partitions.is_some() || group.tables == event.tables)
}

/// Returns whether a group is still young enough to take further events.
fn is_open(group: &Event, now: u64) -> bool {
    group.first_time.abs_diff(now) <= MAX_GROUP_DURATION_MS
}

/// Returns whether a later event shows that an incident is over: its server went or returned, or it was reversed.
fn ends_incident(later: &Event, incident: &Event) -> bool {
    let is_same_server = later.server == incident.server;
    match later.kind {
        EventKind::Server => is_same_server,
        kind if kind != incident.kind => false,
        EventKind::Election | EventKind::Move => later.targets.listed.contains(&incident.server),
        _ => is_same_server && later.text != incident.text,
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

    for endpoint in event.targets.listed {
        group.targets.insert(endpoint);
    }
    for name in event.tables.listed {
        group.tables.insert(name);
    }
    group
}

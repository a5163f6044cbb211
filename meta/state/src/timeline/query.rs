//! Selects events. A group whose list of tables or targets is partial matches every name, so that a filter never hides
//! a relevant event.

use crate::event::{Event, EventKind};
use crate::state::State;

/// The conditions that events must meet. An empty or absent condition matches all events.
#[derive(Clone, Debug, Default)]
pub struct EventFilter {
    /// Only events with a lower ID match.
    pub before: Option<u64>,
    /// The start of the period that an event must overlap, in Unix milliseconds.
    pub since: Option<u64>,
    /// The inclusive end of that period.
    pub until: Option<u64>,
    /// The kinds of events.
    pub kinds: Vec<EventKind>,
    /// A table, as `db/table`, `db.table` or, outside any database, `table`. It need not exist any longer.
    pub table: String,
    /// The address of a server, or a host for all of its servers.
    pub server: String,
}

impl EventFilter {
    /// Returns whether events of this kind can match.
    #[must_use]
    pub fn includes(&self, kind: EventKind) -> bool {
        self.kinds.is_empty() || self.kinds.contains(&kind)
    }

    fn matches(&self, event: &Event) -> bool {
        self.includes(event.kind)
            && self.since.is_none_or(|since| event.time >= since)
            && self.until.is_none_or(|until| event.first_time <= until)
            && (self.table.is_empty() || self.matches_table(event))
            && (self.server.is_empty() || self.matches_server(event))
    }

    fn matches_table(&self, event: &Event) -> bool {
        let is_named = |name: &String| match self.table.strip_prefix('/') {
            Some(unqualified) => name == unqualified,
            None => *name == self.table || name.replace('/', ".") == self.table,
        };
        event.tables.is_partial || event.tables.listed.iter().any(is_named)
    }

    fn matches_server(&self, event: &Event) -> bool {
        let is_named = |endpoint: &String| {
            *endpoint == self.server
                || endpoint.rsplit_once(':').is_some_and(|(host, _)| host == self.server)
        };
        is_named(&event.server)
            || event.targets.is_partial
            || event.targets.listed.iter().any(is_named)
    }
}

impl State {
    /// Returns the matching events with their IDs, newest first.
    pub fn events<'a>(&'a self, filter: &'a EventFilter) -> impl Iterator<Item = (u64, &'a Event)> {
        let newest_first = self.timeline.range(..filter.before.unwrap_or(u64::MAX)).rev();
        newest_first.filter(|(_, event)| filter.matches(event)).map(|(id, event)| (*id, event))
    }
}

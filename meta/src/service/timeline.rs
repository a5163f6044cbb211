//! Reads the timeline. Without a quorum, a nameserver answers from its own copy and says so.

use std::time::Duration;

use stela_meta_state::event::{Event, EventKind, TIMELINE_LEVEL};
use stela_meta_state::state::State;
use stela_meta_state::timeline::{EventFilter, MAX_EVENTS_PER_KIND};
use stela_proto::nameserver as pb;
use stela_types::code::{Code, Refusal};
use stela_types::wire;

use super::nameserver::NameserverService;

/// The number of events in a reply if the request has no limit.
const DEFAULT_PAGE_EVENTS: u32 = 100;
/// The maximum number of events in a reply.
const MAX_PAGE_EVENTS: u32 = 500;
/// How long a read waits for a quorum. This is less than a client's first attempt lasts.
const QUORUM_TIMEOUT: Duration = Duration::from_millis(800);

impl NameserverService {
    /// Returns one page of events, newest first.
    pub(crate) async fn timeline(
        &self,
        request: pb::ShowTimelineRequest,
    ) -> Result<pb::ShowTimelineReply, Refusal> {
        let limit = if request.limit == 0 {
            DEFAULT_PAGE_EVENTS
        } else {
            request.limit.min(MAX_PAGE_EVENTS)
        };
        let filter = EventFilter {
            before: request.before,
            since: request.since_ms,
            until: request.until_ms,
            kinds: parse_kinds(&request.kinds)?,
            table: request.table,
            server: request.server,
        };

        let group = self.group();
        let mut notes = Vec::new();
        if !matches!(tokio::time::timeout(QUORUM_TIMEOUT, group.linearizable()).await, Ok(Ok(_))) {
            notes.push(format!(
                "Nameserver {} did not reach a quorum in time, so recent events may be missing.",
                group.endpoint()
            ));
        }

        Ok(group.store().read(|state| {
            let mut matches = state.events(&filter);
            let events = matches.by_ref().take(limit as usize).map(encode_event).collect();
            let more = matches.next().is_some();

            notes.extend(level_note(state));
            if !more {
                notes.extend(eviction_note(state, &filter));
            }
            pb::ShowTimelineReply { status: wire::ok(), events, more, note: notes.join(" ") }
        }))
    }
}

/// Returns the distinct kinds with these names.
fn parse_kinds(names: &[String]) -> Result<Vec<EventKind>, Refusal> {
    let supported = EventKind::ALL.map(EventKind::name);
    if let Some(unknown) = names.iter().find(|name| !supported.contains(&name.as_str())) {
        let text = format!(
            "unknown kind of event '{unknown:.64}'; supported kinds: {}",
            supported.join(", ")
        );
        return Err(Refusal::new(Code::InvalidParameter, text));
    }

    Ok(EventKind::ALL
        .into_iter()
        .filter(|kind| names.iter().any(|name| name == kind.name()))
        .collect())
}

fn level_note(state: &State) -> Option<String> {
    (state.level < TIMELINE_LEVEL).then(|| {
        format!(
            "Events are recorded from format level {TIMELINE_LEVEL} on, but level {} is active. \
             'stela cluster level' shows what blocks the next level.",
            state.level
        )
    })
}

/// Names the kinds whose retained events do not reach back to the start of the requested period.
fn eviction_note(state: &State, filter: &EventFilter) -> Option<String> {
    let is_incomplete = |kind: &EventKind| {
        let Some((_, oldest)) = state.oldest_event_if_full(*kind) else { return false };
        filter.includes(*kind) && filter.since.is_none_or(|since| since <= oldest.time)
    };

    let kinds: Vec<&str> =
        EventKind::ALL.into_iter().filter(is_incomplete).map(EventKind::name).collect();
    (!kinds.is_empty()).then(|| {
        format!(
            "Only the last {MAX_EVENTS_PER_KIND} events of these kinds are kept: {}.",
            kinds.join(", ")
        )
    })
}

fn encode_event((id, event): (u64, &Event)) -> pb::TimelineEvent {
    let servers = std::iter::once(&event.server).chain(&event.targets.listed);
    pb::TimelineEvent {
        id,
        time_ms: event.time,
        first_time_ms: event.first_time,
        count: event.count,
        kind: event.kind.name().to_owned(),
        level: if event.is_warning { "warning" } else { "info" }.to_owned(),
        subject: event.subject(),
        text: event.summary(),
        reason: event.reason.clone(),
        tables: event.tables.listed.iter().cloned().collect(),
        servers: servers.filter(|endpoint| !endpoint.is_empty()).cloned().collect(),
    }
}

//! The events of drills and rolling restarts.

use stela_types::drill::{DrillRecord, Verdict};

use super::REQUESTED;
use crate::event::{Event, EventKind};
use crate::state::State;

/// Describes the start or the end of a procedure, given the state before its record is written. Renewals are no events.
pub(super) fn start_or_end(state: &State, json: &str) -> Option<Event> {
    let record: DrillRecord = serde_json::from_str(json).ok()?;
    let previous = state.drill();
    let is_drill = record.scenario.is_some();
    let kind = if is_drill { EventKind::Drill } else { EventKind::Server };

    let Some(verdict) = record.verdict else {
        // An owner that takes an open record over continues the same procedure.
        let is_start = previous.is_none_or(|previous| previous.is_closed());
        return is_start
            .then(|| Event::new(kind, format!("{} started", record.title()), REQUESTED));
    };
    if previous?.verdict.is_some() {
        return None;
    }

    let outcome = match verdict {
        _ if is_drill => verdict.phrase(),
        Verdict::Passed => "finished",
        Verdict::Failed | Verdict::CouldNotRun => "did not finish",
    };
    let event = Event::new(kind, format!("{} {outcome}", record.title()), record.summary);
    Some(event.warning_if(verdict != Verdict::Passed))
}

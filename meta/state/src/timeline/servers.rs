//! The events of tablets and nameservers. Each function receives the state before the command.

use stela_types::ids::{NodeId, TabletId};
use stela_types::locality::Locality;

use crate::command::Register;
use crate::event::{Event, EventKind, format_duration};
use crate::recovery::UNKNOWN_INCARNATION;
use crate::roster::{ROSTER, Roster};
use crate::state::State;

impl State {
    /// Returns the nameservers as the timeline last described them.
    #[must_use]
    pub fn roster(&self) -> Roster {
        let setting = self.config.get(ROSTER);
        setting.and_then(|setting| serde_json::from_str(&setting.value).ok()).unwrap_or_default()
    }
}

fn server_event(endpoint: impl Into<String>, text: impl Into<String>, reason: &str) -> Event {
    Event::new(EventKind::Server, text, reason).with_server(endpoint)
}

pub(super) fn offline(state: &State, tablet: TabletId, cause: Option<&str>) -> Event {
    server_event(
        state.endpoint(tablet),
        "tablet went offline",
        cause.unwrap_or("it sends no heartbeats"),
    )
    .warning()
}

pub(super) fn online(endpoint: String) -> Event {
    server_event(endpoint, "tablet is back online", "it responds again, without a restart")
}

pub(super) fn registration(state: &State, register: &Register) -> Option<Event> {
    let endpoint = &register.endpoint;
    let Some((_, previous)) = state.registered(endpoint, &register.dir_uuid) else {
        return Some(server_event(endpoint, "tablet joined", "it registered for the first time"));
    };
    if register.starts.last() == Some(&previous.incarnation) {
        return (!previous.healthy).then(|| online(endpoint.clone()));
    }

    let has_shorter_log = !register.log_end.is_start() && register.log_end < previous.synced;
    let (reason, is_warning) = if previous.dir_uuid != register.dir_uuid {
        ("it started with a new data directory", true)
    } else if previous.incarnation == UNKNOWN_INCARNATION {
        ("it registered with the recovered nameservers", false)
    } else if has_shorter_log || !register.starts.contains(&previous.incarnation) {
        ("it started from a stale copy of its disk", true)
    } else if register.clean {
        ("it restarted after a clean shutdown", false)
    } else if previous.boot_id != register.boot_id {
        ("its machine restarted without a clean shutdown", true)
    } else {
        ("it restarted after its process had crashed or was killed", true)
    };

    let change = if previous.healthy { "tablet restarted" } else { "tablet is back online" };
    let mut text = change.to_owned();
    if previous.endpoint != *endpoint {
        text += &format!(", formerly at {}", previous.endpoint);
    }
    Some(server_event(endpoint, text, reason).warning_if(is_warning))
}

pub(super) fn zone_change(state: &State, id: TabletId, locality: &Locality) -> Option<Event> {
    let tablet = state.tablets.get(&id).filter(|tablet| tablet.locality.zone != locality.zone)?;
    let text = format!("zone set to '{}'", locality.zone);
    Some(
        Event::new(EventKind::Setting, text, "the tablet reported it")
            .with_server(&tablet.endpoint),
    )
}

pub(super) fn takeover(state: &State, node: NodeId, cause: Option<&str>) -> Event {
    let endpoint = state
        .roster()
        .remove(&node)
        .map_or_else(|| format!("nameserver {node}"), |status| status.endpoint);
    let reason = cause.unwrap_or("the nameservers had no leader");
    Event::new(EventKind::Election, "became the leading nameserver", reason).with_server(endpoint)
}

pub(super) fn quorum_loss(
    endpoint: &str,
    duration_ms: u64,
    cause: Option<&str>,
    now: u64,
) -> Event {
    let reason = format!(
        "it had no contact with a majority of the nameservers for {}",
        format_duration(duration_ms)
    );
    let event =
        server_event(endpoint, "nameserver has a quorum again", cause.unwrap_or(&reason)).warning();
    Event { first_time: now.saturating_sub(duration_ms), ..event }
}

pub(super) fn roster_changes(before: &Roster, after: &Roster) -> Vec<Event> {
    const MEMBERSHIP_CHANGED: &str = "the membership of the Raft group was changed";
    let mut events = Vec::new();

    for (_, status) in before.iter().filter(|(id, _)| !after.contains_key(id)) {
        events.push(server_event(&status.endpoint, "nameserver was removed", MEMBERSHIP_CHANGED));
    }

    for (id, status) in after {
        let event = |text: &str, reason| server_event(&status.endpoint, text, reason);
        let role = if status.is_voter { "voter" } else { "learner" };
        let former = before.get(id);

        // The members of the first roster have joined before the timeline began.
        if former.is_none() && !before.is_empty() {
            events.push(event(&format!("nameserver joined as a {role}"), MEMBERSHIP_CHANGED));
        }
        if former.is_some_and(|former| former.is_voter != status.is_voter) {
            events.push(event(&format!("nameserver became a {role}"), MEMBERSHIP_CHANGED));
        }
        if let Some(former) = former.filter(|former| former.endpoint != status.endpoint) {
            events.push(event(
                &format!("nameserver moved from {}", former.endpoint),
                "it started at a new address",
            ));
        }

        let was_online = former.is_none_or(|former| former.is_online);
        match (was_online, status.is_online) {
            (true, false) => events.push(
                event("nameserver went offline", "it does not respond to the leading nameserver")
                    .warning(),
            ),
            (false, true) => events.push(event("nameserver is back online", "it responds again")),
            _ => {}
        }
    }
    events
}
